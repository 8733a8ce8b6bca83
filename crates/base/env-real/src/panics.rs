//! A panic stops the process, in whichever task or thread it happens. Design: `docs/design/runtime.md`.
//!
//! tokio and `std::thread` would end only the task or the thread, and the process would look alive without it. The
//! guard is a panic hook, so it covers every way to spawn, those of libraries too.

use crate::{log, simulated, sys};
use cairn_stdx::panics::{catch, is_caught};
use std::future::poll_fn;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

/// A standard error that blocks must not keep the process alive.
const REPORT_SECONDS_MAX: u32 = 10;

/// How often a test's request for a panic is looked for.
const PLANTED_PERIOD: Duration = Duration::from_millis(200);

static ISOLATED: AtomicU64 = AtomicU64::new(0);

/// From now on a panic aborts the process, unless it happens below [`catch`] or [`isolate`], or in a thread with one of
/// the names in `isolated_threads`.
pub fn stop_process_on_panic(isolated_threads: &'static [&'static str]) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if is_caught() {
            return print(panic);
        }
        let thread = std::thread::current();
        if let Some(name) = thread.name().filter(|name| isolated_threads.contains(name)) {
            print(panic);
            return note_isolated(&format!("the thread {name}"));
        }
        sys::end_process_after(REPORT_SECONDS_MAX);
        print(panic);
        log::drain();
        std::process::abort();
    }));
    spawn_planted_thread();
}

/// Runs `work`, and returns `None` if it has panicked, which is logged and counted. `what` names it in the log.
///
/// It is only for work whose state the caller then discards, and that leaves shared state whole at every point.
pub fn isolate<R>(what: &'static str, work: impl FnOnce() -> R) -> Option<R> {
    // The simulator reports a panic as a broken invariant.
    if simulated::host().is_some() {
        return Some(work());
    }
    let outcome = catch(|| {
        panic_if_planted(what);
        work()
    });
    if outcome.is_err() {
        note_isolated(what);
    }
    outcome.ok()
}

/// As [`isolate`], for each poll of `work`.
pub fn isolate_future<F: Future + ?Sized>(
    what: &'static str,
    mut work: Pin<&mut F>,
) -> impl Future<Output = Option<F::Output>> {
    poll_fn(move |cx| match isolate(what, || work.as_mut().poll(cx)) {
        Some(poll) => poll.map(Some),
        None => Poll::Ready(None),
    })
}

/// The panics that this process has outlived through [`isolate`].
pub fn isolated_count() -> u64 {
    ISOLATED.load(Ordering::Relaxed)
}

fn note_isolated(what: &str) {
    ISOLATED.fetch_add(1, Ordering::Relaxed);
    tracing::error!("{what} was ended by a panic, which is a bug in Cairn; the process goes on");
}

/// Where a test asks for panics, with files named `PID PLACE`. Only a build with planted bugs looks there.
fn planted_dir() -> Option<&'static PathBuf> {
    static DIR: LazyLock<Option<PathBuf>> = LazyLock::new(|| Some(std::env::var_os("CAIRN_PLANTED_PANICS")?.into()));
    if cairn_stdx::planted::available() { DIR.as_ref() } else { None }
}

fn is_planted(place: &str) -> bool {
    let Some(dir) = planted_dir() else { return false };
    let request = dir.join(format!("{} {place}", std::process::id()));
    std::fs::remove_file(request).is_ok()
}

fn panic_if_planted(place: &str) {
    assert!(!is_planted(place), "planted panic in {place}");
}

/// Starts a task on this thread that panics when a test asks for it. Nobody waits for the task.
pub(crate) fn spawn_planted_task() {
    if planted_dir().is_none() {
        return;
    }
    crate::runtime::spawn(async {
        loop {
            tokio::time::sleep(PLANTED_PERIOD).await;
            panic_if_planted("a task");
        }
    });
}

/// As [`spawn_planted_task`], for the processes that run their work on plain threads or on a runtime of their own.
#[expect(clippy::disallowed_methods, reason = "the thread polls for a test's request")]
fn spawn_planted_thread() {
    if planted_dir().is_none() {
        return;
    }
    std::thread::spawn(|| {
        loop {
            std::thread::sleep(PLANTED_PERIOD);
            panic_if_planted("a thread");
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Output};

    const CASE: &str = "CAIRN_TEST_PANIC_CASE";

    fn fail() {
        panic!("on purpose");
    }

    fn in_thread(name: &str) {
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(fail).unwrap();
        assert!(thread.join().is_err());
    }

    async fn play(case: &str) {
        match case {
            "runtime::spawn" => crate::runtime::spawn(async { fail() }),
            "spawn_local" => drop(crate::spawn_local(async { fail() }).await),
            "tokio::spawn" => drop(tokio::spawn(async { fail() }).await),
            "spawn_blocking" => drop(tokio::task::spawn_blocking(fail).await),
            "thread" => in_thread("keeper"),
            "catch_unwind" => drop(std::panic::catch_unwind(fail)),
            "beside a request" => {
                let request = std::pin::pin!(crate::spawn_local(async { fail() }));
                isolate_future("a request", request).await;
            }
            "after a request" => {
                isolate("a request", fail);
                fail();
            }
            "isolated" => {
                assert!(catch(fail).is_err());
                assert_eq!(isolate("a parser", || 7), Some(7));
                assert_eq!(isolated_count(), 0);
                assert_eq!(isolate("a parser", fail), None);
                let request = std::pin::pin!(async {
                    tokio::task::yield_now().await;
                    fail();
                });
                assert_eq!(isolate_future("a request", request).await, None);
                in_thread("hints");
                assert_eq!(isolated_count(), 3);
            }
            _ => unreachable!("{case}"),
        }
        tokio::task::yield_now().await;
    }

    /// Plays a case in a process of its own.
    fn output_of(case: &str) -> Output {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--nocapture", "only_an_isolated_panic_leaves_the_process_alive"]);
        child.env(CASE, case).env("RUST_BACKTRACE", "0").output().unwrap()
    }

    #[test]
    fn only_an_isolated_panic_leaves_the_process_alive() {
        if let Ok(case) = std::env::var(CASE) {
            log::init();
            stop_process_on_panic(&["hints"]);
            return crate::block_on_local(play(&case)).unwrap();
        }
        let spawns = ["runtime::spawn", "spawn_local", "tokio::spawn", "spawn_blocking", "thread"];
        for case in spawns.into_iter().chain(["catch_unwind", "beside a request", "after a request"]) {
            let output = output_of(case);
            let said = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.signal(), Some(libc::SIGABRT), "{case}: {said}");
            assert!(said.contains("on purpose"), "{case}: {said}");
        }
        let output = output_of("isolated");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{said}");
        for what in ["a parser", "a request", "the thread hints"] {
            assert!(said.contains(&format!("error: {what} was ended by a panic")), "{said}");
        }
    }
}
