//! Frames in a world with costs. They pass the ports of both hosts in pieces, and the links of a port take turns.
//!
//! A frame that is partly through is lost with its link. The buffers have the limits of the real ones.

use super::costs::{Costs, time_for};
use super::half_faults::STALL_MAX;
use super::{Happening, MS, NodeIndex, World};
use crate::net::Outgoing;
use cairn_types::NodeId;
use cairn_wire::flow::{OUTPUT_MAX, Transfer};
use cairn_wire::frame::FRAME_HEADER_SIZE;
use std::collections::VecDeque;

/// A piece is what the slower port moves in 5 ms, within these bounds in bytes.
const PIECES_PER_SECOND: u64 = 200;
const PIECE_MIN: u64 = 1500;
const PIECE_MAX: u64 = 64 << 10;
/// Bytes that a socket takes from its sender, and for a receiver that does not read.
const SOCKET_BUFFER: u64 = 4 << 20;
/// How often a pipe that cannot move is tried.
const RETRY_AFTER: u64 = 10 * MS;

/// A connection, and whether this direction leads to its acceptor.
type PipeId = (u64, bool);

/// One direction of a connection. Its counters are in bytes since it began.
#[derive(Default)]
pub(super) struct Pipe {
    /// Each with `queued` after its last byte.
    frames: VecDeque<(u64, Outgoing)>,
    queued: u64,
    launched: u64,
    delivered: u64,
    /// Delivered since the receiver was frozen.
    unread: u64,
    /// One piece may be at each of the two ports.
    pieces: u8,
    is_leaving: bool,
    /// Since when its next packet has been lost.
    cut_since: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Stalled,
    Left,
    Arrived,
}

/// A part of a pipe's bytes on its way.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Piece {
    pipe: PipeId,
    to: NodeIndex,
    size: u64,
    stage: Stage,
}

impl Costs {
    /// The counters at one end of a connection.
    pub(super) fn transfer(&self, conn: u64, acceptor_side: bool) -> Transfer {
        let counts = |to_acceptor: bool| self.pipes.get(&(conn, to_acceptor)).map(|it| (it.queued, it.delivered));
        let (queued, acknowledged) = counts(!acceptor_side).unwrap_or_default();
        Transfer {
            acknowledged,
            unacknowledged: queued - acknowledged,
            received: counts(acceptor_side).map_or(0, |it| it.1),
        }
    }
}

impl World {
    fn pipe(&mut self, id: PipeId) -> &mut Pipe {
        self.costs.as_mut().expect("this world has costs").pipes.entry(id).or_default()
    }

    pub(super) fn put_on_wire(&mut self, from: NodeIndex, id: PipeId, frame: Outgoing) {
        let is_chunk_server = matches!(self.nodes[from.0].identity, NodeId::Cs(_));
        let output_max = if is_chunk_server { cairn_cs::OUTPUT_MAX } else { OUTPUT_MAX };
        let size = FRAME_HEADER_SIZE + frame.prefix.len() + frame.payload.iter().map(|buf| buf.len()).sum::<usize>();
        let pipe = self.pipe(id);
        pipe.queued += size as u64;
        pipe.frames.push_back((pipe.queued, frame));
        if pipe.queued - pipe.delivered > SOCKET_BUFFER + output_max as u64 {
            self.break_side(id.0, !id.1, "too much is unsent");
        }
        self.launch(id);
    }

    /// True when the next packet of a pipe is lost, or its acknowledgement.
    pub(super) fn is_cut(&mut self, id: PipeId) -> bool {
        let Some((from, to)) = self.net.open_path(id.0, id.1) else { return false };
        let pipe = self.pipe(id);
        let backlog = pipe.queued - pipe.launched;
        self.net.is_stalled(id.0) || self.half_faults.loses(id.0, (from, to), backlog)
    }

    /// Queues the next piece of a pipe at the sender's port.
    fn launch(&mut self, id: PipeId) {
        let Some((from, to)) = self.net.open_path(id.0, id.1) else {
            if self.pipe(id).pieces == 0 {
                self.pipe(id).frames.clear();
            }
            return;
        };
        let now = self.now;
        let is_frozen = self.nodes[to.0].paused;
        let is_cut = self.is_cut(id);
        let rate = self.host(from).speeds.port_rate;
        let size_max = (rate.min(self.host(to).speeds.port_rate) / PIECES_PER_SECOND).clamp(PIECE_MIN, PIECE_MAX);
        let pipe = self.pipe(id);
        let size = size_max.min(pipe.queued - pipe.launched);
        if pipe.is_leaving || pipe.pieces == 2 || size == 0 {
            return;
        }
        pipe.is_leaving = true;
        pipe.unread = if is_frozen { pipe.unread + size } else { 0 };
        pipe.cut_since = is_cut.then(|| pipe.cut_since.unwrap_or(now));
        if pipe.cut_since.take_if(|since| now >= *since + STALL_MAX).is_some() {
            self.break_side(id.0, !id.1, "nothing is acknowledged");
        }
        let pipe = self.pipe(id);
        if is_cut || pipe.unread > SOCKET_BUFFER {
            return self.schedule(RETRY_AFTER, Happening::Wire(Piece { pipe: id, to, size, stage: Stage::Stalled }));
        }
        pipe.launched += size;
        pipe.pieces += 1;
        let host = self.host(from);
        host.sent += size;
        host.sends_until = host.sends_until.max(now) + time_for(size, rate);
        let after = host.sends_until - now;
        self.schedule(after, Happening::Wire(Piece { pipe: id, to, size, stage: Stage::Left }));
    }

    pub(super) fn on_piece(&mut self, piece: Piece) {
        let now = self.now;
        let Piece { pipe: id, to, size, stage } = piece;
        match stage {
            Stage::Stalled => self.pipe(id).is_leaving = false,
            Stage::Left => {
                self.pipe(id).is_leaving = false;
                let host = self.host(to);
                host.receives_until = host.receives_until.max(now) + time_for(size, host.speeds.port_rate);
                let after = host.receives_until - now;
                self.schedule(after, Happening::Wire(Piece { stage: Stage::Arrived, ..piece }));
            }
            Stage::Arrived => {
                self.host(to).received += size;
                let pipe = self.pipe(id);
                pipe.pieces -= 1;
                pipe.delivered += size;
                let count = pipe.frames.iter().take_while(|(end, _)| *end <= pipe.delivered).count();
                for (_, frame) in pipe.frames.drain(..count).collect::<Vec<_>>() {
                    let (conn, to_acceptor) = id;
                    self.propagate(conn, to_acceptor, frame);
                }
            }
        }
        self.launch(id);
    }
}
