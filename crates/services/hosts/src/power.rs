//! A host's part in `cluster stop` and `cluster start`, for hosts without the hook `services`.
//!
//! A stopped cluster can pass no message. So each host watches the ports of the metadata servers, and starts its own
//! servers when one that it has seen closed opens again. One `cluster start` thus reaches all hosts.
//!
//! A host can miss that signal, so the command repeats it: with [`signal_again`] while there is no quorum, and with a
//! task for the agents once there is one.

use crate::units::{Role, Unit, Units, names};
use crate::{Error, Result, failed, write_file};
use cairn_service::{Backoff, Duty};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::Duration;

const FILE: &str = "stopped.json";
const LOCK_FILE: &str = "power.lock";
/// Time for all hosts to answer before the metadata servers stop.
const LAST_STEP_DELAY: Duration = Duration::from_secs(5);
const WATCH_PERIOD: Duration = Duration::from_secs(1);
/// How long a port stays closed so that every host sees it. A round of [`watch`] takes up to two periods.
const CLOSED_TIME: Duration = Duration::from_secs(3);

/// What `cluster stop` has stopped on this host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Stopped {
    clients: Vec<String>,
    servers: Vec<String>,
    /// The request that stopped the servers. It may outlast a power cycle by some seconds.
    request: String,
    /// Each metadata server, and whether it was seen down since.
    watched: Vec<(SocketAddr, bool)>,
}

