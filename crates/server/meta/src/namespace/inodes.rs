//! Inode attributes, extended attributes, open handles and inode deletion.
//!
//! An unlinked inode exists as long as a session has it open, through [`MdsRequest::OpenHandle`] or a lease on its
//! contents. After the last reference is dropped, its chunks and attributes are freed in the background.
//!
//! [`MdsRequest::OpenHandle`]: cairn_wire::mds::MdsRequest::OpenHandle

use crate::command::{Answer, Recipient};
use crate::directory_snapshots;
use crate::handlers::NamespaceHandler;
use crate::layers::files;
use crate::namespace::times;
use crate::namespace::tree::EntryName;
use crate::packs;
use crate::state::{errno, posix};
use crate::storage::keys;
use crate::storage::record::Inode;
use crate::tx::Tx;
use crate::volume::leases;
use cairn_stdx::planted;
use cairn_types::{ClientId, InodeId, Timestamp, VolumeId};
pub use cairn_wire::mds::SIZE_MAX;
use cairn_wire::mds::small_files::is_pack;
use cairn_wire::mds::{InodeKind, LeaseMode, MdsError, MdsReply, NAME_MAX, Presets, Push, SetAttr, XATTR_VALUE_MAX};

/// Most bytes of extended attributes of one inode, names and values.
const XATTR_BYTES_MAX: u32 = 1 << 20;
/// Most bytes of names of extended attributes (as Linux).
const XATTR_LIST_MAX: usize = 65536;

