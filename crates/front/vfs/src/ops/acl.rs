//! Reads, sets and inherits ACLs. Front ends enforce them.

use crate::acl::{Acl, AclKind};
use crate::core::{Core, Done, Stat};
use crate::kernel::credentials::{Capability, Credentials};
use crate::ops::file::Opened;
use crate::ops::name::NewNode;
use crate::{Errno, completion};
use cairn_types::{InodeId, Level};
use cairn_wire::mds::{InodeKind, MdsReply, MdsRequest, Presets, SetAttr};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The ACLs that were read in this second.
#[derive(Default)]
pub(crate) struct AclCache {
    known: RefCell<BTreeMap<(InodeId, AclKind), Option<Acl>>>,
    /// Rises with each clearing, so that an answer from before it is not kept.
    round: Cell<u64>,
    /// The cluster is known to be at [`Level::PRESETS`].
    takes_presets: Cell<bool>,
}

impl AclCache {
    pub fn clear(&self) {
        self.known.borrow_mut().clear();
        self.round.set(self.round.get() + 1);
    }
}

impl Core {
    /// Completes `done` with the outcome of `work`.
    pub(crate) fn spawn<T: 'static>(
        self: &Rc<Self>,
        done: Done<T>,
        work: impl AsyncFnOnce(Rc<Self>) -> Result<T, Errno> + 'static,
    ) {
        let core = Rc::clone(self);
        cairn_env_real::runtime::spawn(async move { done(work(core).await) });
    }

    /// Fails in a cluster whose older mounts would ignore ACLs and flags.
    pub(crate) async fn require_upgraded(self: &Rc<Self>) -> Result<(), Errno> {
        match completion(|done| self.call(MdsRequest::Levels, |_, answer| done(Ok(answer)))).await? {
            Ok(MdsReply::Levels { cluster, .. }) if cluster >= Level::SERVICES => Ok(()),
            _ => Err(Errno::EOPNOTSUPP),
        }
    }

    async fn stored_acl(self: &Rc<Self>, inode: InodeId, kind: AclKind) -> Result<Option<Acl>, Errno> {
        match completion(|done| self.call_bytes(MdsRequest::GetXattr { inode, name: kind.name().to_vec() }, done)).await
        {
            Ok(bytes) => Acl::decode(&bytes).map(Some).ok_or(Errno::EIO),
            Err(Errno::ENODATA | Errno::ENOENT) => Ok(None),
            Err(errno) => Err(errno),
        }
    }

    /// An ACL as it was at most a second ago.
    ///
    /// # Errors
    /// When the metadata servers refuse.
    pub async fn acl(self: &Rc<Self>, inode: InodeId, kind: AclKind) -> Result<Option<Acl>, Errno> {
        let known = self.acls.known.borrow().get(&(inode, kind)).cloned();
        let round = self.acls.round.get();
        if let Some(acl) = known {
            return Ok(acl);
        }
        let acl = self.stored_acl(inode, kind).await?;
        if self.acls.round.get() == round {
            self.acls.known.borrow_mut().insert((inode, kind), acl.clone());
        }
        Ok(acl)
    }

    /// An ACL as the value of its extended attribute.
    pub(crate) fn acl_xattr(self: &Rc<Self>, inode: InodeId, kind: AclKind, done: Done<Vec<u8>>) {
        self.spawn(done, async move |core: Rc<Self>| {
            let acl = core.stored_acl(inode, kind).await?.ok_or(Errno::ENODATA)?;
            if kind == AclKind::Default {
                return Ok(acl.encode());
            }
            let mode =
                completion(|done| core.call_attr(MdsRequest::GetAttr { inode }, |_, attr| done(attr))).await?.mode;
            Ok(acl.with_mode(mode).encode())
        });
    }

    async fn store_acl(self: &Rc<Self>, inode: InodeId, kind: AclKind, acl: Option<&Acl>) -> Result<(), Errno> {
        let name = kind.name().to_vec();
        let request = match acl {
            Some(acl) => MdsRequest::SetXattr { inode, name, value: acl.encode(), exists: None },
            None if self.stored_acl(inode, kind).await == Ok(None) => return Ok(()),
            None => MdsRequest::RemoveXattr { inode, name },
        };
        let outcome = completion(|done| self.change_xattr(inode, request, done)).await;
        self.acls.clear();
        outcome
    }

    async fn set_mode(self: &Rc<Self>, inode: InodeId, mode: u32) -> Result<Stat, Errno> {
        completion(|done| self.set_attributes(inode, SetAttr { mode: Some(mode), ..SetAttr::default() }, done)).await
    }

    /// Sets an ACL from the value of its extended attribute, or removes it. `group` is the caller's own.
    pub fn set_acl(
        self: &Rc<Self>,
        (inode, kind): (InodeId, AclKind),
        value: Option<Vec<u8>>,
        (caller, group): (Credentials, u32),
        done: Done<()>,
    ) {
        self.spawn(done, async move |core: Rc<Self>| {
            let Some(value) = value else { return core.store_acl(inode, kind, None).await };
            let acl = Acl::decode(&value).ok_or(Errno::EINVAL)?;
            let stored = Some(&acl).filter(|acl| kind == AclKind::Default || !acl.is_plain());
            if stored.is_some() {
                core.require_upgraded().await?;
            }
            if kind == AclKind::Default {
                return core.store_acl(inode, kind, stored).await;
            }
            let attr = completion(|done| core.call_attr(MdsRequest::GetAttr { inode }, |_, attr| done(attr))).await?;
            let keeps_group = || attr.gid == group || caller.is_in(attr.gid) || caller.has(Capability::KeepSetId);
            let special = if attr.mode & libc::S_ISGID == 0 || keeps_group() { 0o7000 } else { 0o5000 };
            let mode = (attr.mode & special) | acl.mode();
            // The mode is narrowed before the entries change, and widened after.
            if attr.mode & !mode != 0 {
                core.set_mode(inode, attr.mode & mode).await?;
            }
            core.store_acl(inode, kind, stored).await?;
            if mode & !attr.mode != 0 {
                core.set_mode(inode, mode).await?;
            }
            Ok(())
        });
    }

    /// Gives `node` the mode with which it is to be created, and returns the ACL and the mode that it then gets.
    pub(super) async fn prepare(
        self: &Rc<Self>,
        parent: InodeId,
        node: &mut NewNode,
        umask: u32,
    ) -> Result<Option<(Acl, u32)>, Errno> {
        // The new inode would keep an outdated ACL for good, so only a directory lease may answer from memory.
        let Some(acl) = self.stored_acl(parent, AclKind::Default).await? else {
            node.mode &= !(umask & 0o777);
            return Ok(None);
        };
        let rights = node.mode & acl.mode();
        // Only the owner has access until the entries are stored.
        node.mode = (node.mode & 0o7000) | if acl.is_plain() { rights } else { rights & 0o700 };
        Ok(Some((acl, rights)))
    }

    pub(super) async fn inherit(self: &Rc<Self>, new: Stat, inherited: Option<(Acl, u32)>) -> Result<Stat, Errno> {
        let inode = new.attr.inode;
        let is_directory = new.attr.kind == InodeKind::Directory;
        let Some((acl, rights)) = inherited else { return Ok(new) };
        if is_directory {
            self.store_acl(inode, AclKind::Default, Some(&acl)).await?;
        }
        if acl.is_plain() {
            return completion(|done| self.getattr(inode, done)).await;
        }
        self.store_acl(inode, AclKind::Access, Some(&acl)).await?;
        self.set_mode(inode, (new.attr.mode & 0o7000) | rights).await
    }

    /// As [`Core::make_node`]. The default ACL of the directory applies, or else `umask`.
    pub fn make_node_inheriting(
        self: &Rc<Self>,
        (parent, name): (InodeId, Vec<u8>),
        node: (NewNode, u32),
        done: Done<Stat>,
    ) {
        let losses = self.write_losses.get();
        self.spawn(done, async move |core: Rc<Self>| {
            let Creation { node, presets, inherited } = Creation::plan(&core, parent, node, None).await?;
            if core.may_be_superseded(losses) {
                return Err(Errno::EBUSY);
            }
            let new = completion(|done| core.make_node_with(parent, name, (node, presets), done)).await?;
            core.inherit(new, inherited).await
        });
    }

    /// As [`Core::create`]. The default ACL of the directory applies, or else `umask`.
    pub fn create_inheriting(
        self: &Rc<Self>,
        entry: (InodeId, Vec<u8>),
        node: (NewNode, u32),
        flags: i32,
        done: Done<(Stat, Opened)>,
    ) {
        create_dated(self, entry, (node, None), flags, done);
    }
}

