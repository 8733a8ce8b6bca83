//! A small NFSv4.1 client (RFC 8881) for the simulator, the system tests and the benchmark.
//!
//! It shares no encoding with the server, and so checks it. Its compounds are those that Linux sends. It has no clock
//! and no cache: the caller renews the lease, repeats a call after `DELAY` or `GRACE`, and recovers after `BADSESSION`
//! with [`Client::connect`], [`Client::reclaim_open`], [`Client::reclaim_lock`] and [`Client::reclaim_complete`].

mod files;
mod locks;
mod numbers;
mod tcp;
mod xdr;

pub use files::{Attributes, File, Handle, Open, StateId, Verifier};
pub use locks::{Lock, Notification};
pub use numbers::{op, status};
pub use tcp::Tcp;
pub use xdr::{Call, Compound, Encode, Reply};

use std::cell::{Cell, RefCell};

const SLOTS_MAX: u32 = 16;
/// The largest call or reply: 1 MiB of data with its compound.
const RECORD_SIZE_MAX: u32 = (1 << 20) + 2048;
const CALLBACK_PROGRAM: u32 = 0x4000_0000;
/// The session, sequence number and slot in SEQUENCE.
const SLOT_ARGUMENTS_SIZE: usize = 24;

// From RFC 8881.
const EXCHGID4_FLAG_CONFIRMED_R: u32 = 0x8000_0000;
const CREATE_SESSION4_FLAG_CONN_BACK_CHAN: u32 = 2;
const CDFC4_FORE_OR_BOTH: u32 = 3;

/// Carries records, without their record marks.
pub trait Transport {
    /// The reply to a call, or none if either was lost.
    fn call(&self, record: &[u8]) -> impl Future<Output = Option<Vec<u8>>>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// The operation failed with this code of [`status`].
    Status(u32),
    /// No reply came. The call may have run.
    Lost,
    /// Nothing was sent, because each slot is busy or has lost a reply. [`Client::connect`] makes new ones.
    NoSlot,
    /// RPC's `reject_stat`, and the word that follows it.
    Denied { reason: u32, detail: u32 },
    /// The call failed with this `accept_stat` of RPC.
    NotAccepted(u32),
    /// The reply violates the protocol.
    Malformed(&'static str),
}

impl std::fmt::Display for Error {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "an NFS call failed: {self:?}")
    }
}

impl std::error::Error for Error {}

pub type Result<T> = std::result::Result<T, Error>;

/// One client with one session. Calls may run concurrently, each on a slot of its own.
pub struct Client<T> {
    pub transport: T,
    /// The user and group of the calls.
    pub uid: Cell<u32>,
    /// How often a call that got no reply is repeated on its slot.
    pub repeats: Cell<u32>,
    /// The `sr_status_flags` of the last reply.
    pub status_flags: Cell<u32>,
    name: String,
    boot: u64,
    xid: Cell<u32>,
    id: Cell<u64>,
    session: Cell<[u8; 16]>,
    /// The free slots, each with its next sequence number.
    slots: RefCell<Vec<(u32, u32)>>,
}

impl<T: Transport> Client<T> {
    /// A client without a session. To the server, the same `name` with another `boot` is a host that has restarted.
    pub fn new(transport: T, name: &str, boot: u64) -> Self {
        let (uid, repeats, status_flags, xid, id, session, slots) = Default::default();
        Self { transport, uid, repeats, status_flags, name: name.into(), boot, xid, id, session, slots }
    }

    /// Replaces the session with a new one that has a back channel. Returns whether the server still had the client's
    /// state. If not, the caller reclaims what it held, and then calls [`Self::reclaim_complete`].
    pub async fn connect(&self) -> Result<bool> {
        match self.destroy_session().await {
            Ok(()) | Err(Error::Status(_)) => {}
            Err(error) => return Err(error),
        }
        let call = self.sessionless().op(op::EXCHANGE_ID, &[&self.boot, &self.name.as_str(), &[0u32; 3]]);
        let mut reply = self.exchange(&call).await?;
        let id = reply.op(op::EXCHANGE_ID)?.u64()?;
        let [sequence, flags] = reply.words()?;
        let fore = [0, RECORD_SIZE_MAX, RECORD_SIZE_MAX, 4096, 16, SLOTS_MAX, 0];
        let back = [0u32, 4096, 4096, 0, 2, 1, 0];
        let session_flags = CREATE_SESSION4_FLAG_CONN_BACK_CHAN;
        let auth_none = [1, xdr::AUTH_NONE];
        let call = self.sessionless().op(op::CREATE_SESSION, &[&id, &sequence, &session_flags, &fore, &back]);
        let mut reply = self.exchange(&call.with(&[&CALLBACK_PROGRAM, &auth_none])).await?;
        self.session.set(reply.op(op::CREATE_SESSION)?.bytes()?);
        self.id.set(id);
        let [.., slot_count] = reply.words::<8>()?;
        self.slots.replace((0..slot_count.min(SLOTS_MAX)).rev().map(|slot| (slot, 1)).collect());
        Ok(flags & EXCHGID4_FLAG_CONFIRMED_R != 0)
    }