impl NamespaceHandler<'_> {
    pub(crate) fn set_attr(&mut self, client: ClientId, inode: InodeId, set: &SetAttr, now: Timestamp) -> Answer {
        let mut record = self.tx.inode(inode)?;
        if record.kind == InodeKind::Volume {
            return Err(posix(errno::EPERM));
        }
        if directory_snapshots::original_of(self.tx, inode).is_some() {
            return directory_snapshots::set_attr_of_saved(self.tx, inode, set);
        }
        let wanted = set.size.or(set.grow_to);
        if wanted.is_some() && record.kind != InodeKind::File {
            return Err(leases::content_errno(&record));
        }
        if wanted.is_some_and(|size| size > SIZE_MAX) {
            return Err(posix(errno::EFBIG));
        }
        let volume = VolumeId::of_inode(inode);
        let changes_size = set.size.is_some_and(|size| size != record.size) || set.grow_to > Some(record.size);
        if changes_size && set.size != Some(0) {
            packs::refuse_if_packed(self.tx, inode)?;
        }
        if let Some(size) = set.size {
            if size < record.size && !files::shrinks_in_layers(self.tx, &self.sessions, client, inode, &record)? {
                // Chunks must not vanish under a holder that still writes to them.
                leases::refuse_if_held(self.tx, &self.sessions, Some(client), volume, &record.lease)?;
                self.drop_past(volume, &mut record, size)?;
            }
            if size == 0 {
                self.packs().set_pointer(inode, None);
            }
            self.resize(client, volume, &mut record, size);
            crate::directory_quotas::clamp_allocated(self.tx, inode, &mut record);
            record.set_mtime(now);
        }
        if let Some(size) = set.grow_to.filter(|size| *size > record.size) {
            self.resize(client, volume, &mut record, size);
        }
        record.lease.remains &= !(set.remains_zeroed && files::holds_head(self.tx, &self.sessions, client, volume));
        record.mode = set.mode.map_or(record.mode, |mode| mode & 0o7777);
        record.uid = set.uid.unwrap_or(record.uid);
        record.gid = set.gid.unwrap_or(record.gid);
        record.allocated = set.allocated.unwrap_or(record.allocated);
        if set.allocated.is_some() {
            self.tx.quotas.note_writer(client, volume);
        }
        if let Some(atime_ns) = set.atime_ns {
            record.set_atime(Timestamp::from_nanos(atime_ns));
        }
        if let Some(mtime_ns) = set.mtime_ns {
            record.set_mtime(Timestamp::from_nanos(mtime_ns));
        }
        if !times::is_recount(self.tx, set) {
            times::note_change(self.tx, &mut record, now);
        }
        self.tx.put_inode(inode, &record);
        Ok(MdsReply::Attr(record.attr(inode)))
    }

    /// Sets a size and tells the other holders. The caller writes the inode.
    pub(crate) fn resize(&mut self, client: ClientId, volume: VolumeId, record: &mut Inode, size: u64) {
        if record.size == size {
            return;
        }
        record.size = size;
        for holder in record.lease.holders().filter(|holder| *holder != client).collect::<Vec<_>>() {
            // Whoever holds the inode of a file with layers holds only one of them.
            if !files::is_layered_file(self.tx, InodeId(volume.0), record) {
                self.tx.push(Recipient::Session(holder), Push::Resized { volume, size });
            }
        }
    }

    /// Drops the whole chunks past `size`.
    pub(crate) fn drop_past(&mut self, volume: VolumeId, record: &mut Inode, size: u64) -> Result<(), MdsError> {
        let first = size.div_ceil(record.policy.chunk_size()) + u64::from(planted!("cut_keeps_a_chunk"));
        self.chunks().drop_chunks(volume, record, first..u64::MAX)
    }

    /// Creates an inode with its presets, or refuses before anything has changed.
    pub(crate) fn create_with(
        &mut self,
        client: ClientId,
        entry: EntryName<'_>,
        new: super::tree::NewInode,
        presets: Presets,
        lease: bool,
        now: Timestamp,
    ) -> Answer {
        let EntryName { parent, name } = entry;
        check_first_xattrs(&presets.xattrs)?;
        let mut reply = self.create(client, parent, name, new, lease, now)?;
        if let MdsReply::CreatedIn { attr, .. } = &mut reply {
            for (name, value) in presets.xattrs {
                self.set_xattr(attr.inode, &name, value, None, now)?;
            }
            let (atime_ns, mtime_ns) = presets.times_ns.unzip();
            self.set_attr(client, attr.inode, &SetAttr { atime_ns, mtime_ns, ..SetAttr::default() }, now)?;
            *attr = self.tx.inode(attr.inode)?.attr(attr.inode);
        }
        Ok(reply)
    }

    pub(crate) fn set_xattr(
        &mut self,
        inode: InodeId,
        name: &[u8],
        value: Vec<u8>,
        exists: Option<bool>,
        now: Timestamp,
    ) -> Answer {
        xattr_name(name)?;
        if value.len() > XATTR_VALUE_MAX {
            return Err(posix(errno::ERANGE));
        }
        let mut record = self.tx.inode(inode)?;
        let key = keys::xattr(inode, name);
        let old = self.tx.kv().map_value(&key, <[u8]>::len);
        match (exists, old) {
            (Some(true), None) => return Err(posix(errno::ENODATA)),
            (Some(false), Some(_)) => return Err(posix(errno::EEXIST)),
            _ => {}
        }
        let freed = old.map_or(0, |old| name.len() + old);
        let bytes = record.xattr_bytes - freed as u32 + (name.len() + value.len()) as u32;
        if bytes > XATTR_BYTES_MAX || xattr_list(self.tx, inode).len() + name.len() + 1 > XATTR_LIST_MAX {
            return Err(posix(errno::ENOSPC));
        }
        record.xattr_bytes = bytes;
        times::note_change(self.tx, &mut record, now);
        self.tx.put(&key, value);
        self.tx.put_inode(inode, &record);
        Ok(MdsReply::Done)
    }

    pub(crate) fn remove_xattr(&mut self, inode: InodeId, name: &[u8], now: Timestamp) -> Answer {
        let mut record = self.tx.inode(inode)?;
        let key = keys::xattr(inode, name);
        let Some(old) = self.tx.kv().map_value(&key, <[u8]>::len) else {
            return Err(posix(errno::ENODATA));
        };
        record.xattr_bytes -= (name.len() + old) as u32;
        times::note_change(self.tx, &mut record, now);
        self.tx.delete(&key);
        self.tx.put_inode(inode, &record);
        Ok(MdsReply::Done)
    }

    pub(crate) fn open_handle(&mut self, client: ClientId, inode: InodeId) -> Answer {
        let mut record = self.tx.inode(inode)?;
        if is_garbage(self.tx, inode, &record) {
            return Err(posix(errno::ENOENT));
        }
        let key = keys::two(keys::HANDLE, inode.0, client.0);
        let count: u32 = self.tx.record(&key).unwrap_or(0);
        if count == u32::MAX || record.handles == u32::MAX {
            return Err(MdsError::Refused("too many handles".into()));
        }
        record.handles += 1;
        self.tx.put_inode(inode, &record);
        self.tx.put_record(&key, &(count + 1));
        // The value is the mark of an unnamed file, which a further handle leaves as it is.
        let of_session = keys::two(keys::HANDLE_OF, client.0, inode.0);
        self.tx.put(&of_session, self.tx.kv().get(&of_session).unwrap_or_default());
        Ok(MdsReply::Done)
    }

    pub(crate) fn close_handle(&mut self, client: ClientId, inode: InodeId) -> Answer {
        let key = keys::two(keys::HANDLE, inode.0, client.0);
        let count: u32 = self.tx.record(&key).ok_or_else(|| MdsError::NotFound(format!("a handle of {inode}")))?;
        if count == 1 {
            self.drop_handles(client, inode);
        } else {
            self.tx.put_record(&key, &(count - 1));
            let mut record = self.tx.inode(inode)?;
            record.handles -= 1;
            self.tx.put_inode(inode, &record);
        }
        Ok(MdsReply::Done)
    }

    /// Takes back all handles of a session on an inode.
    pub(crate) fn drop_handles(&mut self, client: ClientId, inode: InodeId) {
        let key = keys::two(keys::HANDLE, inode.0, client.0);
        let count: u32 = self.tx.record(&key).expect("both sides of a handle are kept");
        self.tx.delete(&key);
        self.tx.delete(&keys::two(keys::HANDLE_OF, client.0, inode.0));
        let mut record = self.tx.inode(inode).expect("an inode with handles exists");
        record.handles -= count;
        self.tx.put_inode(inode, &record);
        self.free_if_orphan(inode, record);
    }

    /// Frees an unlinked inode unless it is open. Lease holders are asked to release it.
    pub(crate) fn free_if_orphan(&mut self, inode: InodeId, mut record: Inode) {
        if record.is_hidden() {
            self.layers().free_file_of_head(VolumeId::of_inode(inode));
        }
        if record.nlink > 0 && is_pack(VolumeId::of_inode(inode)) {
            return self.packs().reconsider(VolumeId::of_inode(inode));
        }
        if record.nlink > 0 || record.handles > 0 || directory_snapshots::has_borrowers(self.tx, inode) {
            return;
        }
        leases::drop_expired_holders(&self.sessions, &mut record.lease);
        if !record.lease.is_free() {
            let volume = VolumeId::of_inode(inode);
            for holder in record.lease.holders() {
                self.tx.push(Recipient::Session(holder), Push::LeaseRecall { volume, wanted: LeaseMode::Exclusive });
            }
            return;
        }
        if record.kind != InodeKind::Volume && self.layers().free_layers(inode, &record) {
            return;
        }
        match record.kind {
            InodeKind::Volume => self.tx.globals.volumes -= u64::from(!record.is_hidden()),
            _ => self.tx.globals.inodes -= 1,
        }
        self.packs().set_pointer(inode, None);
        if record.chunks == 0 && record.xattr_bytes == 0 {
            self.tx.delete(&keys::inode(inode));
        } else {
            self.tx.put_inode(inode, &record);
            self.tx.put(&keys::one(keys::GARBAGE, inode.0), Vec::new());
        }
    }

    /// Frees at most `limit` chunks and attributes of a deleted inode, and finally the inode. Returns how many.
    pub(crate) fn collect(&mut self, inode: InodeId, limit: usize) -> usize {
        let mut record: Inode = self.tx.record(&keys::inode(inode)).expect("an inode is there until it is freed");
        let volume = VolumeId::of_inode(inode);
        let mut done = self.chunks().free_chunks(volume, 0, u64::MAX, limit);
        record.chunks -= done as u64;
        let prefix = keys::one(keys::XATTR, inode.0);
        let xattrs = self.tx.kv().scan_prefix(&prefix, limit - done);
        for (key, _) in &xattrs {
            self.tx.delete(key);
        }
        done += xattrs.len();
        if done < limit {
            assert_eq!(record.chunks, 0, "{inode} counts chunks that its map does not have");
            self.tx.delete(&keys::inode(inode));
            self.tx.delete(&keys::one(keys::GARBAGE, inode.0));
            self.tx.delete(&keys::one(keys::RETARGET, inode.0));
            self.tx.delete(&keys::one(keys::DROP, inode.0));
            crate::damage::witness::note_compared(self.tx, &self.fleet, &self.upkeep, cairn_types::VolumeId(inode.0));
        } else {
            self.tx.put_inode(inode, &record);
        }
        done.max(1)
    }
}

