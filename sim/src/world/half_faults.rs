//! Faults that leave a host looking alive. They need a world with costs, in which frames have a size.

use super::{Happening, NodeIndex, SECOND, World};
use std::collections::{BTreeMap, BTreeSet};

/// What a packet carries on a path whose MTU is too small. A longer backlog leaves in one packet, which is lost.
const SMALL_PACKET_MAX: u64 = 1448;
/// As `TCP_USER_TIMEOUT` of the real sockets.
pub(super) const STALL_MAX: u64 = 10 * SECOND;

/// What becomes of the connection attempts at a listener that accepts nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    Refused,
    Dropped,
}

#[derive(Default)]
pub(super) struct HalfFaults {
    small_paths: BTreeSet<(NodeIndex, NodeIndex)>,
    dead_connections: BTreeSet<u64>,
    closed_listeners: BTreeMap<NodeIndex, Rejection>,
}

impl HalfFaults {
    /// True when the next packet of a connection is lost, with so many bytes waiting.
    pub fn loses(&self, conn: u64, path: (NodeIndex, NodeIndex), backlog: u64) -> bool {
        self.dead_connections.contains(&conn) || (backlog > SMALL_PACKET_MAX && self.small_paths.contains(&path))
    }
}

impl World {
    /// Large packets between two nodes are lost from now on.
    pub(crate) fn limit_packets(&mut self, one: NodeIndex, other: NodeIndex) {
        self.half_faults.small_paths.extend([(one, other), (other, one)]);
    }

    /// The present connections between two nodes lose all packets. New ones work. Returns how many there are.
    pub(crate) fn silence_connections(&mut self, one: NodeIndex, other: NodeIndex) -> usize {
        self.note(format_args!("the connections {one:?}<->{other:?} fall silent"));
        let conns = self.net.conns_between(one, other);
        self.half_faults.dead_connections.extend(&conns);
        conns.len()
    }

    /// A node accepts no new connections. Its present ones go on.
    pub(crate) fn close_listener(&mut self, node: NodeIndex, rejection: Rejection) {
        self.note(format_args!("{node:?} accepts no connections: {rejection:?}"));
        self.half_faults.closed_listeners.insert(node, rejection);
    }

    /// Ends the connections that other hosts have opened to a node, as a firewall without a rule for them does.
    pub(crate) fn reset_accepted_connections(&mut self, node: NodeIndex) {
        for (id, is_accepted) in self.net.conns_of(node) {
            let is_rejected = self.net.conn(id).is_some_and(|conn| self.rejection(conn.initiator.0, node).is_some());
            if is_accepted && is_rejected {
                self.break_side(id, false, "connection reset");
                self.break_side(id, true, "connection reset");
            }
        }
    }

    /// What a listener does with the attempts of a node. A firewall lets those of its own host pass.
    pub(super) fn rejection(&self, from: NodeIndex, to: NodeIndex) -> Option<Rejection> {
        let is_remote = self.nodes[from.0].addr.ip() != self.nodes[to.0].addr.ip();
        self.half_faults.closed_listeners.get(&to).copied().filter(|_| is_remote)
    }

    /// Ends all faults of this module.
    pub(crate) fn heal_half_faults(&mut self) {
        self.half_faults = HalfFaults::default();
    }

    /// One side has closed a connection. If its last packet is lost, the other side finds out much later.
    pub(super) fn tell_of_close(&mut self, conn: u64, acceptor_side: bool, is_lost: bool) {
        if is_lost {
            self.schedule(STALL_MAX, Happening::Broken { conn, acceptor_side, reason: "no answer to a keep-alive" });
        } else {
            self.break_side(conn, acceptor_side, "connection closed by peer");
        }
    }
}
