//! What one host finds out about itself for `preflight` and `make-report`. It only reads, and never a key or a store.

use crate::devices::{self, Device};
use crate::path::{self, PathLimits};
use crate::read_value;
use crate::tool::Tool;
use cairn_env_real::networks::{Networks, Side};
use cairn_types::{HostId, Timestamp};
use cairn_wire::mds::{ClusterStat, CsState};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

const JOURNALCTL: Tool = Tool { program: "journalctl", package: "systemd", seconds_max: 10 };
/// The files of `/proc` in a report.
const PROC_FILES: [&str; 8] = ["version", "uptime", "loadavg", "meminfo", "mounts", "diskstats", "mdstat", "net/dev"];
/// The ends of longer files are kept. With the escapes of JSON, a report must fit in one transaction.
const LOG_SIZE_MAX: usize = 96 << 10;
const PROC_SIZE_MAX: usize = 16 << 10;
const PEERS_MAX: usize = 64;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECTS: usize = 3;

/// What a directory is used for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The store of a chunk server.
    #[default]
    Store,
    /// The journal of a chunk server.
    Journal,
    Metadata,
}

/// The disks of one server or journal.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Storage {
    /// `CS#1025`, `MDS#1`, or a path that no server uses yet.
    pub owner: String,
    pub role: Role,
    /// The disks below it.
    pub devices: Vec<Device>,
}

/// A network interface on which a server listens.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Link {
    pub name: String,
    /// Its speed in Mbit/s, if its driver knows it.
    pub speed_mbits: Option<u64>,
    pub mtu: Option<u64>,
    /// True when it runs at half duplex.
    pub is_half_duplex: bool,
    pub is_on_second_network: bool,
}

/// The time that it takes to connect to a server on another host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RoundTrip {
    /// The address of the server.
    pub to: String,
    /// The best of a few attempts, in microseconds; none if all failed.
    pub micros: Option<u64>,
    /// The MTU of the path, as far as routers have told it.
    pub mtu: Option<u64>,
    /// The size of a TCP segment that is lost on the path, although small ones arrive.
    pub lost_segment_bytes: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Facts {
    pub name: String,
    pub host_id: String,
    /// Differs between machines, even between clones.
    pub boot_id: String,
    /// The version of Cairn.
    pub version: String,
    /// Its clock when it began to collect.
    pub began_ns: Timestamp,
    /// Its clock when it had finished.
    pub ended_ns: Timestamp,
    /// By how much its clock is at least ahead of the asking host's; negative when behind.
    pub clock_offset_ms: i64,
    /// The disks that its servers use.
    pub storage: Vec<Storage>,
    /// The network interfaces that its servers use.
    pub links: Vec<Link>,
    /// Addresses that its servers should have on one of two networks, and that no interface has.
    pub missing_addresses: Vec<String>,
    /// Addresses of its servers for which the cluster's second network has no pair.
    pub unpaired_addresses: Vec<String>,
    /// Its round trips to the other hosts.
    pub round_trips: Vec<RoundTrip>,
    /// Logs and system files by name, if they were asked for.
    pub files: BTreeMap<String, String>,
}

