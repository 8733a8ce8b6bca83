//! The calls by which a restore changes the tree of the cluster. Each takes its directory by inode, so no name and no
//! symbolic link can redirect it.

use crate::archive::files::{FLAGS, flags_of};
use crate::format::{Node, StorageAttributes};
use crate::{Error, Result};
use cairn_admin::attributes::{self, AttributeChange};
use cairn_admin::{Local, keys};
use cairn_types::InodeId;
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::{Attr, InodeKind, MdsError, MdsRequest, RenameMode, SetAttr, ask};

/// A directory, and a name in it.
#[derive(Clone, Copy)]
pub(super) struct EntryName<'a> {
    pub parent: InodeId,
    pub name: &'a [u8],
}

/// Until it has its own attributes, only root can use what a restore has made.
pub(super) const PRIVATE_MODE: u32 = 0o700;
const PAGE_SIZE: u32 = 256;

#[derive(Clone, Copy)]
pub(super) struct Namespace<'a>(pub &'a Local);

fn failed(name: &[u8], error: MdsError) -> Error {
    match error {
        MdsError::Posix(_) => Error::refused(format!("restore {:?}: {error}", String::from_utf8_lossy(name))),
        other => other.into(),
    }
}

fn creation(entry_name: EntryName<'_>, kind: InodeKind, rdev: u32) -> ask::CreateWith {
    let EntryName { parent, name } = entry_name;
    ask::CreateWith {
        parent,
        name: name.to_vec(),
        kind,
        mode: PRIVATE_MODE,
        uid: 0,
        gid: 0,
        rdev,
        lease: false,
        presets: Box::default(),
    }
}

/// The owner, the mode and the times of an inode.
pub(super) fn attributes_of(node: &Node) -> SetAttr {
    let mode = Some(node.mode);
    let uid = Some(node.uid);
    let gid = Some(node.gid);
    SetAttr { mode, uid, gid, atime_ns: Some(node.atime_ns), mtime_ns: Some(node.mtime_ns), ..SetAttr::default() }
}

