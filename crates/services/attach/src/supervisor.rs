//! The two background processes of a device on a host without the service: its server, and a supervisor that restarts
//! the server.
//!
//! Both have the slot's run lock as their standard input, so it is held until the last of them has ended.

use crate::restart::Barrier;
use crate::runner::Runner;
use crate::worker::Worker;
use crate::{Config, Host, POLL_PERIOD, pause, shutdown};
use anyhow::{Context as _, Result};
use cairn_client::LocalClient;
use cairn_device::state::{Phase, State};
use cairn_env_real::clock::monotonic;
use cairn_service::Local;
use cairn_supervisor::{self as children, Lifetime, Log, Process, Supervisor, open_log};
use futures::future::LocalBoxFuture;
use signal_hook::iterator::Signals;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

pub(crate) const LOG_DIR: &str = "/var/log/cairn";
/// At shutdown, systemd kills both processes after 90 s.
const STOP_TIME_MAX: Duration = Duration::from_secs(60);

/// Starts the supervisor in the background.
pub(crate) fn start(command: &mut Command, id: &str, running: File) -> Result<()> {
    let log = std::fs::create_dir_all(LOG_DIR).and_then(|()| open_log(format!("{LOG_DIR}/device-{id}.log").as_ref()));
    let log = log.or_else(|_| open_log("/dev/null".as_ref()))?;
    command.args(["volume", "supervise-device", id]).stdin(running).stdout(Stdio::null());
    let started = Process::start(command, Lifetime::Detached, Log::File(log));
    // The command would otherwise keep the lock.
    command.stdin(Stdio::null());
    started.and_then(Process::detach).context("start the process of the device")
}

/// Arranges that the shutdown of the host removes the devices whose processes were killed. The service's unit does
/// the same. A host without systemd or without the package has no such unit.
pub(crate) fn start_clean_up_unit(cluster: &str) {
    let mut command = Command::new("systemctl");
    command.args(["start", "--no-block", "--no-ask-password", &format!("cairn-attach-clean-up@{cluster}.service")]);
    let _ = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
}

/// Runs the server until the device is detached, lost or adopted by the service. `command` gives this executable.
pub fn supervise(host: &Host, id: &str, command: &dyn Fn() -> Result<Command>) -> Result<()> {
    let slot = host.slot(id);
    let mut successor = command()?;
    successor.args(["volume", "supervise-device", id]);
    let mut serving = command()?;
    serving.args(["volume", "serve-device", id]);
    let mut start = || Process::start(&mut serving, Lifetime::Independent, Log::Inherited).map(Some);
    let mut signals = Signals::new([libc::SIGCHLD, libc::SIGINT, libc::SIGTERM])?;
    let mut server = Supervisor::default();
    server.start_at(monotonic());
    while server.state() == children::State::Running || !slot.is_stopping() {
        if let Some(exit) = server.poll(monotonic(), &mut start) {
            let Some(mut state) = slot.read()?.filter(|_| !slot.is_stopping()) else { break };
            if matches!(state.phase, Phase::Starting | Phase::Failed { .. }) {
                return Ok(slot.remove_device(&mut state)?);
            }
            if exit.status.success() {
                // After an upgrade this process is outdated too.
                let error = successor.exec();
                tracing::warn!("the supervisor of {} keeps its executable: {error}", state.name);
                server.start_at(monotonic());
            } else {
                tracing::warn!("the server of {} has ended ({exit}); requests wait for the next", state.name);
                server.back_off(monotonic());
            }
        }
        let mut caught = if server.state() == children::State::Running {
            signals.wait()
        } else {
            pause(POLL_PERIOD);
            signals.pending()
        };
        if caught.any(|signal| signal != libc::SIGCHLD) {
            return remove_at_shutdown(host, id, server);
        }
    }
    Ok(())
}

/// The clean-up unit has skipped this device, whose server may be down, or may hang or crash as it stops.
fn remove_at_shutdown(host: &Host, id: &str, mut server: Supervisor) -> Result<()> {
    if !cairn_env_real::block_on_local(shutdown::has_begun())? {
        return Ok(());
    }
    let kill_at = monotonic() + STOP_TIME_MAX;
    server.stop(kill_at);
    // Even a killed server does not end while it waits for its own device.
    let mut is_killed = false;
    while server.state() != children::State::Stopped && !is_killed {
        pause(POLL_PERIOD);
        let now = monotonic();
        server.poll(now, || Ok(None));
        is_killed = now >= kill_at;
    }
    match host.slot(id).read()? {
        Some(state) if state.index.is_some() => Ok(shutdown::remove_device(host, state)?),
        _ => Ok(()),
    }
}

/// Serves the device until it is detached, or until `signal` asks for a restart.
pub async fn serve(mut config: Config, id: &str, mut signal: LocalBoxFuture<'_, ()>) -> Result<()> {
    let slot = config.host.slot(id);
    let state = slot.read()?.with_context(|| format!("{id} is not attached"))?;
    cairn_device::protect_from_memory_pressure();
    cairn_handover::offer(cairn_handover::Method::Exit, "device", &config.host.cluster);
    config.client.purpose = format!("device {}", state.name);
    let connected = tokio::select! {
        biased;
        () = &mut signal => {
            if shutdown::has_begun().await {
                shutdown::remove_device(&config.host, state)?;
            }
            return Ok(());
        }
        connected = LocalClient::connect(config.client.clone()) => connected,
    };
    let client = match connected.map_err(anyhow::Error::from) {
        Err(error) if state.phase == Phase::Starting => {
            slot.write(&State { phase: Phase::from((config.describe_error)(&error)), ..state })?;
            return Err(error);
        }
        connected => connected?,
    };
    let worker = Worker::new(&Local { cluster: cairn_export::attach(&client), client: client.clone() }, config);
    let mut runner = Runner::new(&worker, State { in_service: false, ..state });
    let restart = async {
        signal.await;
        worker.stop();
        std::future::pending().await
    };
    let outcome = tokio::select! {
        biased;
        outcome = runner.run(Barrier::default().join()) => outcome,
        outcome = restart => outcome,
        never = worker.watch() => never,
    };
    worker.close().await;
    let closed = client.close().await;
    outcome.and(closed.map_err(Into::into))
}
