//! The back channel, which tells a client that a lock may be free (CB_NOTIFY_LOCK, RFC 8881, section 20.11).
//!
//! That is only a hint. A client that misses it finds out by polling.

use super::state::{LEASE_SECONDS, SessionId};
use super::status::{Outcome, Status, require};
use super::xdr::Writer;
use crate::link::Peer;
use crate::rpc::{AUTH_NONE, CALL, MSG_ACCEPTED, RPC_VERSION, Reader, SUCCESS};
use cairn_types::InodeId;
use std::collections::{BTreeMap, VecDeque};

const CB_SEQUENCE: u32 = 11;
const CB_NOTIFY_LOCK: u32 = 13;
const WAITERS_MAX: usize = 16_384;
/// Notices that wait for one session's channel.
const QUEUE_MAX: usize = 256;
/// A waiter that does not ask again within this time has given up.
const WAIT_SECONDS_MAX: u32 = 2 * LEASE_SECONDS;

// The version of the callback program, and its procedure.
const NFS_CB: u32 = 1;
const CB_COMPOUND: u32 = 1;

/// How a client wants to be called.
#[derive(Clone)]
pub(super) struct Target {
    pub program: u32,
    /// The flavor and the body.
    pub credential: (u32, Vec<u8>),
}

/// An owner that waits for a lock.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Waiter {
    pub session: SessionId,
    pub client: u64,
    pub owner: Vec<u8>,
    pub handle: Vec<u8>,
}

struct BackChannel {
    target: Target,
    minor: u32,
    peer: Option<Peer>,
    /// That of the last call that the client accepted. Only slot 0 is used.
    sequence: u32,
    queue: VecDeque<Waiter>,
    /// The transaction id with which the first of the queue was sent.
    sent: Option<u32>,
}

#[derive(Default)]
pub(super) struct Callbacks {
    channels: BTreeMap<SessionId, BackChannel>,
    /// Each with the seconds since it last asked.
    waiters: BTreeMap<InodeId, BTreeMap<Waiter, u32>>,
    waiter_count: usize,
    last_xid: u32,
}

impl Callbacks {
    pub fn set_target(&mut self, session: SessionId, minor: u32, target: Target) {
        let new =
            BackChannel { target: target.clone(), minor, peer: None, sequence: 0, queue: VecDeque::new(), sent: None };
        self.channels.entry(session).or_insert(new).target = target;
    }

    /// Calls through this connection from now on.
    pub fn bind(&mut self, session: SessionId, peer: &Peer) {
        if let Some(channel) = self.channels.get_mut(&session) {
            channel.peer = Some(peer.clone());
            channel.sent = None;
        }
    }

    /// True when the connection of the back channel has closed.
    pub fn is_down(&self, session: &SessionId) -> bool {
        self.channels
            .get(session)
            .and_then(|channel| channel.peer.as_ref())
            .is_some_and(|peer| peer.callbacks.is_closed())
    }

    pub fn wait(&mut self, inode: InodeId, waiter: Waiter) {
        if self.waiter_count < WAITERS_MAX && self.waiters.entry(inode).or_default().insert(waiter, 0).is_none() {
            self.waiter_count += 1;
        }
    }

    pub fn stop_waiting(&mut self, inode: InodeId, waiter: &Waiter) {
        if self.waiters.get_mut(&inode).is_some_and(|all| all.remove(waiter).is_some()) {
            self.waiter_count -= 1;
        }
    }

    /// The locks of a file have changed.
    pub fn wake(&mut self, inode: InodeId) {
        for waiter in self.waiters.remove(&inode).unwrap_or_default().into_keys() {
            self.waiter_count -= 1;
            let session = waiter.session;
            if let Some(channel) = self.channels.get_mut(&session).filter(|channel| channel.queue.len() < QUEUE_MAX) {
                channel.queue.push_back(waiter);
                channel.send(&mut self.last_xid);
            }
        }
    }

    pub fn wake_all(&mut self) {
        while let Some(&inode) = self.waiters.keys().next() {
            self.wake(inode);
        }
    }

    /// Takes the reply to a callback, and sends the next.
    pub fn answered(&mut self, peer: &Peer, record: &[u8]) {
        let mut reply = Reader(record);
        let Ok(xid) = reply.u32() else { return };
        let is_bound = |channel: &BackChannel| {
            channel.peer.as_ref().is_some_and(|bound| bound.callbacks.same_channel(&peer.callbacks))
        };
        let Some(channel) = self.channels.values_mut().find(|channel| channel.sent == Some(xid) && is_bound(channel))
        else {
            return;
        };
        channel.sent = None;
        match sequence_status(reply) {
            // The next tick repeats it.
            Ok(Status::DELAY) => return,
            Ok(Status::OK | Status::RETRY_UNCACHED_REP | Status::SEQ_FALSE_RETRY) => {
                channel.sequence = channel.sequence.wrapping_add(1);
            }
            _ => {}
        }
        channel.queue.pop_front();
        channel.send(&mut self.last_xid);
    }

    /// A second has passed.
    pub fn tick(&mut self, is_alive: impl Fn(&SessionId) -> bool) {
        self.channels.retain(|session, _| is_alive(session));
        self.channels.values_mut().for_each(|channel| channel.send(&mut self.last_xid));
        for all in self.waiters.values_mut() {
            all.values_mut().for_each(|seconds| *seconds += 1);
            all.retain(|_, seconds| *seconds <= WAIT_SECONDS_MAX);
        }
        self.waiters.retain(|_, all| !all.is_empty());
        self.waiter_count = self.waiters.values().map(BTreeMap::len).sum();
    }
}

impl BackChannel {
    fn send(&mut self, last_xid: &mut u32) {
        let (Some(peer), Some(waiter), None) = (&self.peer, self.queue.front(), self.sent) else { return };
        *last_xid = last_xid.wrapping_add(1);
        let mut call = Writer::default();
        let (flavor, credential) = &self.target.credential;
        call.gap();
        call.u32(*last_xid).u32(CALL).u32(RPC_VERSION).u32(self.target.program).u32(NFS_CB).u32(CB_COMPOUND);
        call.u32(*flavor).opaque(credential).u32(AUTH_NONE).opaque(&[]);
        // No tag, no callback id, two operations.
        call.opaque(&[]).u32(self.minor).u32(0).u32(2);
        // Slot 0 is the highest; nothing is to be cached; no call is referred to.
        call.u32(CB_SEQUENCE).raw(&waiter.session).u32(self.sequence.wrapping_add(1)).u32(0).u32(0).bool(false).u32(0);
        call.u32(CB_NOTIFY_LOCK).opaque(&waiter.handle).u64(waiter.client).opaque(&waiter.owner);
        self.sent = peer.callbacks.try_send(call.into_record()).is_ok().then_some(*last_xid);
    }
}

/// The status of CB_SEQUENCE in a reply, after its transaction id.
fn sequence_status(mut reply: Reader<'_>) -> Outcome<Status> {
    let _kind = reply.u32()?;
    let reply_stat = reply.u32()?;
    let _verifier = (reply.u32()?, reply.opaque()?);
    let accept_stat = reply.u32()?;
    let _status = reply.u32()?;
    let _tag = reply.opaque()?;
    let _count = reply.u32()?;
    let operation = reply.u32()?;
    require((reply_stat, accept_stat, operation) == (MSG_ACCEPTED, SUCCESS, CB_SEQUENCE), Status::BADXDR)?;
    reply.u32().map(Status)
}