impl Facts {
    /// Only the names of this host.
    pub fn of_this_host(host_id: String) -> Self {
        Self {
            name: read_value("/proc/sys/kernel/hostname").unwrap_or_default(),
            host_id,
            boot_id: cairn_env_real::boot_id().unwrap_or_default(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            began_ns: cairn_env_real::clock::wall(),
            ..Self::default()
        }
    }

    /// Adds the logs and system files of this host.
    #[must_use]
    pub fn with_files(self) -> Self {
        Self { files: files(), ..self }
    }

    /// This host with its paths to these servers, if one of them loses large packets. It needs no session.
    pub fn of_a_path_that_loses_packets(servers: &[SocketAddr]) -> Option<Self> {
        let mut round_trips = round_trips(servers.iter().copied().filter(|it| !it.ip().is_loopback()));
        round_trips.retain(|trip| trip.lost_segment_bytes.is_some());
        (!round_trips.is_empty()).then(|| Self { round_trips, ..Self::of_this_host(String::new()) })
    }

    /// Examines this host and its servers. It blocks for up to half a minute.
    pub fn collect(host: HostId, stat: &ClusterStat, networks: &Networks, with_files: bool) -> Self {
        let mut facts = Self::of_this_host(host.to_string());
        let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
        let interface = |addr: SocketAddr| interfaces.iter().find(|it| it.ip() == addr.ip().to_canonical());
        let other = |addr: SocketAddr| networks.locate(addr.ip()).map(|(_, ip)| SocketAddr::new(ip, addr.port()));
        let is_local = |addr: SocketAddr| {
            addr.ip().is_loopback() || interface(addr).is_some() || other(addr).and_then(interface).is_some()
        };
        // Only hosts with chunk servers need to be on a repair network.
        let has_store = |addr: SocketAddr| stat.cs.iter().any(|cs| cs.state.serves() && cs.addr.ip() == addr.ip());
        let needs_both = |addr: SocketAddr| !networks.pairs.is_empty() && (!networks.is_for_repair || has_store(addr));
        let on_both = |addr: SocketAddr| [addr].into_iter().chain(other(addr).filter(|_| needs_both(addr)));
        let mut add = |owner: String, role, path: &Path| {
            facts.storage.push(Storage { owner, role, devices: devices::below(path) });
        };
        let chunk_servers = || stat.cs.iter().filter(|cs| cs.state != CsState::Dropped);
        for cs in chunk_servers().filter(|cs| is_local(cs.addr)) {
            let dir = Path::new(&cs.repository);
            add(cs.cs.to_string(), Role::Store, &dir.join("store"));
            if dir.join("journal").is_symlink() {
                add(cs.cs.to_string(), Role::Journal, &dir.join("journal"));
            }
        }
        for mds in stat.mds.iter().filter(|mds| is_local(mds.addr)) {
            add(mds.mds.to_string(), Role::Metadata, Path::new(&mds.repository));
        }
        let all = chunk_servers().map(|cs| cs.addr).chain(stat.mds.iter().map(|mds| mds.addr));
        let own: BTreeSet<IpAddr> = all.filter(|addr| is_local(*addr)).map(|addr| addr.ip()).collect();
        for addr in own.into_iter().filter(|ip| !ip.is_loopback()).flat_map(|ip| on_both(SocketAddr::new(ip, 0))) {
            let side = networks.locate(addr.ip()).map(|(side, _)| side);
            if side.is_none() && needs_both(addr) {
                facts.unpaired_addresses.push(addr.ip().to_string());
            }
            match interface(addr).map(|found| link(&found.name, side == Some(Side::Second))) {
                Some(link) if facts.links.contains(&link) => {}
                Some(link) => facts.links.push(link),
                None => facts.missing_addresses.push(addr.ip().to_string()),
            }
        }
        let running_mds = stat.mds.iter().filter(|mds| !stat.mds_silent.contains(&mds.mds)).map(|mds| mds.addr);
        let running = running_mds.chain(chunk_servers().filter(|cs| cs.state.serves()).map(|cs| cs.addr));
        let peers: BTreeMap<IpAddr, SocketAddr> = running.filter(|it| !is_local(*it)).map(|it| (it.ip(), it)).collect();
        let mut paired = interfaces.iter().filter_map(|found| networks.address_on(Side::First, found.ip()));
        let network_count = if paired.any(|ip| needs_both(SocketAddr::new(ip, 0))) { 2 } else { 1 };
        facts.round_trips = round_trips(peers.into_values().flat_map(|addr| on_both(addr).take(network_count)));
        if with_files {
            facts = facts.with_files();
        }
        facts.ended_ns = cairn_env_real::clock::wall();
        facts
    }
}

fn link(name: &str, is_on_second_network: bool) -> Link {
    // An address may have a label, such as `eth0:1`.
    let name = name.split(':').next().unwrap_or(name);
    let value = |file: &str| read_value(format!("/sys/class/net/{name}/{file}"));
    Link {
        name: name.to_owned(),
        speed_mbits: value("speed").and_then(|it| it.parse().ok()),
        mtu: value("mtu").and_then(|it| it.parse().ok()),
        is_half_duplex: value("duplex").is_some_and(|it| it == "half"),
        is_on_second_network,
    }
}

fn round_trips(peers: impl Iterator<Item = SocketAddr>) -> Vec<RoundTrip> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = peers.take(PEERS_MAX).map(|to| scope.spawn(move || time(to))).collect();
        threads.into_iter().flat_map(|thread| thread.join()).collect()
    })
}

fn time(to: SocketAddr) -> RoundTrip {
    let attempt = |_| {
        let began = cairn_env_real::clock::monotonic();
        let _stream = TcpStream::connect_timeout(&to, CONNECT_TIMEOUT).ok()?;
        Some(cairn_env_real::clock::monotonic().saturating_since(began).as_micros() as u64)
    };
    let micros = (0..CONNECTS).filter_map(attempt).min();
    let PathLimits { mtu, lost_segment_bytes } = micros.map(|_| path::examine(to)).unwrap_or_default();
    RoundTrip { to: to.to_string(), micros, mtu, lost_segment_bytes }
}

fn files() -> BTreeMap<String, String> {
    let end = |text: String, size_max: usize| {
        let start = text.ceil_char_boundary(text.len().saturating_sub(size_max));
        text[start..].replace(|c: char| c.is_control() && c != '\n', " ")
    };
    let proc = PROC_FILES.iter().filter_map(|name| {
        Some((format!("proc-{}", name.replace('/', "-")), end(read_value(format!("/proc/{name}"))?, PROC_SIZE_MAX)))
    });
    let logs = [("cairn.log", "--unit=cairn-*"), ("kernel.log", "--dmesg")].map(|(name, filter)| {
        let log = JOURNALCTL.run(&[&filter, &"--lines=2000", &"--no-pager", &"--utc", &"--output=short-iso"], "");
        (name.to_owned(), end(log.unwrap_or_else(|error| error.to_string()), LOG_SIZE_MAX))
    });
    proc.chain(logs).collect()
}
