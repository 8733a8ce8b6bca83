//! Delays SIGINT and SIGTERM until a run has deleted its temporary volumes.

use anyhow::{Result, ensure};
use std::sync::atomic::{AtomicI32, Ordering};

/// A cluster that does not answer must not keep the process alive.
const DELAY_SECONDS_MAX: libc::c_uint = 20;
const LEFT_BEHIND: &str = "cairn: temporary volumes or directories may be left; their names begin with bench-\n";

/// The first signal that has come, or zero.
static PENDING: AtomicI32 = AtomicI32::new(0);

/// The time in which a signal only makes [`check`] fail.
pub struct SignalDelay {
    previous_handlers: [(libc::c_int, libc::sighandler_t); 2],
}

impl SignalDelay {
    pub fn begin() -> Self {
        let previous_handlers = [libc::SIGINT, libc::SIGTERM].map(|signal| {
            let previous = set_handler(signal, on_signal as *const () as libc::sighandler_t);
            if previous == libc::SIG_IGN {
                set_handler(signal, previous);
            }
            (signal, previous)
        });
        Self { previous_handlers }
    }

    /// Ends the process if a signal has come. `deleted` is the outcome of deleting the volumes.
    pub fn end(self, deleted: &Result<()>) {
        for (signal, handler) in self.previous_handlers {
            set_handler(signal, handler);
        }
        if check().is_ok() {
            return;
        }
        if let Err(error) = deleted {
            eprintln!("cairn: {error:#}");
            eprintln!("{}", LEFT_BEHIND.trim_end());
        }
        raise_pending();
    }
}

/// Fails once a signal has come.
pub fn check() -> Result<()> {
    ensure!(PENDING.load(Ordering::Relaxed) == 0, "the benchmark was interrupted");
    Ok(())
}

#[expect(unsafe_code, reason = "alarm(2)")]
extern "C" fn on_signal(signal: libc::c_int) {
    if PENDING.compare_exchange(0, signal, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
        set_handler(libc::SIGALRM, on_deadline as *const () as libc::sighandler_t);
        // SAFETY: alarm is async-signal-safe, and takes no pointer.
        unsafe { libc::alarm(DELAY_SECONDS_MAX) };
    }
}

#[expect(unsafe_code, reason = "write(2)")]
extern "C" fn on_deadline(_: libc::c_int) {
    // SAFETY: write is async-signal-safe, and the text is static.
    unsafe { libc::write(libc::STDERR_FILENO, LEFT_BEHIND.as_ptr().cast(), LEFT_BEHIND.len()) };
    raise_pending();
}

/// A shell stops its script only if the command has died of the signal.
#[expect(unsafe_code, reason = "raise(3)")]
fn raise_pending() {
    let signal = PENDING.load(Ordering::Relaxed);
    set_handler(signal, libc::SIG_DFL);
    // SAFETY: raise is async-signal-safe, and takes no pointer.
    unsafe { libc::raise(signal) };
}

/// Returns the previous handler.
#[expect(unsafe_code, reason = "signal(2)")]
fn set_handler(signal: libc::c_int, handler: libc::sighandler_t) -> libc::sighandler_t {
    // SAFETY: the handlers of this file use only an atomic and async-signal-safe calls.
    unsafe { libc::signal(signal, handler) }
}
