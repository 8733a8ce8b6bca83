//! The seam between a core and the world: events in, effects out.
//!
//! Chunk server, metadata server and client are each one [`Process`]. The shell in `cairn-env-real` drives it with
//! sockets and an io_uring; the simulator drives the same code with virtual time, simulated links and disks. Effects
//! are data: a process never blocks and never sees a socket, a file or a clock.
//!
//! Contract of links: frames of one link arrive in order, each at most once, until the link goes down; then any suffix
//! of what was sent may be lost. A link is authenticated before [`NetEvent::Up`]. The shell ends a reactor turn, after
//! the last event at hand, with [`Event::Turn`]: a process batches its disk writes there.

use crate::auth::AuthError;
use crate::flow::Transfer;
use crate::frame::{Frame, FrameKind, Prefix};
use cairn_env::{Bufs, DiskDone, DiskRequest, IoId};
use cairn_types::{Instant, Level, NodeId};
use std::net::SocketAddr;

/// A link to another process. Ids chosen by the process (for [`NetEffect::Connect`]) have the top bit clear and rise;
/// ids of accepted links have it set. Never used again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LinkId(pub u64);

impl LinkId {
    /// Set in the ids of links the other side opened.
    pub const ACCEPTED: u64 = 1 << 63;

    /// True when the other side opened this link.
    pub fn is_accepted(self) -> bool {
        self.0 & Self::ACCEPTED != 0
    }
}

/// Which disk of a process: a chunk server has one, a metadata server its log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct DiskIndex(pub u8);

/// The two clocks of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Now {
    /// Monotonic: for durations and deadlines. Drifts, never jumps back.
    pub mono: Instant,
    /// Wall clock, nanoseconds since 1970: for time stamps people read. May jump.
    pub wall_ns: u64,
}

impl Now {
    /// [`Self::wall_ns`] as a point in time.
    pub fn wall(self) -> cairn_types::Timestamp {
        cairn_types::Timestamp::from_nanos(self.wall_ns)
    }
}

/// Why a link ended, or could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum LinkError {
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// Anything else, in words.
    #[error("{0}")]
    Other(String),
}

impl<T: Into<String>> From<T> for LinkError {
    fn from(words: T) -> Self {
        Self::Other(words.into())
    }
}

/// What happened on the network.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum NetEvent {
    /// A link is up and its peer authenticated.
    Up {
        link: LinkId,
        /// Who is at the other end.
        peer: NodeId,
        /// The release level of the peer.
        level: Level,
    },
    /// A link ended, or could not be opened. Its id is dead.
    Down {
        link: LinkId,
        reason: LinkError,
    },
    Frame {
        link: LinkId,
        frame: Frame,
    },
}

impl NetEvent {
    /// The link it happened on.
    pub fn link(&self) -> LinkId {
        match self {
            NetEvent::Up { link, .. } | NetEvent::Down { link, .. } | NetEvent::Frame { link, .. } => *link,
        }
    }
}

/// The input of one step of a [`Process`].
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum Event {
    /// The process begins (after each start).
    Start,
    Net(NetEvent),
    Disk(DiskIndex, DiskDone),
    /// The time asked for by [`Effects::wake_at`] has come.
    Timer,
    /// No more events are at hand.
    Turn,
}

/// What a process wants of the network.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum NetEffect {
    /// Open a link; [`NetEvent::Up`] or [`NetEvent::Down`] follows.
    Connect { link: LinkId, addr: SocketAddr },
    /// Send a frame. On a link that is down it is dropped silently.
    Send {
        link: LinkId,
        kind: FrameKind,
        /// Number of the request.
        id: u64,
        /// The part that the frame's checksum covers.
        prefix: Prefix,
        /// The data part, in pieces.
        payload: Bufs,
    },
    /// Close a link; no event follows.
    Close { link: LinkId },
}

/// Disk reads whose bytes will be the whole payload of a frame. The shell may read them into memory that the link's
/// peer can see.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct ReadForLink {
    pub disk: DiskIndex,
    /// Each read with its length in bytes, in the order of the payload.
    pub pieces: Vec<(IoId, u32)>,
    pub link: LinkId,
}

impl ReadForLink {
    /// A smaller payload is copied faster than its place is named and returned. In bytes.
    pub const SIZE_MIN: u32 = 32 << 10;
}

/// All that a process wants done, in order per kind.
#[derive(Default, Debug)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Effects {
    pub net: Vec<NetEffect>,
    pub disk: Vec<(DiskIndex, DiskRequest)>,
    /// Some of the reads in `disk`, in the same order.
    pub reads_for_links: Vec<ReadForLink>,
    /// When to step it with [`Event::Timer`] at the latest; the earliest wins. Cleared once given.
    pub wake_at: Option<Instant>,
    /// Lines for the log of the daemon.
    pub log: Vec<String>,
    /// The process cannot go on (its disk failed, its log is corrupt): print this and exit.
    pub fatal: Option<String>,
}

impl Effects {
    /// Sends a frame without payload.
    pub fn send(&mut self, link: LinkId, kind: FrameKind, id: u64, prefix: Vec<u8>) {
        self.net.push(NetEffect::Send { link, kind, id, prefix: prefix.into(), payload: Bufs::new() });
    }

    /// Asks to be woken at `at` or earlier.
    pub fn wake_at(&mut self, at: Instant) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Takes over what `later` holds, behind what is here.
    pub fn append(&mut self, later: &mut Effects) {
        self.net.append(&mut later.net);
        self.disk.append(&mut later.disk);
        self.reads_for_links.append(&mut later.reads_for_links);
        self.log.append(&mut later.log);
        if let Some(at) = later.wake_at.take() {
            self.wake_at(at);
        }
        self.fatal = self.fatal.take().or(later.fatal.take());
    }
}

/// A core: steps on events, leaves effects.
pub trait Process {
    /// Applies one event. All consequences leave through `out`.
    fn step(&mut self, now: Now, event: Event, out: &mut Effects);

    /// Comes before each [`Event::Timer`], so that time-outs can follow the progress of a frame that is partly through.
    /// `transfer` costs a system call. It knows nothing of links within a host, which are never the bottleneck.
    fn observe_links(&mut self, _now: Now, _transfer: &dyn Fn(LinkId) -> Option<Transfer>) {}

    /// Panics if an invariant of the state is broken. The simulator calls it after every step.
    fn check_invariants(&self) {}
}
