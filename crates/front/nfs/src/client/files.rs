//! Names, attributes, opens and data.

use super::{Client, Compound, Error, Reply, Result, Transport, op};
use std::cell::Cell;

pub type Handle = Vec<u8>;
pub type StateId = [u8; 16];
pub type Verifier = [u8; 8];

/// The attributes that Linux asks for to fill an inode, after the length of the bitmap.
const INODE_BITMAP: [u32; 3] = [2, 0x0010_011a, 0x00b0_a23a];
/// Those with which it checks its cache: `change`, `size`, `time_metadata` and `time_modify`.
const CACHE_BITMAP: [u32; 3] = [2, 0x18, 0x0030_0000];
const OPEN4_SHARE_ACCESS_WANT_NO_DELEG: u32 = 0x400;

// From RFC 8881.
const OPEN4_SHARE_ACCESS_READ: u32 = 1;
const OPEN4_SHARE_ACCESS_WRITE: u32 = 2;
const OPEN4_SHARE_ACCESS_BOTH: u32 = 3;
const CLAIM_NULL: u32 = 0;
const CLAIM_PREVIOUS: u32 = 1;
const OPEN_DELEGATE_NONE: u32 = 0;
const OPEN_DELEGATE_NONE_EXT: u32 = 3;
const WND4_CONTENTION: u32 = 1;
const WND4_RESOURCE: u32 = 2;
const UNSTABLE4: u32 = 0;
const FILE_SYNC4: u32 = 2;
const ACCESS4_READ: u32 = 0x01;
const ACCESS4_MODIFY: u32 = 0x04;
const ACCESS4_EXTEND: u32 = 0x08;
const ACCESS4_EXECUTE: u32 = 0x20;
const FATTR4_MODE: u32 = 33;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attributes {
    pub kind: u32,
    pub change: u64,
    pub size: u64,
    pub file_id: u64,
    pub mode: u32,
    pub owner: String,
    pub group: String,
}

impl Attributes {
    fn read(reply: &mut Reply) -> Result<Self> {
        if !reply.op(op::GETATTR)?.list()?.starts_with(&INODE_BITMAP[1..]) {
            return Err(Error::Malformed("an attribute is missing"));
        }
        let mut values = Reply::new(reply.opaque()?.to_vec());
        let kind = values.u32()?;
        let change = values.u64()?;
        let size = values.u64()?;
        let _fsid = values.take(16)?;
        let file_id = values.u64()?;
        let [mode, _links] = values.words()?;
        let mut text = || values.opaque().map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        let owner = text()?;
        let group = text()?;
        // The device, the space used, three times and `mounted_on_fileid`.
        values.take(8 + 8 + 3 * 12 + 8)?;
        reply.end(values.end(Self { kind, change, size, file_id, mode, owner, group })?)
    }
}

/// How a file is opened. In `access` and `deny`, 1 is reading and 2 is writing.
#[derive(Clone, Copy, Debug)]
pub struct Open {
    pub access: u32,
    pub deny: u32,
    /// The mode with which a missing file is created.
    pub create: Option<u32>,
    /// Whether a creation fails if the file exists.
    pub is_guarded: bool,
    /// The owner of the open, and of the locks taken through it.
    pub owner: u32,
}

impl Open {
    pub const READ: Self = Self { access: OPEN4_SHARE_ACCESS_READ, deny: 0, create: None, is_guarded: false, owner: 0 };
    pub const WRITE: Self = Self { access: OPEN4_SHARE_ACCESS_BOTH, ..Self::READ };
    pub const CREATE: Self = Self { create: Some(0o644), ..Self::WRITE };
}

#[derive(Clone, Debug)]
pub struct File {
    pub handle: Handle,
    pub how: Open,
    pub state: Cell<StateId>,
    pub lock_state: Cell<Option<StateId>>,
}