fn xattr_name(name: &[u8]) -> Result<(), MdsError> {
    match name.len() {
        0 => Err(posix(errno::EINVAL)),
        length if length > NAME_MAX => Err(posix(errno::ERANGE)),
        _ if name.contains(&0) => Err(posix(errno::EINVAL)),
        _ => Ok(()),
    }
}

/// Refuses what [`NamespaceHandler::set_xattr`] would refuse on a new inode.
fn check_first_xattrs(xattrs: &[(Vec<u8>, Vec<u8>)]) -> Result<(), MdsError> {
    let mut bytes = 0;
    let mut list_bytes = 0;
    for (name, value) in xattrs {
        xattr_name(name)?;
        if value.len() > XATTR_VALUE_MAX {
            return Err(posix(errno::ERANGE));
        }
        bytes += name.len() + value.len();
        list_bytes += name.len() + 1;
    }
    if bytes > XATTR_BYTES_MAX as usize || list_bytes > XATTR_LIST_MAX { Err(posix(errno::ENOSPC)) } else { Ok(()) }
}

pub(crate) fn get_xattr(tx: &Tx, inode: InodeId, name: &[u8]) -> Answer {
    // The kernel asks for `security.capability` before every write: most inodes have none at all.
    if tx.inode(inode)?.xattr_bytes == 0 {
        return Err(posix(errno::ENODATA));
    }
    tx.kv().get(&keys::xattr(inode, name)).map(MdsReply::Bytes).ok_or(posix(errno::ENODATA))
}

fn xattr_list(tx: &Tx, inode: InodeId) -> Vec<u8> {
    let prefix = keys::one(keys::XATTR, inode.0);
    let mut list = Vec::new();
    for (key, _) in tx.kv().scan_prefix(&prefix, usize::MAX) {
        list.extend_from_slice(&key[9..]);
        list.push(0);
    }
    list
}

pub(crate) fn list_xattr(tx: &Tx, inode: InodeId) -> Answer {
    let record = tx.inode(inode)?;
    Ok(MdsReply::Bytes(if record.xattr_bytes == 0 { Vec::new() } else { xattr_list(tx, inode) }))
}

/// True for a deleted inode whose content is being freed. It cannot be opened.
pub(crate) fn is_garbage(tx: &Tx, inode: InodeId, record: &Inode) -> bool {
    let unused = record.nlink == 0 && record.handles == 0;
    unused && tx.kv().contains(&keys::one(keys::GARBAGE, inode.0))
}
