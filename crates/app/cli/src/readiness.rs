//! Tells systemd when a gateway serves, as sd_notify(3) describes, so that the host's mounts of it start afterwards.

use crate::report::Report;
use cairn_client::ConnectError;
use cairn_command::facts::Life;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

const WAIT_VARIABLE: &str = "CAIRN_START_WAIT_SECONDS";
const RETRY_PAUSE: Duration = Duration::from_secs(1);

static IS_SERVING: Mutex<bool> = Mutex::new(false);
static STARTED: Condvar = Condvar::new();

/// Reports that this process accepts connections and serves its exports.
pub fn report_serving() {
    let mut is_serving = IS_SERVING.lock().unwrap_or_else(PoisonError::into_inner);
    *is_serving = true;
    STARTED.notify_all();
    notify("READY=1\nSTATUS=Serving");
}

/// Runs a command. A gateway whose unit waits for it goes on trying until it reaches the cluster. If it ended instead,
/// each restart would hold up the boot again, and several gateways could do so in turn for ever.
#[expect(clippy::disallowed_methods, reason = "waits for servers to start")]
pub fn run(life: Life, command: &dyn Fn() -> anyhow::Result<Report>) -> anyhow::Result<Report> {
    let Some(text) = std::env::var(WAIT_VARIABLE).ok().filter(|_| life == Life::Daemon) else { return command() };
    let invalid = |_| crate::exit::usage(format!("{WAIT_VARIABLE} is {text:?}, which is not a number of seconds"));
    limit_wait(text.parse().map_err(invalid)?);
    loop {
        let error = match command() {
            Err(error) => error,
            done => return done,
        };
        let is_unreachable = matches!(error.downcast_ref(), Some(ConnectError::Unreachable { refused: None, .. }));
        if !is_unreachable || *IS_SERVING.lock().unwrap_or_else(PoisonError::into_inner) {
            return Err(error);
        }
        eprintln!("waiting for the cluster: {error:#}");
        std::thread::sleep(RETRY_PAUSE);
    }
}

/// Lets the boot go on after the time that the unit allows, even if the cluster is still down. systemd's own timeout
/// would kill the process, which may already serve some of its volumes.
fn limit_wait(seconds: u64) {
    let wait = move || {
        let guard = IS_SERVING.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = STARTED.wait_timeout_while(guard, Duration::from_secs(seconds), |is_serving| !*is_serving);
        let (is_serving, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if !*is_serving {
            eprintln!("warning: not serving after {seconds} s; the units that are ordered after this one start now");
            notify("READY=1\nSTATUS=Not serving yet: waiting for the cluster");
        }
    };
    if let Err(error) = std::thread::Builder::new().spawn(wait) {
        eprintln!("warning: could not start a thread: {error}");
    }
}

fn notify(message: &str) {
    if let Err(error) = cairn_handover::systemd::notify(message) {
        eprintln!("warning: {error}");
    }
}