impl Namespace<'_> {
    async fn call(self, request: MdsRequest) -> Result<(), MdsError> {
        self.0.client.call(request).await.map(drop)
    }

    pub async fn lookup(self, entry_name: EntryName<'_>) -> Result<Option<Attr>> {
        let EntryName { parent, name } = entry_name;
        match self.0.client.ask(ask::Lookup { parent, name: name.to_vec() }).await {
            Err(MdsError::Posix(libc::ENOENT)) => Ok(None),
            found => found.map(Some).map_err(|error| failed(name, error)),
        }
    }

    /// Creates a directory, or finds that of an earlier attempt.
    pub async fn directory(self, entry_name: EntryName<'_>) -> Result<Attr> {
        match self.0.client.ask(creation(entry_name, InodeKind::Directory, 0)).await {
            Ok(created) => Ok(created.attr),
            // Its parent may be immutable by now.
            Err(error @ MdsError::Posix(libc::EEXIST | libc::EPERM)) => {
                let found = self.lookup(entry_name).await?.filter(|attr| attr.kind == InodeKind::Directory);
                found.ok_or_else(|| failed(entry_name.name, error))
            }
            Err(error) => Err(failed(entry_name.name, error)),
        }
    }

    /// The directories above one, from the outermost, without the root of the cluster.
    pub async fn parents(self, mut inode: InodeId) -> Result<Vec<Attr>> {
        let mut all = Vec::new();
        while inode != InodeId::ROOT {
            let parent = self.0.client.ask(ask::Parent { inode }).await?;
            inode = parent.inode;
            all.extend((inode != InodeId::ROOT).then_some(parent));
        }
        all.reverse();
        Ok(all)
    }

    /// As [`Namespace::directory`], for an empty one with a name that whoever may write to its parent can guess.
    pub async fn private_directory(self, parent: InodeId, name: &str) -> Result<InodeId> {
        let made = self.directory(EntryName { parent, name: name.as_bytes() }).await?;
        if made.uid != 0 || made.mode & 0o777 != PRIVATE_MODE || made.size > 0 {
            return Err(Error::refused(format!("somebody else has made the temporary directory {name}")));
        }
        Ok(made.inode)
    }

    /// Removes an empty directory, if it exists.
    pub async fn rmdir(self, entry_name: EntryName<'_>) -> Result<()> {
        let EntryName { parent, name } = entry_name;
        match self.call(MdsRequest::Rmdir { parent, name: name.to_vec() }).await {
            Ok(()) | Err(MdsError::Posix(libc::ENOENT)) => Ok(()),
            Err(error) => Err(failed(name, error)),
        }
    }

    pub async fn xattr(self, inode: InodeId, name: &[u8]) -> Result<Option<Vec<u8>>> {
        match self.0.client.ask(ask::GetXattr { inode, name: name.to_vec() }).await {
            Ok(value) => Ok(Some(value)),
            Err(MdsError::Posix(libc::ENODATA)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// True if it is append-only or immutable.
    pub async fn has_flags(self, inode: InodeId) -> Result<bool> {
        Ok(self.xattr(inode, FLAGS).await?.is_some_and(|flags| flags.iter().any(|byte| *byte != 0)))
    }

    pub async fn key(self, inode: InodeId) -> Result<Option<KeyId>> {
        let pairs = self.0.client.ask(ask::AttributesGet { inode }).await?;
        Ok(pairs.iter().find(|(name, _)| name == "encryption").and_then(|(_, id)| KeyId::parse(id)))
    }

    /// Gives an empty directory a key, or the one named `spare` if the cluster lacks that. A backup without a key
    /// has no spare, and no content that was encrypted, so the directory then stays plain.
    pub async fn encrypt(self, directory: InodeId, key: KeyId, spare: Option<&str>) -> Result<()> {
        let name = match keys::find(self.0, &key.to_string()).await {
            Err(error) if error.is_not_found() => match spare {
                Some(spare) => spare.to_owned(),
                None => return Ok(()),
            },
            found => found?.name,
        };
        let pairs = vec![("encryption".to_owned(), name)];
        let subject = "a restored directory";
        Ok(attributes::set_on_copy(self.0, directory, subject, pairs, false, &mut AttributeChange::default()).await?)
    }

    pub async fn unlink(self, entry_name: EntryName<'_>) -> Result<()> {
        let EntryName { parent, name } = entry_name;
        match self.call(MdsRequest::UnlinkIn { parent, name: name.to_vec() }).await {
            Ok(()) | Err(MdsError::Posix(libc::ENOENT)) => Ok(()),
            Err(error) => Err(failed(name, error)),
        }
    }

    /// Makes a name, in the place of what an earlier attempt has left.
    async fn replace<R: ask::Request + Clone>(self, entry_name: EntryName<'_>, request: R) -> Result<R::Reply> {
        let mut made = self.0.client.ask(request.clone()).await;
        if matches!(made, Err(MdsError::Posix(libc::EEXIST))) {
            self.unlink(entry_name).await?;
            made = self.0.client.ask(request).await;
        }
        made.map_err(|error| failed(entry_name.name, error))
    }

    /// Creates anything but a directory, without its content and attributes.
    pub async fn create(self, entry_name: EntryName<'_>, node: &Node) -> Result<InodeId> {
        if node.kind != InodeKind::Symlink {
            return Ok(self.replace(entry_name, creation(entry_name, node.kind, node.rdev)).await?.attr.inode);
        }
        let EntryName { parent, name } = entry_name;
        let request = ask::Symlink { parent, name: name.to_vec(), target: node.target.clone(), uid: 0, gid: 0 };
        Ok(self.replace(entry_name, request).await?.inode)
    }

    pub async fn link(self, inode: InodeId, entry_name: EntryName<'_>) -> Result<()> {
        self.replace(entry_name, ask::Link { inode, parent: entry_name.parent, name: entry_name.name.to_vec() })
            .await
            .map(drop)
    }

    /// Returns false if the new name is taken.
    pub async fn rename(self, from: EntryName<'_>, to: EntryName<'_>, mode: RenameMode) -> Result<bool> {
        let request = MdsRequest::Rename {
            parent: from.parent,
            name: from.name.to_vec(),
            new_parent: to.parent,
            new_name: to.name.to_vec(),
            mode,
        };
        match self.call(request).await {
            Err(MdsError::Posix(libc::EEXIST | libc::EISDIR)) => Ok(false),
            renamed => renamed.map(|()| true).map_err(|error| failed(to.name, error)),
        }
    }

    /// Moves all entries of a directory into another. It stops at a name that is taken.
    pub async fn move_entries(self, from: InodeId, to: InodeId) -> Result<()> {
        loop {
            let list = ask::ReadDir { inode: from, cookie: 0, limit: PAGE_SIZE, attributes: false };
            let entries = self.0.client.ask(list).await?.items;
            if entries.is_empty() {
                return Ok(());
            }
            for entry in &entries {
                let old = EntryName { parent: from, name: &entry.name };
                if !self.rename(old, EntryName { parent: to, ..old }, RenameMode::NoReplace).await? {
                    return Err(failed(old.name, MdsError::Posix(libc::EEXIST)));
                }
            }
        }
    }

    /// None if the inode is gone.
    pub async fn storage(self, inode: InodeId) -> Result<Option<StorageAttributes>> {
        let pairs = match self.0.client.ask(ask::AttributesGet { inode }).await {
            Err(MdsError::Posix(libc::ENOENT)) => return Ok(None),
            pairs => pairs?,
        };
        let unreadable = || Error::refused(format!("the storage attributes of inode {} cannot be read", inode.0));
        StorageAttributes::from_pairs(&pairs).map(Some).ok_or_else(unreadable)
    }

    async fn set_xattr(self, inode: InodeId, name: &[u8], value: &[u8]) -> Result<()> {
        let request = MdsRequest::SetXattr { inode, name: name.to_vec(), value: value.to_vec(), exists: None };
        self.call(request).await.map_err(|error| failed(name, error))
    }

    pub async fn set_flags(self, inode: InodeId, node: &Node) -> Result<()> {
        match flags_of(node) {
            Some(flags) => self.set_xattr(inode, FLAGS, flags).await,
            None => Ok(()),
        }
    }

    /// Sets all but the flags, which come last.
    pub async fn set_xattrs(self, inode: InodeId, node: &Node) -> Result<()> {
        for (name, value) in node.xattrs.iter().filter(|(name, _)| name != FLAGS) {
            self.set_xattr(inode, name, value).await?;
        }
        Ok(())
    }

    pub async fn set_attributes(self, inode: InodeId, node: &Node) -> Result<()> {
        self.set_xattrs(inode, node).await?;
        self.call(MdsRequest::SetAttr { inode, set: attributes_of(node) }).await?;
        Ok(())
    }
}