impl File {
    /// The state ID for reads and writes. Its sequence number 0 stands for the latest.
    fn io_state(&self) -> StateId {
        let mut state = self.lock_state.get().unwrap_or(self.state.get());
        state[..4].fill(0);
        state
    }
}

impl<T: Transport> Client<T> {
    /// Looks up a path from the server's root.
    pub async fn resolve(&self, path: &str) -> Result<Handle> {
        let mut reply = self.send(self.compound(false).op(op::PUTROOTFH, &[]).op(op::GETFH, &[])).await?;
        let mut handle = reply.op(op::PUTROOTFH)?.op(op::GETFH)?.opaque()?.to_vec();
        for name in path.split('/').filter(|name| !name.is_empty()) {
            handle = self.lookup(&handle, name).await?;
        }
        Ok(handle)
    }

    pub async fn lookup(&self, dir: &Handle, name: &str) -> Result<Handle> {
        let call = self.at(dir, false).op(op::LOOKUP, &[&name]).op(op::GETFH, &[]).op(op::GETATTR, &[&INODE_BITMAP]);
        let mut reply = self.send_at(call).await?;
        let handle = reply.op(op::LOOKUP)?.op(op::GETFH)?.opaque()?.to_vec();
        Attributes::read(&mut reply).map(|_| handle)
    }

    pub async fn getattr(&self, object: &Handle) -> Result<Attributes> {
        Attributes::read(&mut self.send_at(self.at(object, false).op(op::GETATTR, &[&INODE_BITMAP])).await?)
    }

    /// Those of the `asked` rights that the user has.
    pub async fn access(&self, object: &Handle, asked: u32) -> Result<u32> {
        let call = self.at(object, false).op(op::ACCESS, &[&asked]).op(op::GETATTR, &[&CACHE_BITMAP]);
        let mut reply = self.send_at(call).await?;
        let [_supported, granted] = reply.op(op::ACCESS)?.words()?;
        skip_attributes(&mut reply)?;
        reply.end(granted)
    }

    pub async fn remove(&self, dir: &Handle, name: &str) -> Result<()> {
        let mut reply = self.send_at(self.at(dir, true).op(op::REMOVE, &[&name])).await?;
        let _change_info = reply.op(op::REMOVE)?.take(20)?;
        reply.end(())
    }

    pub async fn open(&self, dir: &Handle, name: &str, how: Open) -> Result<File> {
        self.finish_open(self.begin_open(dir, how).with(&[&CLAIM_NULL, &name]), how).await
    }

    /// Opens the file again after the server has restarted. Its locks are reclaimed separately.
    pub async fn reclaim_open(&self, file: &File) -> Result<()> {
        let how = Open { create: None, ..file.how };
        let claim_previous = [CLAIM_PREVIOUS, OPEN_DELEGATE_NONE];
        let opened = self.finish_open(self.begin_open(&file.handle, how).with(&[&claim_previous]), how).await?;
        file.state.set(opened.state.get());
        file.lock_state.set(None);
        Ok(())
    }

    pub async fn close(&self, file: &File) -> Result<()> {
        let mut call = self.at(&file.handle, true);
        let was_writable = file.how.access & OPEN4_SHARE_ACCESS_WRITE != 0;
        if was_writable {
            call = call.op(op::GETATTR, &[&CACHE_BITMAP]);
        }
        let mut reply = self.send_at(call.op(op::CLOSE, &[&0u32, &file.state.get()])).await?;
        if was_writable {
            skip_attributes(&mut reply)?;
        }
        reply.op(op::CLOSE)?.take(16)?;
        reply.end(())
    }

    /// The data, and whether it reaches the end of the file.
    pub async fn read(&self, file: &File, offset: u64, size: u32) -> Result<(Vec<u8>, bool)> {
        let call = self.at(&file.handle, false).op(op::READ, &[&file.io_state(), &offset, &size]);
        let mut reply = self.send_at(call).await?;
        let is_end = reply.op(op::READ)?.u32()? != 0;
        let data = reply.opaque()?.to_vec();
        reply.end((data, is_end))
    }

