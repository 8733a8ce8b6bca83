//! Notices a file system that no longer answers, such as a hard NFS mount whose server is down.
//!
//! A call that hangs cannot be stopped, so its thread is left behind. Until it returns, further calls fail at once.

use crate::{Error, Result};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

/// A directory is hung when no call to it has advanced for this long.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// One call may last so many times as long while others advance.
const ROUNDS_MAX: u32 = 20;

/// The calls of this process to one directory.
#[derive(Default)]
pub(super) struct Watch {
    root: PathBuf,
    silence_max: Duration,
    advances: AtomicU64,
    hung_calls: AtomicUsize,
}

/// The thread of a call and its caller share it.
struct Call {
    watch: Arc<Watch>,
    is_hung: AtomicBool,
}

impl Drop for Call {
    fn drop(&mut self) {
        self.watch.hung_calls.fetch_sub(usize::from(*self.is_hung.get_mut()), SeqCst);
    }
}

impl Watch {
    pub fn of(root: &Path) -> Arc<Self> {
        static ALL: Mutex<BTreeMap<PathBuf, Weak<Watch>>> = Mutex::new(BTreeMap::new());
        let mut all = ALL.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, watch| watch.strong_count() > 0);
        all.get(root).and_then(Weak::upgrade).unwrap_or_else(|| {
            let watch = Arc::new(Self { root: root.to_owned(), silence_max: SILENCE_MAX, ..Self::default() });
            all.insert(root.to_owned(), Arc::downgrade(&watch));
            watch
        })
    }

    /// A long call reports that it is not hung.
    pub fn advance(&self) {
        self.advances.fetch_add(1, SeqCst);
    }

    pub fn check(&self) -> Result<()> {
        if self.hung_calls.load(SeqCst) > 0 { Err(self.hung()) } else { Ok(()) }
    }

    fn hung(&self) -> Error {
        let root = self.root.display();
        let host = cairn_client::cluster::host_name();
        Error::Unreachable(format!("the file system of {root} on host {host} does not answer"))
    }

    /// Runs `work` on a thread.
    pub async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.check()?;
        let call = Arc::new(Call { watch: Arc::clone(self), is_hung: AtomicBool::new(false) });
        let held = Arc::clone(&call);
        let mut task = blocking::unblock(move || {
            let outcome = work();
            held.watch.advance();
            outcome
        });
        for _ in 0..ROUNDS_MAX {
            let before = self.advances.load(SeqCst);
            match tokio::time::timeout(self.silence_max, &mut task).await {
                Ok(outcome) => return outcome,
                Err(_) if self.advances.load(SeqCst) == before => break,
                Err(_) => {}
            }
        }
        self.hung_calls.fetch_add(1, SeqCst);
        call.is_hung.store(true, SeqCst);
        Err(self.hung())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_call_fails_and_keeps_others_from_starting_until_it_returns() {
        let watch = Arc::new(Watch { silence_max: Duration::from_millis(1), ..Watch::default() });
        let (release, released) = std::sync::mpsc::channel::<()>();
        let (starts, started) = std::sync::mpsc::channel::<()>();
        let calls = async {
            let mut hung = Box::pin(watch.run(move || Ok(starts.send(()).map(|()| released.recv()))));
            let early = futures::FutureExt::now_or_never(&mut hung);
            assert!(early.is_none());
            started.recv().unwrap();
            assert!(matches!(hung.await, Err(Error::Unreachable(_))));
            assert!(watch.run::<()>(|| panic!("it has started")).await.is_err());
        };
        cairn_env_real::block_on_local(calls).unwrap();
        drop(release);
        while watch.check().is_err() {
            std::thread::yield_now();
        }
    }
}