impl Stopped {
    fn read(units: &Units) -> Self {
        let bytes = std::fs::read(units.cluster_dir().join(FILE)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    fn write(&self, units: &Units) -> Result<()> {
        write_file(&units.cluster_dir().join(FILE), &serde_json::to_string(self).expect("it is JSON"), 0o644)
    }

    /// Looks at the ports of the metadata servers: whether each is open, or `None` when its host does not answer.
    fn probe(&self) -> Vec<Option<bool>> {
        let is_open = |addr: SocketAddr| match cairn_env_real::networks::connect_blocking(&addr, WATCH_PERIOD) {
            Ok(_) => Some(true),
            Err(error) => (error.kind() == ErrorKind::ConnectionRefused).then_some(false),
        };
        std::thread::scope(|scope| {
            let probes = Vec::from_iter(self.watched.iter().map(|&(addr, _)| scope.spawn(move || is_open(addr))));
            probes.into_iter().map(|probe| probe.join().expect("a probe does not panic")).collect()
        })
    }

    /// Notes the closed ports, and returns true when one has opened again. Lost packets must not pass for a restart.
    fn observe(&mut self, ports: &[Option<bool>]) -> bool {
        let mut has_returned = false;
        for ((_, was_down), is_open) in self.watched.iter_mut().zip(ports) {
            has_returned |= *was_down && *is_open == Some(true);
            *was_down |= *is_open == Some(false);
        }
        has_returned
    }
}

/// Waits until no other thread or process stops or starts the servers of this host.
fn lock(units: &Units) -> Result<File> {
    let path = units.cluster_dir().join(LOCK_FILE);
    let opened = File::options().write(true).create(true).truncate(false).mode(0o600).open(&path);
    let locked = opened.and_then(|file| file.lock().map(|()| file));
    locked.map_err(|error| failed(format!("lock {}: {error}", path.display())))
}

/// True when `cluster stop` has stopped the servers of this host.
pub fn is_stopped(units: &Units) -> bool {
    !Stopped::read(units).servers.is_empty()
}

/// True from the last step of `cluster stop` until `cluster start` reaches this host, also if it has no servers.
pub fn awaits_start(units: &Units) -> bool {
    !Stopped::read(units).request.is_empty()
}

/// The metadata servers of all hosts that `cluster stop` has told to stop, while [`awaits_start`] is true.
pub(crate) fn stopped_metadata_servers(units: &Units) -> Vec<SocketAddr> {
    Stopped::read(units).watched.into_iter().map(|(addr, _)| addr).collect()
}

/// True from `cluster stop` until this host has done its part in `cluster start`.
pub(crate) fn has_record(units: &Units) -> bool {
    units.cluster_dir().join(FILE).exists()
}

/// Adds the started units of these roles to a list, and returns them.
fn note(units: &Units, roles: [Role; 2], list: &mut Vec<String>) -> Result<Vec<String>> {
    let started = names(units.list()?.iter().filter(|unit| roles.contains(&unit.role) && unit.is_started()));
    list.retain(|name| !started.contains(name));
    list.extend(started.clone());
    Ok(started)
}

pub(crate) fn stop_clients(units: &Units) -> Result<Vec<String>> {
    let mut stopped = Stopped::read(units);
    let started = note(units, [Role::Service, Role::Attachment], &mut stopped.clients)?;
    stopped.write(units)?;
    units.run(&["stop"], &started).map_err(|error| name_busy_mounts(units, error))?;
    Ok(started)
}

/// systemd says only that a job has failed, and the agent's sandbox hides who uses a mount.
fn name_busy_mounts(units: &Units, error: Error) -> Error {
    let listed = units.list().unwrap_or_default();
    let describe = |place: PathBuf| {
        let quoted = cairn_types::text::shell_quote(&place);
        format!("{} is busy: end the programs that use it, which `fuser -vm {quoted}` lists", place.display())
    };
    let mounted = listed.iter().filter(|unit| unit.is_started()).filter_map(Unit::mount_point);
    let busy: Vec<String> = mounted.map(describe).collect();
    if busy.is_empty() { error } else { Error::Refused(format!("{} ({error})", busy.join("; "))) }
}

/// Records the servers that [`stop_servers`] will stop, and returns them.
pub(crate) fn prepare_stop(units: &Units, request: &str, mds: Vec<SocketAddr>) -> Result<Vec<String>> {
    let mut stopped = Stopped::read(units);
    if stopped.request == request {
        return Ok(Vec::new());
    }
    let started = note(units, [Role::MetadataServer, Role::ChunkServer], &mut stopped.servers)?;
    stopped.request = request.to_owned();
    stopped.watched = mds.into_iter().map(|addr| (addr, false)).collect();
    stopped.write(units)?;
    Ok(started)
}

#[expect(clippy::disallowed_methods, reason = "waits for the other hosts")]
pub(crate) fn stop_servers(units: &Units, servers: Vec<String>) -> Result<()> {
    let _lock = lock(units)?;
    if !is_stopped(units) {
        // A start has overtaken this stop.
        return Ok(());
    }
    let (mds, cs): (Vec<String>, Vec<String>) = servers.into_iter().partition(|it| it.starts_with("cairn-mdsd@"));
    units.run(&["stop"], &cs)?;
    if !mds.is_empty() {
        std::thread::sleep(LAST_STEP_DELAY);
    }
    units.run(&["stop"], &mds)
}

/// As [`start_servers`], but first gives the other hosts time to see that the servers have stopped.
#[expect(clippy::disallowed_methods, reason = "waits for the other hosts")]
pub fn signal_start(units: &Units) -> Result<Vec<String>> {
    if is_stopped(units) {
        let _lock = lock(units)?;
        std::thread::sleep(CLOSED_TIME);
    }
    start_servers(units)
}

/// Restarts the metadata servers of this host if too few others have followed their start, and returns them.
#[expect(clippy::disallowed_methods, reason = "waits for the other hosts")]
pub fn signal_again(units: &Units) -> Result<Vec<String>> {
    if !lacks_followers(&Stopped::read(units).probe()) {
        return Ok(Vec::new());
    }
    let _lock = lock(units)?;
    let mut stopped = Stopped::read(units);
    let before = stopped.clone();
    // With the record, they are started again also if this process is killed.
    let mds = note(units, [Role::MetadataServer; 2], &mut stopped.servers)?;
    stopped.write(units)?;
    units.run(&["stop"], &mds)?;
    std::thread::sleep(CLOSED_TIME);
    units.run(&["start"], &mds)?;
    before.write(units).map(|()| mds)
}

/// True when the open ports are no majority, so that a restart ends no quorum, and a running host has a closed one.
fn lacks_followers(ports: &[Option<bool>]) -> bool {
    ports.contains(&Some(false)) && 2 * ports.iter().filter(|it| **it == Some(true)).count() <= ports.len()
}

/// Starts the servers of this host that are enabled or were stopped with the cluster, and returns those.
pub fn start_servers(units: &Units) -> Result<Vec<String>> {
    let _lock = has_record(units).then(|| lock(units)).transpose()?;
    if let Err(error) = cairn_env_real::remove_unfinished(&units.cluster_dir(), &["stopped"]) {
        tracing::warn!("could not delete the temporary files of an interrupted start: {error}");
    }
    let mut stopped = Stopped::read(units);
    let listed = units.list()?;
    let mut servers = names(listed.iter().filter(|unit| unit.is_server() && unit.is_enabled));
    servers.retain(|name| !stopped.servers.contains(name));
    servers.extend(stopped.servers.clone());
    servers.retain(|name| !listed.iter().any(|unit| unit.name == *name && unit.is_started()));
    units.run(&["start"], &servers)?;
    if !std::mem::take(&mut stopped.servers).is_empty() {
        stopped.write(units)?;
    }
    Ok(servers)
}

/// Starts the servers unless this host has done so since `cluster stop`.
pub(crate) fn follow_start(units: &Units) -> Result<Vec<String>> {
    if is_stopped(units) { start_servers(units) } else { Ok(Vec::new()) }
}

pub(crate) fn start(units: &Units) -> Result<Vec<String>> {
    let mut started = follow_start(units)?;
    let mut clients = Stopped::read(units).clients;
    // One may have been removed meanwhile.
    clients.retain(|name| units.get(name).is_ok_and(|unit| unit.is_some()));
    let outcome = units.run(&["start"], &clients);
    // A unit that fails is reported once. systemd keeps its state.
    let _ = std::fs::remove_file(units.cluster_dir().join(FILE));
    outcome?;
    started.extend(clients);
    Ok(started)
}

/// Starts the servers when a metadata server returns after `cluster stop`. It never returns, and needs no cluster.
#[expect(clippy::disallowed_methods, reason = "polls other hosts")]
pub(crate) fn watch(units: &Units) {
    let duty = Duty::new("cluster-start", "could not follow the start of the cluster", Backoff::fixed(WATCH_PERIOD));
    loop {
        std::thread::sleep(WATCH_PERIOD);
        let _step = duty.begin_step();
        let before = Stopped::read(units);
        if before.servers.is_empty() {
            duty.note_success("");
            continue;
        }
        let mut stopped = before.clone();
        let outcome = if stopped.observe(&before.probe()) {
            start_servers(units).map(|_| tracing::info!("a metadata server is back; starting the servers"))
        } else if stopped != before && Stopped::read(units) == before {
            stopped.write(units)
        } else {
            Ok(())
        };
        duty.note("", &outcome);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPEN: Option<bool> = Some(true);
    const CLOSED: Option<bool> = Some(false);

    #[test]
    fn only_a_port_that_was_closed_and_opens_again_starts_the_servers() {
        let mut stopped = Stopped { watched: vec![(([127, 0, 0, 1], 1).into(), false); 2], ..Stopped::default() };
        let rounds = [[OPEN, None], [CLOSED, OPEN], [None, OPEN], [OPEN, CLOSED]];
        assert_eq!(rounds.map(|ports| stopped.observe(&ports)), [false, false, false, true]);
    }

    #[test]
    fn the_start_is_signalled_again_only_without_a_quorum_and_to_a_running_host() {
        assert!(lacks_followers(&[OPEN, CLOSED, None]) && lacks_followers(&[OPEN, CLOSED]));
        assert!(!lacks_followers(&[OPEN, OPEN, CLOSED]) && !lacks_followers(&[OPEN, None, None]));
        assert!(!lacks_followers(&[]));
    }
}