/// As [`Core::create_inheriting`]. The file gets `times_ns` as its access and modification times in the same commit,
/// unless the cluster is below [`Level::PRESETS`].
pub fn create_dated(
    core: &Rc<Core>,
    (parent, name): (InodeId, Vec<u8>),
    (node, times_ns): ((NewNode, u32), Option<(u64, u64)>),
    flags: i32,
    done: Done<(Stat, Opened)>,
) {
    let losses = core.write_losses.get();
    core.spawn(done, async move |core: Rc<Core>| {
        let Creation { node, presets, inherited } = Creation::plan(&core, parent, node, times_ns).await?;
        if core.may_be_superseded(losses) {
            return Err(Errno::EBUSY);
        }
        let (new, opened) = completion(|done| core.create_with(parent, name, (node, presets), flags, done)).await?;
        let stat = core.inherit(new, inherited).await.inspect_err(|_| core.release(opened.handle))?;
        Ok((stat, opened))
    });
}

/// How an inode is created.
struct Creation {
    node: NewNode,
    presets: Presets,
    /// The ACL and the rights that follow in further commits, in a cluster that takes no presets.
    inherited: Option<(Acl, u32)>,
}

impl Creation {
    async fn plan(
        core: &Rc<Core>,
        parent: InodeId,
        (mut node, umask): (NewNode, u32),
        times_ns: Option<(u64, u64)>,
    ) -> Result<Self, Errno> {
        let inherited = core.prepare(parent, &mut node, umask).await?;
        if (inherited.is_none() && times_ns.is_none()) || !takes_presets(core).await? {
            return Ok(Self { node, presets: Presets::default(), inherited });
        }
        let mut presets = Presets { xattrs: Vec::new(), times_ns };
        if let Some((acl, rights)) = inherited {
            node.mode = (node.mode & 0o7000) | rights;
            let kinds = [(AclKind::Default, node.kind == InodeKind::Directory), (AclKind::Access, !acl.is_plain())];
            let stored = kinds.into_iter().filter(|(_, is_stored)| *is_stored);
            presets.xattrs = stored.map(|(kind, _)| (kind.name().to_vec(), acl.encode())).collect();
        }
        Ok(Self { node, presets, inherited: None })
    }
}

async fn takes_presets(core: &Rc<Core>) -> Result<bool, Errno> {
    if !core.acls.takes_presets.get() {
        let levels = completion(|done| core.call(MdsRequest::Levels, |_, answer| done(Ok(answer)))).await?;
        let levels = levels.map_err(|error| core.refused(&error))?;
        core.acls.takes_presets.set(matches!(levels, MdsReply::Levels { cluster, .. } if cluster >= Level::PRESETS));
    }
    Ok(core.acls.takes_presets.get())
}