    /// Writes all of `data`. Unless `is_stable`, it is durable once [`Self::commit`] returns the same verifier.
    pub async fn write(&self, file: &File, offset: u64, data: &[u8], is_stable: bool) -> Result<Verifier> {
        let stability = if is_stable { FILE_SYNC4 } else { UNSTABLE4 };
        let call = self.at(&file.handle, true).op(op::WRITE, &[&file.io_state(), &offset, &stability, &data]);
        let mut reply = self.send_at(call.op(op::GETATTR, &[&CACHE_BITMAP])).await?;
        let [size, committed] = reply.op(op::WRITE)?.words()?;
        let verifier = reply.bytes()?;
        if size as usize != data.len() || committed < stability {
            return Err(Error::Malformed("a write is short, or less stable than was asked"));
        }
        match skip_attributes(&mut reply) {
            // The write has happened, even if its attributes could not be read.
            Ok(()) | Err(Error::Status(_)) => reply.end(verifier),
            Err(error) => Err(error),
        }
    }

    pub async fn commit(&self, file: &File) -> Result<Verifier> {
        let mut reply = self.send_at(self.at(&file.handle, true).op(op::COMMIT, &[&0u64, &0u32])).await?;
        let verifier = reply.op(op::COMMIT)?.bytes()?;
        reply.end(verifier)
    }

    /// Begins a compound for [`Self::send_at`], with `object` as its current file handle.
    pub fn at(&self, object: &Handle, is_cached: bool) -> Compound {
        self.compound(is_cached).op(op::PUTFH, &[object])
    }

    /// Returns the results after that of PUTFH.
    pub async fn send_at(&self, compound: Compound) -> Result<Reply> {
        let mut reply = self.send(compound).await?;
        reply.op(op::PUTFH)?;
        Ok(reply)
    }

    /// OPEN, up to its claim.
    fn begin_open(&self, object: &Handle, how: Open) -> Compound {
        let shares = [how.access | OPEN4_SHARE_ACCESS_WANT_NO_DELEG, how.deny];
        let call = self.at(object, true).op(op::OPEN, &[&0u32, &shares, &self.id(), &[4, how.owner]]);
        match how.create {
            Some(mode) => call.with(&[&true, &how.is_guarded, &[2, 0, 1 << (FATTR4_MODE - 32), 4, mode]]),
            None => call.with(&[&false]),
        }
    }

    async fn finish_open(&self, call: Compound, how: Open) -> Result<File> {
        let rights = ACCESS4_READ | ACCESS4_MODIFY | ACCESS4_EXTEND | ACCESS4_EXECUTE;
        let call = call.op(op::GETFH, &[]).op(op::ACCESS, &[&rights]).op(op::GETATTR, &[&INODE_BITMAP]);
        let mut reply = self.send_at(call).await?;
        let state = Cell::new(reply.op(op::OPEN)?.bytes()?);
        let _change_info_and_flags = reply.words::<6>()?;
        let _attributes_set = reply.list()?;
        match reply.u32()? {
            OPEN_DELEGATE_NONE => {}
            // Two of its reasons are followed by a flag.
            OPEN_DELEGATE_NONE_EXT => {
                if matches!(reply.u32()?, WND4_CONTENTION | WND4_RESOURCE) {
                    reply.u32()?;
                }
            }
            _ => return Err(Error::Malformed("an unwanted delegation")),
        }
        let handle = reply.op(op::GETFH)?.opaque()?.to_vec();
        reply.op(op::ACCESS)?.take(8)?;
        Attributes::read(&mut reply).map(|_| File { handle, how, state, lock_state: Cell::new(None) })
    }
}

fn skip_attributes(reply: &mut Reply) -> Result<()> {
    reply.op(op::GETATTR)?.list()?;
    reply.opaque().map(drop)
}
