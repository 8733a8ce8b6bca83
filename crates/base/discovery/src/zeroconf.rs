//! Multicast DNS: metadata servers announce themselves, and others browse for them.

use crate::{Error, Method, NAMES_MAX, Settings};
use mdns_sd::{ServiceDaemon, ServiceEvent, ServiceInfo};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Not the label of the SRV records, so that Virtuozzo Storage on the same network does not find Cairn's servers.
const SERVICE: &str = "_cairn._tcp.local.";
const CLUSTER_KEY: &str = "cluster";
/// Long enough for a second query.
const BROWSE_TIME: Duration = Duration::from_secs(3);
/// How long to wait for the other servers of a cluster after the first has answered.
const STRAGGLER_TIME: Duration = Duration::from_millis(300);

/// The name that `mdns_sd` gives its thread, which parses what any machine of the network sends.
pub const ZEROCONF_THREAD: &str = "mDNS_daemon";

struct Daemon(ServiceDaemon);

impl Daemon {
    fn start() -> Result<Self, Error> {
        ServiceDaemon::new().map(Self).map_err(Error::new)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The daemon withdraws its records when it stops.
        if let Ok(stopped) = self.0.shutdown() {
            let _ = stopped.recv_timeout(STRAGGLER_TIME);
        }
    }
}

/// Announces a metadata server until it is dropped.
pub struct Announcement {
    _daemon: Daemon,
}

impl Announcement {
    /// Starts announcing, if zeroconf is on. `instance` tells this server from all others on the network.
    ///
    /// # Errors
    /// If multicast DNS cannot be started.
    pub fn start(settings: &Settings, cluster: &str, instance: u64, addr: SocketAddr) -> Result<Option<Self>, Error> {
        if !settings.methods.contains(&Method::Zeroconf) {
            return Ok(None);
        }
        let name = format!("cairn-mds-{instance:016x}");
        let properties = [(CLUSTER_KEY, cluster)];
        let info = ServiceInfo::new(SERVICE, &name, &format!("{name}.local."), addr.ip(), addr.port(), &properties[..]);
        let daemon = Daemon::start()?;
        daemon.0.register(info.map_err(Error::new)?).map_err(Error::new)?;
        Ok(Some(Self { _daemon: daemon }))
    }
}

/// The announced servers with their clusters: those of one cluster, or all.
#[expect(clippy::disallowed_methods, reason = "waits for answers from the network")]
pub(crate) fn browse(wanted: Option<&str>) -> Result<BTreeSet<(String, SocketAddr)>, Error> {
    let daemon = Daemon::start()?;
    let events = daemon.0.browse(SERVICE).map_err(Error::new)?;
    let mut found = BTreeSet::new();
    let mut deadline = Instant::now() + BROWSE_TIME;
    while found.len() < NAMES_MAX
        && Instant::now() < deadline
        && let Ok(event) = events.recv_deadline(deadline)
    {
        let ServiceEvent::ServiceResolved(service) = event else { continue };
        let cluster = service.get_property_val_str(CLUSTER_KEY);
        let Some(cluster) = cluster.filter(|cluster| wanted.is_none_or(|wanted| wanted == *cluster)) else { continue };
        let addresses = service.addresses.iter().map(|ip| SocketAddr::new(ip.to_ip_addr(), service.port));
        found.extend(addresses.map(|addr| (cluster.to_owned(), addr)));
        if wanted.is_some() {
            deadline = deadline.min(Instant::now() + STRAGGLER_TIME);
        }
    }
    Ok(found)
}
