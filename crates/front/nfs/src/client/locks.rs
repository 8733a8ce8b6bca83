//! Byte-range locks, and the callback that wakes a waiter.

use super::xdr::{AUTH_NONE, CALL, MSG_ACCEPTED, REPLY, RPC_VERSION, SUCCESS};
use super::{CALLBACK_PROGRAM, Call, Client, Error, File, Handle, Reply, Result, Transport, op, status};

const CB_SEQUENCE: u32 = 11;
const CB_NOTIFY_LOCK: u32 = 13;

// From RFC 8881.
const NFS4_OK: u32 = 0;
const NFS_CB: u32 = 1;
const CB_COMPOUND: u32 = 1;
const READ_LT: u32 = 1;
const WRITE_LT: u32 = 2;
const READW_LT: u32 = 3;
const WRITEW_LT: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    pub is_exclusive: bool,
    pub offset: u64,
    /// `u64::MAX` reaches beyond any end of the file.
    pub length: u64,
}

impl Lock {
    /// What Linux sends for an exclusive `flock`.
    pub const WHOLE: Self = Self { is_exclusive: true, offset: 0, length: u64::MAX };

    fn kind(self) -> u32 {
        if self.is_exclusive { WRITE_LT } else { READ_LT }
    }
}

impl<T: Transport> Client<T> {
    /// Fails with `DENIED` on a conflict. If it `is_waiting`, a [`Notification`] then says when to try again.
    pub async fn lock(&self, file: &File, lock: Lock, is_waiting: bool) -> Result<()> {
        let blocking = if lock.is_exclusive { WRITEW_LT } else { READW_LT };
        let kind = if is_waiting { blocking } else { lock.kind() };
        self.take_lock(file, lock, kind, false).await
    }

    pub async fn reclaim_lock(&self, file: &File, lock: Lock) -> Result<()> {
        self.take_lock(file, lock, lock.kind(), true).await
    }

    /// A lock of another owner that conflicts with `lock`.
    pub async fn test_lock(&self, file: &File, lock: Lock) -> Result<Option<Lock>> {
        let call = self.at(&file.handle, false).op(op::LOCKT, &[&lock.kind(), &lock.offset, &lock.length]);
        let mut reply = self.send_at(call.with(&[&self.id(), &[4, file.how.owner]])).await?;
        match reply.op(op::LOCKT) {
            Err(Error::Status(status::DENIED)) => {
                let offset = reply.u64()?;
                let length = reply.u64()?;
                let kind = reply.u32()?;
                let _owner = (reply.u64()?, reply.opaque()?);
                reply.end(Some(Lock { is_exclusive: kind % 2 == 0, offset, length }))
            }
            outcome => outcome?.end(None),
        }
    }

    /// Sends nothing if no lock was ever granted through `file`.
    pub async fn unlock(&self, file: &File, lock: Lock) -> Result<()> {
        let Some(state) = file.lock_state.get() else { return Ok(()) };
        let call = self.at(&file.handle, true).op(op::LOCKU, &[&[lock.kind(), 0], &state, &lock.offset, &lock.length]);
        let mut reply = self.send_at(call).await?;
        file.lock_state.set(Some(reply.op(op::LOCKU)?.bytes()?));
        reply.end(())
    }

    async fn take_lock(&self, file: &File, lock: Lock, kind: u32, is_reclaim: bool) -> Result<()> {
        let call = self.at(&file.handle, true).op(op::LOCK, &[&kind, &is_reclaim, &lock.offset, &lock.length]);
        let call = match file.lock_state.get() {
            Some(state) => call.with(&[&false, &state, &0u32]),
            None => call.with(&[&true, &0u32, &file.state.get(), &0u32, &self.id(), &[4, file.how.owner]]),
        };
        let mut reply = self.send_at(call).await?;
        file.lock_state.set(Some(reply.op(op::LOCK)?.bytes()?));
        reply.end(())
    }
}

/// CB_NOTIFY_LOCK (RFC 8881, section 20.11).
#[derive(Debug, PartialEq, Eq)]
pub struct Notification {
    pub handle: Handle,
    pub client_id: u64,
    pub owner: u32,
}

impl Notification {
    /// Reads a call on the back channel. Also returns the record of its reply.
    pub fn read(record: Vec<u8>) -> Result<(Self, Vec<u8>)> {
        const OTHER: Error = Error::Malformed("a callback other than CB_NOTIFY_LOCK");
        let mut call = Reply::new(record);
        let [xid, CALL, RPC_VERSION, CALLBACK_PROGRAM, NFS_CB, CB_COMPOUND] = call.words()? else { return Err(OTHER) };
        let _credentials = (call.u32()?, call.opaque()?);
        let _verifier = (call.u32()?, call.opaque()?);
        let tag = call.opaque()?.to_vec();
        let [1, _, 2, CB_SEQUENCE] = call.words()? else { return Err(OTHER) };
        let session: [u8; 16] = call.bytes()?;
        let [sequence, 0, _, _, 0, CB_NOTIFY_LOCK] = call.words()? else { return Err(OTHER) };
        let handle = call.opaque()?.to_vec();
        let client_id = call.u64()?;
        let [4, owner] = call.words()? else { return Err(OTHER) };
        let header = [xid, REPLY, MSG_ACCEPTED, AUTH_NONE, 0, SUCCESS];
        let reply = Call(Vec::new()).with(&[&header, &NFS4_OK, &tag, &[2, CB_SEQUENCE, NFS4_OK], &session]);
        call.end((Self { handle, client_id, owner }, reply.with(&[&[sequence, 0, 0, 0, CB_NOTIFY_LOCK, NFS4_OK]]).0))
    }
}
