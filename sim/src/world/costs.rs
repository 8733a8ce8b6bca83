//! What work costs: each host has one CPU, one network port, and a queue at each disk. Costs are counted, never timed.

use super::wires::Pipe;
use super::{Happening, NodeIndex, SECOND, SimProcess, World};
use cairn_env::DiskOp;
use cairn_mds::MdsCore;
use cairn_wire::reach::ECHO_ID;
use cairn_wire::{DiskIndex, Event, LinkId, NetEffect, NetEvent};
use std::collections::{BTreeMap, BTreeSet};

/// Nanoseconds of CPU for any step, for a frame that is sent, and for a handshake.
const STEP_NS: u64 = 2_000;
const SEND_NS: u64 = 3_000;
const HANDSHAKE_NS: u64 = 300_000;
/// A higher slowness stands for a process that waits long for each of its turns, and a handshake takes only a few.
const HANDSHAKE_SLOWNESS_MAX: u64 = 200;
/// For a unit of the work that a metadata server counts: an operation on its store, or a fifteenth of an entry.
const EFFORT_NS: u64 = 1_000;
/// Bytes that a CPU receives or sends in a nanosecond.
const BYTES_PER_NS: u64 = 2;

/// How fast the parts of a host are.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Speeds {
    /// Each step takes so many times as long as on a usual CPU.
    pub cpu_slowness: u64,
    /// Bytes a second of its port, in each direction, and of each disk.
    pub port_rate: u64,
    pub disk_rate: u64,
}

impl Default for Speeds {
    fn default() -> Self {
        Self { cpu_slowness: 1, port_rate: 1_250_000_000, disk_rate: 1_000_000_000 }
    }
}

/// The speeds of a host, what it has done, and until when its parts are occupied.
#[derive(Default)]
pub(crate) struct Host {
    pub speeds: Speeds,
    /// Bytes through its port.
    pub sent: u64,
    pub received: u64,
    /// The links that have carried more than a probe.
    pub used_links: BTreeSet<LinkId>,
    pub(super) sends_until: u64,
    pub(super) receives_until: u64,
    computes_until: u64,
    disks_until: BTreeMap<u8, u64>,
    /// True while a [`Happening::Free`] is scheduled.
    is_awaited: bool,
    effort: u64,
}

#[derive(Default)]
pub(crate) struct Costs {
    hosts: BTreeMap<NodeIndex, Host>,
    /// By connection, and whether they lead to its acceptor.
    pub(super) pipes: BTreeMap<(u64, bool), Pipe>,
}

/// Nanoseconds for `size` bytes at `rate` bytes a second.
pub(super) fn time_for(size: u64, rate: u64) -> u64 {
    (size * SECOND).div_ceil(rate)
}

impl Costs {
    pub fn host(&mut self, node: NodeIndex) -> &mut Host {
        self.hosts.entry(node).or_default()
    }

    /// The CPU time for taking an event.
    pub(super) fn of_event(&mut self, node: NodeIndex, event: &Event) -> u64 {
        match event {
            Event::Net(NetEvent::Frame { link, frame }) => {
                if frame.id != ECHO_ID {
                    self.host(node).used_links.insert(*link);
                }
                STEP_NS + frame.payload.len() as u64 / BYTES_PER_NS
            }
            Event::Net(NetEvent::Up { .. }) => {
                let slowness = self.host(node).speeds.cpu_slowness;
                HANDSHAKE_NS * slowness.min(HANDSHAKE_SLOWNESS_MAX) / slowness
            }
            _ => STEP_NS,
        }
    }

    /// Occupies the CPU for an event, and for what the process has applied and sent in return.
    pub(super) fn charge(&mut self, now: u64, node: NodeIndex, cost: u64, by: &mut dyn SimProcess, net: &[NetEffect]) {
        let host = self.host(node);
        let effort = by.as_any().downcast_ref::<MdsCore>().map_or(0, MdsCore::effort);
        let work = effort.saturating_sub(std::mem::replace(&mut host.effort, effort));
        let of_effect = |effect: &NetEffect| match effect {
            NetEffect::Send { payload, .. } => {
                SEND_NS + payload.iter().map(|buf| buf.len() as u64).sum::<u64>() / BYTES_PER_NS
            }
            _ => 0,
        };
        let cost = cost + work * EFFORT_NS + net.iter().map(of_effect).sum::<u64>();
        host.computes_until = now + cost * host.speeds.cpu_slowness;
    }

    /// The time until a disk has moved the data of a request, behind those that it has already.
    pub(super) fn queue_at_disk(&mut self, now: u64, node: NodeIndex, disk: DiskIndex, op: &DiskOp) -> u64 {
        let size = match op {
            DiskOp::Read { len, .. } => u64::from(*len),
            DiskOp::Write { bufs, .. } => bufs.iter().map(|buf| buf.len() as u64).sum(),
            DiskOp::Flush => 0,
        };
        let host = self.host(node);
        let until = host.disks_until.entry(disk.0).or_default();
        *until = now.max(*until) + time_for(size, host.speeds.disk_rate);
        *until - now
    }
}

impl World {
    /// From now on work has costs, and effects wait for the end of the turn as they do in the real reactor.
    pub(crate) fn charge_costs(&mut self) {
        self.costs = Some(Costs::default());
        self.by_turns = true;
    }

    /// The host of a node, in a world with costs.
    pub(crate) fn host(&mut self, node: NodeIndex) -> &mut Host {
        self.costs.as_mut().expect("this world has costs").host(node)
    }

    /// True when a new event has to wait for the CPU.
    pub(super) fn is_busy(&mut self, node: NodeIndex) -> bool {
        let has_backlog = !self.nodes[node.0].waiting.is_empty();
        self.costs.as_mut().is_some_and(|costs| has_backlog || costs.host(node).computes_until > self.now)
    }

    /// Sees to it that the events that wait are stepped.
    pub(super) fn await_cpu(&mut self, node: NodeIndex) {
        let (Some(costs), state) = (&mut self.costs, &self.nodes[node.0]) else { return };
        let host = costs.host(node);
        if !state.paused && !state.waiting.is_empty() && !std::mem::replace(&mut host.is_awaited, true) {
            let after = host.computes_until.saturating_sub(self.now);
            self.schedule(after, Happening::Free { node });
        }
    }

    pub(super) fn on_cpu_free(&mut self, node: NodeIndex) {
        self.host(node).is_awaited = false;
        let state = &mut self.nodes[node.0];
        if !state.paused
            && let Some(event) = state.waiting.pop_front()
        {
            self.step_node(node, event);
            self.await_cpu(node);
        }
    }
}
