//! Rename, following POSIX rename(2) and Linux's `RENAME_NOREPLACE` and `RENAME_EXCHANGE`.

use crate::command::Answer;
use crate::handlers::NamespaceHandler;
use crate::namespace::times;
use crate::namespace::tree::{self, EntryName, check_name};
use crate::state::{errno, posix};
use crate::storage::keys;
use crate::storage::record::{Dentry, Inode};
use crate::tx::Tx;
use cairn_types::{InodeId, Timestamp};
use cairn_wire::mds::{InodeKind, MdsError, MdsReply, RenameMode};

/// The source or the destination of a rename.
struct Side<'a> {
    name: EntryName<'a>,
    directory: Inode,
}

impl NamespaceHandler<'_> {
    pub(crate) fn rename(
        &mut self,
        old: EntryName<'_>,
        new: EntryName<'_>,
        mode: RenameMode,
        now: Timestamp,
    ) -> Answer {
        check_name(old.name)?;
        check_name(new.name)?;
        let old_directory = tree::directory(self.tx, old.parent)?;
        let new_directory = tree::named_directory(self.tx, new.parent)?;
        let source = tree::entry_or_enoent(self.tx, old.parent, old.name)?;
        let target = tree::entry(self.tx, new.parent, new.name);
        if source.kind == InodeKind::Directory && is_within(self.tx, new.parent, source.inode)? {
            return Err(posix(errno::EINVAL));
        }
        match (mode, target) {
            (RenameMode::Exchange, None) => Err(posix(errno::ENOENT)),
            (RenameMode::NoReplace, Some(_)) => Err(posix(errno::EEXIST)),
            // Two names of one inode: POSIX says that nothing happens.
            (_, Some(target)) if target.inode == source.inode => Ok(MdsReply::Done),
            (RenameMode::Exchange, Some(target)) => {
                if target.kind == InodeKind::Directory && is_within(self.tx, old.parent, target.inode)? {
                    return Err(posix(errno::EINVAL));
                }
                self.exchange(old, source, new, target, now)
            }
            (_, target) => {
                if let Some(target) = target {
                    check_replace(self.tx, source, target)?;
                }
                let from = Side { name: old, directory: old_directory };
                let to = Side { name: new, directory: new_directory };
                self.replace(from, to, source, target, now)
            }
        }
    }

    fn replace(
        &mut self,
        from: Side<'_>,
        to: Side<'_>,
        source: Dentry,
        target: Option<Dentry>,
        now: Timestamp,
    ) -> Answer {
        let Side { name: old, directory: mut old_directory } = from;
        let Side { name: new, directory: mut new_directory } = to;
        let is_directory = source.kind == InodeKind::Directory;
        match target {
            Some(target) => {
                let entry = Dentry { slot: target.slot, ..source };
                self.tx.put_record(&keys::dentry(new.parent, new.name), &entry);
                new_directory.size -= 1;
                if target.kind == InodeKind::Directory {
                    new_directory.nlink -= 1;
                }
            }
            None => self.add_entry(new.parent, new.name, source.inode, source.kind)?,
        }
        self.remove_entry(old.parent, old.name);
        // Within one directory, both sides must update the same record.
        let same = old.parent == new.parent;
        let old_side = if same { &mut new_directory } else { &mut old_directory };
        old_side.size -= 1;
        if is_directory {
            old_side.nlink -= 1;
        }
        times::touch(self.tx, old_side, now);
        new_directory.size += 1;
        if is_directory {
            new_directory.nlink += 1;
        }
        if !same {
            times::touch(self.tx, &mut new_directory, now);
            self.tx.put_inode(old.parent, &old_directory);
        }
        self.tx.put_inode(new.parent, &new_directory);
        self.moved(source.inode, new.parent, now);
        if let Some(target) = target {
            self.lose_name(target.inode, now);
        }
        Ok(MdsReply::Done)
    }

    fn exchange(
        &mut self,
        old: EntryName<'_>,
        source: Dentry,
        new: EntryName<'_>,
        target: Dentry,
        now: Timestamp,
    ) -> Answer {
        // Keys and slots stay, only what the names lead to changes.
        let old_slot = source.slot;
        let new_slot = target.slot;
        self.tx.put_record(&keys::dentry(old.parent, old.name), &Dentry { slot: old_slot, ..target });
        self.tx.put_record(&keys::dentry(new.parent, new.name), &Dentry { slot: new_slot, ..source });
        let mut subdirectories = [0i32; 2];
        for (kind, delta) in [(source.kind, 1), (target.kind, -1)] {
            if kind == InodeKind::Directory && old.parent != new.parent {
                subdirectories[0] -= delta;
                subdirectories[1] += delta;
            }
        }
        let sides = [(old.parent, subdirectories[0]), (new.parent, subdirectories[1])];
        for (directory, delta) in sides.into_iter().take(if old.parent == new.parent { 1 } else { 2 }) {
            let mut record = tree::directory(self.tx, directory)?;
            record.nlink = record.nlink.checked_add_signed(delta).expect("a directory counts its subdirectories");
            times::touch(self.tx, &mut record, now);
            self.tx.put_inode(directory, &record);
        }
        self.moved(source.inode, new.parent, now);
        self.moved(target.inode, old.parent, now);
        Ok(MdsReply::Done)
    }

    /// Updates the change time of a renamed inode, and the parent of a directory.
    fn moved(&mut self, inode: InodeId, parent: InodeId, now: Timestamp) {
        let mut record = self.tx.inode(inode).expect("an entry names an inode");
        times::note_change(self.tx, &mut record, now);
        if record.kind == InodeKind::Directory {
            record.parent = parent;
        }
        self.tx.put_inode(inode, &record);
    }
}

/// True when `inode` is `ancestor` or lies below it.
fn is_within(tx: &Tx, mut inode: InodeId, ancestor: InodeId) -> Result<bool, MdsError> {
    loop {
        if inode == ancestor {
            return Ok(true);
        }
        if inode == InodeId::ROOT {
            return Ok(false);
        }
        inode = tree::directory(tx, inode)?.parent;
    }
}

fn check_replace(tx: &Tx, source: Dentry, target: Dentry) -> Result<(), MdsError> {
    match (source.kind == InodeKind::Directory, target.kind == InodeKind::Directory) {
        (true, false) => Err(posix(errno::ENOTDIR)),
        (false, true) => Err(posix(errno::EISDIR)),
        (true, true) if tree::directory(tx, target.inode)?.size > 0 => Err(posix(errno::ENOTEMPTY)),
        _ => Ok(()),
    }
}
