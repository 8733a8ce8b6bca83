//! Probes: a new connection, and one frame there and back that needs packets of the largest size.

use crate::cs::CsRequest;
use crate::frame::FrameKind;
use crate::mds::network::{NetworkRequest, PROBES_MAX, ProbeOutcome};
use crate::mds::{Call, MdsRequest};
use crate::process::{Effects, LinkId, NetEffect, NetEvent};
use cairn_types::{ClientId, Duration, Instant, NodeId};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The frame id of an echo, and of a ping on a link that is in use.
pub const ECHO_ID: u64 = u64::MAX - 1;
/// How long a probe usually may take.
pub const PROBE_TIME_MAX: Duration = Duration::from_secs(2);
/// More than a jumbo frame of 9,216 bytes.
const PADDING_SIZE: usize = 10_000;
/// A deadline that is noticed so late says that this process was not running.
const LATE_MAX: Duration = Duration::from_millis(300);
/// After a longer handshake the path or the server is busy, so a late answer says nothing of the size of packets.
const HANDSHAKE_MAX: Duration = Duration::from_millis(400);
const RUNNING_MAX: usize = 2 * PROBES_MAX;

#[derive(Debug)]
struct Probe {
    target: NodeId,
    deadline: Instant,
    is_connected: bool,
    is_slow: bool,
}

/// The probes that one process runs.
#[derive(Debug, Default)]
pub struct Prober {
    running: BTreeMap<LinkId, Probe>,
    results: BTreeMap<NodeId, ProbeOutcome>,
}

impl Prober {
    /// Begins a probe over the new `link`, unless that server is being probed or too many are.
    pub fn start(&mut self, link: LinkId, target: (NodeId, SocketAddr), deadline: Instant, out: &mut Effects) {
        let (target, addr) = target;
        if self.running.len() >= RUNNING_MAX || self.running.values().any(|probe| probe.target == target) {
            return;
        }
        self.running.insert(link, Probe { target, deadline, is_connected: false, is_slow: false });
        out.net.push(NetEffect::Connect { link, addr });
    }

    /// True for the link of a probe.
    pub fn has(&self, link: LinkId) -> bool {
        self.running.contains_key(&link)
    }

    /// Takes an event of such a link.
    pub fn on_event(&mut self, now: Instant, event: &NetEvent, out: &mut Effects) {
        let link = event.link();
        let Some(mut probe) = self.running.remove(&link) else { return };
        match event {
            NetEvent::Up { .. } => {
                send_echo(link, probe.target, out);
                probe.is_connected = true;
                probe.is_slow = probe.deadline.saturating_since(now) + HANDSHAKE_MAX < PROBE_TIME_MAX;
                self.running.insert(link, probe);
            }
            NetEvent::Frame { .. } => {
                out.net.push(NetEffect::Close { link });
                self.results.insert(probe.target, ProbeOutcome::Passed);
            }
            // The server has stopped, which says nothing of the path.
            NetEvent::Down { .. } if probe.is_connected => {}
            NetEvent::Down { .. } => {
                self.results.insert(probe.target, ProbeOutcome::Refused);
            }
        }
    }

    /// Ends the probes whose time is over. With `is_congested`, this host's own queue may be the cause.
    pub fn expire(&mut self, now: Instant, is_congested: bool, out: &mut Effects) {
        for (link, probe) in self.running.extract_if(.., |_, probe| now >= probe.deadline) {
            out.net.push(NetEffect::Close { link });
            if is_congested || probe.is_slow || now > probe.deadline + LATE_MAX {
                continue;
            }
            let outcome = if probe.is_connected { ProbeOutcome::LargeLost } else { ProbeOutcome::TimedOut };
            self.results.insert(probe.target, outcome);
        }
    }

    /// When to call [`Prober::expire`].
    pub fn wake_at(&self) -> Option<Instant> {
        self.running.values().map(|probe| probe.deadline).min()
    }

    /// The outcomes that have not been taken yet.
    pub fn outcomes(&self) -> impl Iterator<Item = ProbeOutcome> {
        self.results.values().copied()
    }

    /// Takes the results for one report.
    pub fn take_results(&mut self) -> Vec<(NodeId, ProbeOutcome)> {
        std::iter::from_fn(|| self.results.pop_first()).take(PROBES_MAX).collect()
    }

    /// Ends all probes without a result.
    pub fn stop(&mut self, out: &mut Effects) {
        let links = std::mem::take(&mut self.running).into_keys();
        out.net.extend(links.map(|link| NetEffect::Close { link }));
    }
}

fn send_echo(link: LinkId, target: NodeId, out: &mut Effects) {
    let padding = " ".repeat(PADDING_SIZE);
    if let NodeId::Cs(_) = target {
        return out.send(link, FrameKind::CsCall, ECHO_ID, crate::encode(&CsRequest::Echo { padding }));
    }
    let request = MdsRequest::Network(NetworkRequest::Echo { padding });
    let call = Call { session: ClientId(0), sequence: 0, acknowledged: 0, wall_ns: 0, request };
    out.send(link, FrameKind::MdsCall, ECHO_ID, crate::encode(&call));
}
