//! A host's part in `cluster stop` and `cluster start`, for hosts without the hook `services`.
//!
//! A stopped cluster can pass no message. So each host watches the ports of the metadata servers, and starts its own
//! servers when one that it has seen closed opens again. One `cluster start` thus reaches all hosts.

use crate::units::{Role, Unit, Units, names};
use crate::{Error, Result, write_file};
use cairn_service::{Backoff, Duty};
use serde::{Deserialize, Serialize};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

const FILE: &str = "stopped.json";
/// Time for all hosts to answer before the metadata servers stop.
const LAST_STEP_DELAY: Duration = Duration::from_secs(5);
const WATCH_PERIOD: Duration = Duration::from_secs(1);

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
    (stopped.request, stopped.watched) = (request.to_owned(), mds.into_iter().map(|addr| (addr, false)).collect());
    stopped.write(units)?;
    Ok(started)
}

#[expect(clippy::disallowed_methods, reason = "waits for the other hosts")]
pub(crate) fn stop_servers(units: &Units, servers: Vec<String>) -> Result<()> {
    let (mds, cs): (Vec<String>, Vec<String>) = servers.into_iter().partition(|it| it.starts_with("cairn-mdsd@"));
    units.run(&["stop"], &cs)?;
    if !mds.is_empty() {
        std::thread::sleep(LAST_STEP_DELAY);
    }
    units.run(&["stop"], &mds)
}

/// Starts the servers of this host that are enabled or were stopped with the cluster, and returns those.
pub fn start_servers(units: &Units) -> Result<Vec<String>> {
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

pub(crate) fn start(units: &Units) -> Result<Vec<String>> {
    let mut started = if is_stopped(units) { start_servers(units)? } else { Vec::new() };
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
        let (_step, before) = (duty.begin_step(), Stopped::read(units));
        if before.servers.is_empty() {
            duty.note_success("");
            continue;
        }
        let (mut stopped, mut has_returned) = (before.clone(), false);
        for (addr, was_down) in &mut stopped.watched {
            let is_up = TcpStream::connect_timeout(addr, WATCH_PERIOD).is_ok();
            has_returned |= is_up && *was_down;
            *was_down |= !is_up;
        }
        let outcome = match has_returned {
            true => start_servers(units).map(|_| tracing::info!("a metadata server is back; starting the servers")),
            false if stopped != before && Stopped::read(units) == before => stopped.write(units),
            false => Ok(()),
        };
        duty.note("", &outcome);
    }
}