    /// Makes the transport's present connection carry both channels.
    pub async fn bind(&self) -> Result<()> {
        let call = self.sessionless().op(op::BIND_CONN_TO_SESSION, &[&self.session.get(), &CDFC4_FORE_OR_BOTH, &false]);
        self.exchange(&call).await?.op(op::BIND_CONN_TO_SESSION).map(drop)
    }

    /// Ends the session and the client, whose files must be closed.
    pub async fn disconnect(&self) -> Result<()> {
        self.destroy_session().await?;
        let call = self.sessionless().op(op::DESTROY_CLIENTID, &[&self.id.get()]);
        self.exchange(&call).await?.op(op::DESTROY_CLIENTID)?.end(())
    }

    pub async fn reclaim_complete(&self) -> Result<()> {
        self.send(self.compound(true).op(op::RECLAIM_COMPLETE, &[&false])).await?.op(op::RECLAIM_COMPLETE)?.end(())
    }

    pub async fn renew(&self) -> Result<()> {
        self.send(self.compound(false)).await?.end(())
    }

    /// The client ID. It changes when the server has lost the client's state.
    pub fn id(&self) -> u64 {
        self.id.get()
    }

    /// Begins a compound for [`Self::send`]. `is_cached` asks the server to keep the reply for a repetition.
    pub fn compound(&self, is_cached: bool) -> Compound {
        self.sessionless().op(op::SEQUENCE, &[&[0u8; SLOT_ARGUMENTS_SIZE], &(SLOTS_MAX - 1), &is_cached])
    }

    /// Sends a compound on a free slot, and returns the results after that of SEQUENCE.
    pub async fn send(&self, mut compound: Compound) -> Result<Reply> {
        let session = self.session.get();
        let (slot, sequence) = self.slots.borrow_mut().pop().ok_or(Error::NoSlot)?;
        let arguments = Call(Vec::new()).with(&[&session, &sequence, &slot]).0;
        compound.call.0[compound.count_offset + 8..][..SLOT_ARGUMENTS_SIZE].copy_from_slice(&arguments);
        let (mut reply, was_repeated) = self.repeat(&compound).await?;
        let outcome = reply.op(op::SEQUENCE).map(drop);
        if was_repeated && outcome == Err(Error::Status(status::DELAY)) {
            // The first call may still be running on the slot (section 2.10.6.2).
            return Err(Error::Lost);
        }
        if self.session.get() == session {
            let has_run = matches!(outcome, Ok(()) | Err(Error::Status(status::RETRY_UNCACHED_REP)));
            self.slots.borrow_mut().push((slot, sequence.wrapping_add(has_run.into())));
        }
        outcome?;
        if reply.take(SLOT_ARGUMENTS_SIZE)? != arguments {
            return Err(Error::Malformed("the reply to another call of the session"));
        }
        self.status_flags.set(reply.words::<3>()?[2]);
        Ok(reply)
    }

    /// Sends a compound as it is.
    pub async fn exchange(&self, compound: &Compound) -> Result<Reply> {
        Ok(self.repeat(compound).await?.0)
    }

    async fn repeat(&self, compound: &Compound) -> Result<(Reply, bool)> {
        for attempt in 0..=self.repeats.get() {
            if let Some(record) = self.transport.call(&compound.call.0).await {
                return Ok((Reply::compound(record)?, attempt > 0));
            }
        }
        Err(Error::Lost)
    }

    fn sessionless(&self) -> Compound {
        self.xid.update(|xid| xid.wrapping_add(1));
        Compound::new(self.xid.get(), self.uid.get(), 1)
    }

    async fn destroy_session(&self) -> Result<()> {
        if self.session.get() == [0; 16] {
            return Ok(());
        }
        self.slots.take();
        let mut reply = self.exchange(&self.sessionless().op(op::DESTROY_SESSION, &[&self.session.get()])).await?;
        self.session.take();
        reply.op(op::DESTROY_SESSION)?.end(())
    }
}
