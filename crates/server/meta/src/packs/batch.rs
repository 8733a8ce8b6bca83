//! The steps of a batch. Each has the checks of the request that it stands for.

use super::check_written;
use crate::handlers::PackHandler;
use crate::layers::{self, files, lease};
use crate::namespace::tree::{self, EntryName, NewInode};
use crate::namespace::{self, flags};
use crate::nodes::mds_health;
use crate::nodes::sessions::Sessions;
use crate::state::{Meta, errno, posix};
use crate::storage::keys;
use crate::storage::record::Inode;
use crate::tx::Tx;
use crate::volume::leases;
use cairn_types::{ClientId, InodeId, Timestamp, VolumeId};
use cairn_wire::mds::small_files::{Step, StepDone, Written};
use cairn_wire::mds::{InodeKind, MdsError, MdsReply, MdsRequest, RenameMode, SetAttr};

pub(super) fn run(meta: &mut Meta, client: ClientId, now: Timestamp, step: Step) -> Result<StepDone, MdsError> {
    let reply = match step {
        Step::Create { parent, name, inode, kind, mode, uid, gid } => {
            let is_new = inode.0 > InodeId::ROOT.0 && !meta.tx.kv().contains(&keys::inode(inode));
            if !is_new || inode.0 >= meta.tx.globals.next_inode {
                return Err(MdsError::Invalid(format!("{inode} is not reserved")));
            }
            let lease = kind == InodeKind::File;
            let request = MdsRequest::Create { parent, name: name.clone(), kind, mode, uid, gid, rdev: 0, lease };
            mds_health::refuse_without_space(&meta.tx, &meta.sessions, &meta.unhealthy, &request)
                .map_or(Ok(()), Err)?;
            flags::refuse_if_protected(&meta.tx, &request)?;
            crate::directory_quotas::note_deferred_create(&mut meta.tx, client, parent);
            let new = NewInode { kind, mode, uid, gid, rdev: 0, text: Vec::new() };
            meta.namespace().create_as(client, EntryName { parent, name: &name }, Some(inode), new, lease, now)?
        }
        Step::SetAttr { inode, set, record: None } => meta.execute(client, now, MdsRequest::SetAttr { inode, set })?,
        Step::SetAttr { inode, set, record: Some(record) } => meta.packs().store(client, inode, record, set, now)?,
        Step::RemoveUnchanged { parent, name, inode, ctime_ns } => {
            if has_changed(&meta.tx, &meta.sessions, client, inode, Timestamp::from_nanos(ctime_ns)) {
                return Err(MdsError::Refused("another client has changed the file since it was removed".into()));
            }
            return run(meta, client, now, Step::Remove { parent, name, inode });
        }
        Step::Remove { parent, name, inode } => {
            let entry = tree::entry(&meta.tx, parent, &name)
                .filter(|entry| entry.inode == inode)
                .ok_or(posix(errno::ENOENT))?;
            let request = match entry.kind {
                InodeKind::Directory => MdsRequest::Rmdir { parent, name },
                _ => MdsRequest::Unlink { parent, name },
            };
            return meta.execute(client, now, request).map(|_| StepDone::Removed);
        }
        Step::Rename { parent, name, inode, size, new_name, replaced } => {
            let inode_at = |name| tree::entry(&meta.tx, parent, name).map(|entry| entry.inode);
            if inode_at(&name) != Some(inode) {
                return Err(posix(errno::ENOENT));
            }
            if meta.tx.inode(inode)?.size < size {
                return Err(MdsError::Refused("the content of the renamed file was not stored".into()));
            }
            let is_changed =
                |(file, ctime_ns)| has_changed(&meta.tx, &meta.sessions, client, file, Timestamp::from_nanos(ctime_ns));
            if inode_at(&new_name) != replaced.map(|(file, _)| file) || replaced.is_some_and(is_changed) {
                return Err(MdsError::Refused("another client has changed the new name since the rename".into()));
            }
            let request = MdsRequest::Rename { parent, name, new_parent: parent, new_name, mode: RenameMode::Replace };
            return meta.execute(client, now, request).map(|_| StepDone::Removed);
        }
    };
    match reply {
        MdsReply::CreatedIn { lease, .. } => Ok(StepDone::Created(lease)),
        MdsReply::Attr(attr) => Ok(StepDone::Changed(attr)),
        other => unreachable!("a step is answered by {other:?}"),
    }
}

/// Another session may keep the lease of a packed file, but takes the file out of its pack before it writes.
fn has_changed(tx: &Tx, sessions: &Sessions, client: ClientId, file: InodeId, ctime: Timestamp) -> bool {
    let volume = VolumeId::of_inode(file);
    let Ok(inode) = files::file_inode(tx, volume) else { return false };
    let writer = inode
        .lease
        .exclusive
        .or_else(|| layers::data_inode(tx, sessions, layers::head_data(tx, volume)).lease.exclusive);
    let is_written = writer.is_some() && super::pointer(tx, file).is_none();
    writer != Some(client) && (is_written || inode.ctime_ns() != ctime)
}

/// The inode of a file whose exclusive lease the caller holds.
pub(super) fn check_holder(tx: &Tx, client: ClientId, file: InodeId) -> Result<Inode, MdsError> {
    let volume = VolumeId::of_inode(file);
    leases::held_inode(tx, client, volume, files::file_inode(tx, volume)?.lease.epoch, true)
}

impl PackHandler<'_> {
    /// Makes a record the content of a file. Whatever the file has in its own volume is dropped.
    fn store(
        &mut self,
        client: ClientId,
        file: InodeId,
        record: Written,
        set: SetAttr,
        now: Timestamp,
    ) -> Result<MdsReply, MdsError> {
        let volume = VolumeId::of_inode(file);
        let size = u64::from(record.pointer.len);
        let mut inode = check_holder(self.tx, client, file)?;
        check_written(self.tx, client, &record)?;
        lease::refuse_if_layered(self.tx, volume)?;
        if set.size.is_some() || set.grow_to > Some(size) || inode.size > size {
            return Err(MdsError::Invalid(format!("the record does not cover {file}")));
        }
        if record.pointer.key != namespace::storage::key_of(self.tx, file) {
            return Err(MdsError::Invalid(format!("the record is not encrypted as {file} is")));
        }
        flags::refuse_if_protected(self.tx, &MdsRequest::SetAttr { inode: file, set: set.clone() })?;
        self.chunks().drop_chunks(volume, &mut inode, 0..u64::MAX)?;
        inode.size = size;
        self.tx.put_inode(file, &inode);
        self.set_pointer(file, Some(record.pointer));
        // A file that only moves into a pack keeps its change time.
        if set == SetAttr::default() {
            Ok(MdsReply::Attr(inode.attr(file)))
        } else {
            self.namespace().set_attr(client, file, &set, now)
        }
    }
}
