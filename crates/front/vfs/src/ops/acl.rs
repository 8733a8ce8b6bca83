//! Reads, sets and inherits ACLs. Front ends enforce them.

use crate::acl::{Acl, AclKind};
use crate::core::{Core, Done, Stat};
use crate::kernel::credentials::{Capability, Credentials};
use crate::ops::file::Opened;
use crate::ops::name::{EntryName, NewNode};
use crate::{Errno, completion, spawn_operation};
use cairn_types::InodeId;
use cairn_wire::mds::{Presets, ask};
use std::rc::Rc;

impl Core {
    /// An ACL as it was at most a second ago.
    ///
    /// # Errors
    /// When the metadata servers refuse.
    pub async fn acl(&self, inode: InodeId, kind: AclKind) -> Result<Option<Acl>, Errno> {
        self.xattrs.acl(inode, kind).await
    }

    /// Sets an ACL from the value of its extended attribute, or removes it. `group` is the caller's own.
    pub fn set_acl(
        self: &Rc<Self>,
        inode: InodeId,
        kind: AclKind,
        value: Option<Vec<u8>>,
        caller: Credentials,
        group: u32,
        done: Done<()>,
    ) {
        spawn_operation(self, done, async move |core: Rc<Self>| {
            let Some(value) = value else { return core.xattrs.store_acl(inode, kind, None).await };
            let acl = Acl::decode(&value).ok_or(Errno::EINVAL)?;
            let stored = Some(&acl).filter(|acl| kind == AclKind::Default || !acl.is_minimal());
            if kind == AclKind::Default {
                return core.xattrs.store_acl(inode, kind, stored).await;
            }
            let attr = completion(|done| core.mds.ask_errno(ask::GetAttr { inode }, done)).await?;
            let keeps_group = || attr.gid == group || caller.is_in(attr.gid) || caller.has(Capability::KeepSetId);
            let special = if attr.mode & libc::S_ISGID == 0 || keeps_group() { 0o7000 } else { 0o5000 };
            let mode = (attr.mode & special) | acl.mode();
            // The mode is narrowed before the entries change, and widened after.
            if attr.mode & !mode != 0 {
                core.set_mode(inode, attr.mode & mode).await?;
            }
            core.xattrs.store_acl(inode, kind, stored).await?;
            if mode & !attr.mode != 0 {
                core.set_mode(inode, mode).await?;
            }
            Ok(())
        });
    }

    /// Gives `node` the mode with which it is to be created, and returns the ACL and the mode that it then gets.
    pub(super) async fn apply_default_acl(
        self: &Rc<Self>,
        parent: InodeId,
        node: &mut NewNode,
        umask: u32,
    ) -> Result<Option<(Acl, u32)>, Errno> {
        // The new inode would keep an outdated ACL for good, so only a directory lease may answer from memory.
        let Some(acl) = self.xattrs.stored_acl(parent, AclKind::Default).await? else {
            node.mode &= !(umask & 0o777);
            return Ok(None);
        };
        let rights = node.mode & acl.mode();
        // Only the owner has access until the entries are stored.
        node.mode = (node.mode & 0o7000) | if acl.is_minimal() { rights } else { rights & 0o700 };
        Ok(Some((acl, rights)))
    }

    /// Stores the ACL of a file without a name in further commits, because its creation takes no presets.
    pub(super) async fn store_inherited_acl(
        self: &Rc<Self>,
        new: Stat,
        inherited: Option<(Acl, u32)>,
    ) -> Result<Stat, Errno> {
        let inode = new.attr.inode;
        let Some((acl, rights)) = inherited else { return Ok(new) };
        if acl.is_minimal() {
            return completion(|done| self.attrs.getattr(inode, done)).await;
        }
        self.xattrs.store_acl(inode, AclKind::Access, Some(&acl)).await?;
        self.set_mode(inode, (new.attr.mode & 0o7000) | rights).await
    }

    async fn set_mode(self: &Rc<Self>, inode: InodeId, mode: u32) -> Result<Stat, Errno> {
        let set = cairn_wire::mds::SetAttr { mode: Some(mode), ..Default::default() };
        completion(|done| self.set_attributes(inode, set, done)).await
    }

    /// As [`Core::make_node`]. The default ACL of the directory applies, or else `umask`.
    pub fn make_node_inheriting(self: &Rc<Self>, entry: EntryName, node: NewNode, umask: u32, done: Done<Stat>) {
        let began = self.context.moment();
        spawn_operation(self, done, async move |core: Rc<Self>| {
            let Creation { node, presets } = Creation::plan(&core, entry.parent, node, umask, None).await?;
            if core.context.may_be_superseded(began) {
                return Err(Errno::EBUSY);
            }
            completion(|done| core.make_node_with(entry.parent, entry.name, node, presets, done)).await
        });
    }

    /// As [`Core::create`]. The default ACL of the directory applies, or else `umask`.
    pub fn create_inheriting(
        self: &Rc<Self>,
        entry: EntryName,
        node: NewNode,
        umask: u32,
        flags: i32,
        done: Done<(Stat, Opened)>,
    ) {
        create_dated(self, entry, node, umask, None, flags, done);
    }
}

/// As [`Core::create_inheriting`]. The file gets `times_ns` as its access and modification times in the same commit.
pub fn create_dated(
    core: &Rc<Core>,
    entry: EntryName,
    node: NewNode,
    umask: u32,
    times_ns: Option<(u64, u64)>,
    flags: i32,
    done: Done<(Stat, Opened)>,
) {
    let began = core.context.moment();
    spawn_operation(core, done, async move |core: Rc<Core>| {
        let Creation { node, presets } = Creation::plan(&core, entry.parent, node, umask, times_ns).await?;
        if core.context.may_be_superseded(began) {
            return Err(Errno::EBUSY);
        }
        completion(|done| core.create_with(entry.parent, entry.name, node, presets, flags, done)).await
    });
}

/// How an inode is created.
struct Creation {
    node: NewNode,
    presets: Presets,
}

impl Creation {
    async fn plan(
        core: &Rc<Core>,
        parent: InodeId,
        mut node: NewNode,
        umask: u32,
        times_ns: Option<(u64, u64)>,
    ) -> Result<Self, Errno> {
        let inherited = core.apply_default_acl(parent, &mut node, umask).await?;
        let mut presets = Presets { xattrs: Vec::new(), times_ns };
        if let Some((acl, rights)) = inherited {
            node.mode = (node.mode & 0o7000) | rights;
            presets.xattrs = acl.inherited_by(node.kind);
        }
        Ok(Self { node, presets })
    }
}
