//! The context that every part of the core receives: the time, the effects, the timers and the table of links.

use crate::Workers;
use crate::config::CoreConfig;
use crate::core::Completion;
use crate::locality::Locality;
use crate::servers::Servers;
use crate::session::{Session, Waiter};
use crate::snapshots::Snapshots;
use crate::timers::Timers;
use crate::unflushed::UnflushedWrites;
use cairn_env::Buf;
use cairn_stdx::{FixedMap, Rng};
use cairn_types::{Instant, Timestamp};
use cairn_wire::mds::MdsRequest;
use cairn_wire::{Effects, LinkId, NetEffect};
use std::net::SocketAddr;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LinkUse {
    /// To a metadata server.
    Mds,
    /// To a chunk server, by its number in [`Servers`].
    Server(u32),
}

#[derive(Default)]
pub(crate) struct Links {
    next: u64,
    uses: FixedMap<u64, LinkUse>,
}

/// Time, effects, timers and links.
pub(crate) struct Io<'a> {
    pub now: Instant,
    pub wall: Timestamp,
    pub out: &'a mut Effects,
    pub timers: &'a mut Timers,
    pub links: &'a mut Links,
    pub rng: &'a mut Rng,
}

impl Io<'_> {
    pub(crate) fn connect(&mut self, addr: SocketAddr, usage: LinkUse) -> LinkId {
        let link = self.links.new_id();
        self.links.uses.insert(link.0, usage);
        self.out.net.push(NetEffect::Connect { link, addr });
        link
    }

    pub(crate) fn close(&mut self, link: LinkId) {
        if self.links.uses.remove(&link.0).is_some() {
            self.out.net.push(NetEffect::Close { link });
        }
    }
}

impl Links {
    /// The id of a new link. That of a probe is not entered in the table.
    pub(crate) fn new_id(&mut self) -> LinkId {
        self.next += 1;
        LinkId(self.next)
    }

    /// What a link is for, if it is alive.
    pub(crate) fn of(&self, link: LinkId) -> Option<LinkUse> {
        self.uses.get(&link.0).copied()
    }

    /// Forgets a link that the transport has closed.
    pub(crate) fn gone(&mut self, link: LinkId) -> Option<LinkUse> {
        self.uses.remove(&link.0)
    }
}

/// The parts of the client that all volumes share.
pub(crate) struct Ctx<'a> {
    pub io: Io<'a>,
    pub session: &'a mut Session,
    pub servers: &'a mut Servers,
    /// Writes that may be lost.
    pub unflushed_writes: &'a mut UnflushedWrites,
    /// Where reads are served.
    pub locality: &'a mut Locality,
    /// What is known of the snapshots of directories.
    pub snapshots: &'a mut Snapshots,
    /// Finished work of the users.
    pub done: &'a mut Vec<Completion>,
    pub config: &'a CoreConfig,
    /// One MiB of zeros, shared by every hole read.
    pub zeros: &'a Buf,
    /// Threads that compute the checksums of large transfers.
    pub workers: Workers,
}

impl Ctx<'_> {
    /// Calls the metadata servers until they answer, however long it takes.
    pub(crate) fn call(&mut self, request: MdsRequest, waiter: Waiter) {
        self.session.call(&mut self.io, request, waiter, None);
    }

    pub(crate) fn log(&mut self, line: String) {
        self.io.out.log.push(line);
    }
}
