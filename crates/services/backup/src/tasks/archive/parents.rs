//! The directories above a restored file or tree, which may be all that guards it. One that is missing is completed
//! under a temporary name, so neither a crash nor another restore finds it without its ACL or its key.

use super::namespace::{EntryName, Namespace, PRIVATE_MODE};
use super::placement::Placer;
use crate::archive::catalogue::Catalogue;
use crate::archive::files::{self, FLAGS, flags_of};
use crate::archive::reading::Reading;
use crate::archive::{header, malformed};
use crate::format::Node;
use crate::format::rows::{DirectoryHeader, HEADER, ParentDetails, Permissions};
use crate::tasks::Attempt;
use crate::{Error, Result};
use cairn_admin::directory_snapshots::names_within;
use cairn_admin::quotas::{self, Quota, QuotaChange};
use cairn_admin::{Local, directories, placement};
use cairn_types::{InodeId, hex};
use cairn_wire::mds::{Attr, InodeKind, MdsError, RenameMode};

const TEMPORARY_PREFIX: &str = ".cairn-restore-parent";
const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
const ROOT_ONLY: Permissions = Permissions { mode: PRIVATE_MODE, uid: 0, gid: 0 };

/// A directory as the backup has it.
#[derive(Debug)]
pub(crate) struct FormerParent {
    pub node: Node,
    pub quota: QuotaChange,
    /// False if the backup lacks its ACL and its key.
    pub is_known: bool,
}

impl FormerParent {
    fn unknown(permissions: Permissions) -> Self {
        Self { node: plain_node(permissions), quota: QuotaChange::default(), is_known: false }
    }
}

fn plain_node(Permissions { mode, uid, gid }: Permissions) -> Node {
    Node {
        kind: InodeKind::Directory,
        mode,
        uid,
        gid,
        nlink: 2,
        rdev: 0,
        atime_ns: 0,
        mtime_ns: 0,
        key: None,
        storage: None,
        target: Vec::new(),
        xattrs: Vec::new(),
    }
}

/// What protects a directory of the cluster now.
async fn present_node(local: &Local, attr: &Attr) -> Result<Node> {
    let namespace = Namespace(local);
    let mut node = plain_node(Permissions { mode: attr.mode & 0o7777, uid: attr.uid, gid: attr.gid });
    node.key = namespace.key(attr.inode).await?;
    node.storage = namespace.storage(attr.inode).await?;
    for name in [ACCESS_ACL, DEFAULT_ACL, FLAGS] {
        node.xattrs.extend(namespace.xattr(attr.inode, name).await?.map(|value| (name.to_vec(), value)));
    }
    Ok(node)
}

/// The limits of a directory among these quotas.
pub(super) fn quota_of(quotas: &[(InodeId, Quota)], directory: InodeId) -> QuotaChange {
    match quotas.iter().find(|(inode, _)| *inode == directory) {
        Some((_, quota)) => QuotaChange { quota_bytes: quota.quota_bytes, quota_files: quota.quota_files },
        None => QuotaChange::default(),
    }
}

/// The directories above `root`, for the header of its backup.
pub(super) async fn describe(
    local: &Local,
    root: InodeId,
    quotas: &[(InodeId, Quota)],
) -> Result<Vec<(Permissions, ParentDetails)>> {
    let mut all = Vec::new();
    for attr in Namespace(local).parents(root).await? {
        let node = present_node(local, &attr).await?;
        let QuotaChange { quota_bytes, quota_files } = quota_of(quotas, attr.inode);
        let details = ParentDetails { node: hex::encode(&node.encode()), quota_bytes, quota_files };
        all.push((Permissions { mode: node.mode, uid: node.uid, gid: node.gid }, details));
    }
    Ok(all)
}

/// The `count` directories above that of a backup.
fn outer_parents(header: &DirectoryHeader, count: usize) -> Result<Vec<FormerParent>> {
    // It may have been moved between its snapshot and its header.
    if header.parents.len() != count {
        return Ok((0..count).map(|_| FormerParent::unknown(ROOT_ONLY)).collect());
    }
    if header.parent_details.len() != count {
        return Ok(header.parents.iter().copied().map(FormerParent::unknown).collect());
    }
    let decode = |details: &ParentDetails| {
        let node =
            hex::decode(&details.node).and_then(|bytes| Node::decode(&bytes)).ok_or_else(|| malformed(HEADER))?;
        let quota = QuotaChange { quota_bytes: details.quota_bytes, quota_files: details.quota_files };
        Ok(FormerParent { node, quota, is_known: true })
    };
    header.parent_details.iter().map(decode).collect()
}

/// The directories `above` a result, as far as it keeps its former path. `root` is the path of the directory of the
/// backup, and `within` that of the result in it.
pub(crate) async fn former_parents(
    catalogue: &Catalogue<'_>,
    root: &str,
    within: &[&[u8]],
    above: &[&[u8]],
) -> Result<Vec<FormerParent>> {
    let root = names_within(root.as_bytes()).unwrap_or_default();
    let shared = root.iter().chain(within).zip(above).take_while(|(one, other)| one == other).count();
    let header = header::<DirectoryHeader>(catalogue).await?;
    let mut all = outer_parents(&header, root.len().saturating_sub(1))?;
    for depth in root.len().max(1)..=shared {
        match files::find(catalogue, &within[..depth - root.len()]).await {
            Ok(found) if found.node.kind == InodeKind::Directory => {
                let quota = files::quota_of(&header, found.inode).unwrap_or_default();
                all.push(FormerParent { node: found.node, quota, is_known: true });
            }
            Ok(_) => break,
            Err(Error::Damaged(_)) => all.push(FormerParent::unknown(ROOT_ONLY)),
            Err(error) => return Err(error),
        }
    }
    all.truncate(shared);
    Ok(all)
}

/// The protection that `present` does not share with `former`.
fn differences(former: &Node, present: &Node) -> Vec<&'static str> {
    let acl = |node: &Node| node.xattrs.iter().find(|(name, _)| name == ACCESS_ACL).cloned();
    let has_flags = |node: &Node| flags_of(node).is_some_and(|flags| flags.iter().any(|byte| *byte != 0));
    let all = [
        ("owner", former.uid != present.uid),
        ("group", former.gid != present.gid),
        ("mode", former.mode != present.mode),
        ("ACL", acl(former) != acl(present)),
        ("key", former.key.is_some() && former.key != present.key),
        ("chattr flags", has_flags(former) && !has_flags(present)),
    ];
    all.into_iter().filter_map(|(name, differs)| differs.then_some(name)).collect()
}

pub(super) struct Parents<'a> {
    pub placer: Placer<'a>,
    pub reading: &'a Reading<'a>,
    /// The names of all, from the outermost.
    pub names: Vec<&'a [u8]>,
    pub former: Vec<FormerParent>,
    /// The name of the key that stands in for those that the cluster lacks.
    pub spare_key: Option<&'a str>,
}

impl Parents<'_> {
    fn local(&self) -> &Local {
        &self.placer.attempt.local
    }

    fn path(&self, depth: usize) -> String {
        format!("/{}", String::from_utf8_lossy(&self.names[..=depth].join(&b'/')))
    }

    fn remark(&self, depth: usize, text: &str) {
        self.placer.attempt.remark(format!("{:?} {text}", self.path(depth)));
    }

    /// Makes those that are missing, and returns the innermost.
    pub async fn make(&self) -> Result<InodeId> {
        let namespace = Namespace(self.local());
        let temporary = self.placer.attempt.unique_name(TEMPORARY_PREFIX);
        remove_temporary(self.placer.attempt, &self.names).await?;
        for (depth, former) in self.former.iter().enumerate() {
            let above = directories::walk(self.local(), &self.names[..depth], false).await?.inode;
            let entry_name = EntryName { parent: above, name: self.names[depth] };
            if namespace.lookup(entry_name).await?.is_some() {
                continue;
            }
            let inode = namespace.private_directory(above, &temporary).await?;
            self.protect(inode, &former.node).await?;
            self.reading.checkpoint.borrow_mut().parents.push((depth, inode.0));
            self.reading.save().await?;
            if !namespace
                .rename(EntryName { parent: above, name: temporary.as_bytes() }, entry_name, RenameMode::NoReplace)
                .await?
            {
                namespace.rmdir(EntryName { parent: above, name: temporary.as_bytes() }).await?;
            }
        }
        Ok(directories::walk(self.local(), &self.names, true).await?.inode)
    }

    async fn protect(&self, inode: InodeId, former: &Node) -> Result<()> {
        let namespace = Namespace(self.local());
        if let Some(key) = former.key
            && namespace.key(inode).await?.is_none()
        {
            namespace.encrypt(inode, key, self.spare_key).await?;
        }
        if let Some(inherited) = namespace.storage(inode).await? {
            match self.placer.apply(inode, self.placer.wanted(former.storage, inherited), inherited).await {
                // The result has its own attributes, and `finish` reports this.
                Err(Error::Other(cairn_admin::Error::Service(error)))
                    if matches!(error.mds(), Some(MdsError::Refused(_))) => {}
                applied => applied?,
            }
        }
        let now_ns = cairn_env_real::clock::wall_ns();
        namespace.set_attributes(inode, &Node { atime_ns: now_ns, mtime_ns: now_ns, ..former.clone() }).await
    }

    /// Call it once the result has its name. It sets the quotas, and reports each protection that is not back.
    pub async fn finish(&self) -> Result<()> {
        let mut above = InodeId::ROOT;
        for (depth, former) in self.former.iter().enumerate() {
            let Some(attr) =
                Namespace(self.local()).lookup(EntryName { parent: above, name: self.names[depth] }).await?
            else {
                break;
            };
            let present = present_node(self.local(), &attr).await?;
            let lost = differences(&former.node, &present);
            if former.is_known && !lost.is_empty() {
                self.remark(depth, &format!("does not have its former {}", lost.join(", ")));
            }
            let is_new = self.reading.checkpoint.borrow().parents.contains(&(depth, attr.inode.0));
            if is_new {
                self.finish_new(depth, attr.inode, &present).await?;
            }
            above = attr.inode;
        }
        Ok(())
    }

    async fn finish_new(&self, depth: usize, inode: InodeId, present: &Node) -> Result<()> {
        let former = &self.former[depth];
        if !former.is_known {
            self.remark(depth, "may have had an ACL, a key or a quota, which this backup lacks; check its permissions");
        }
        if present.storage.is_some_and(|storage| self.placer.wanted(former.node.storage, storage) != storage) {
            self.remark(depth, "does not have its former storage attributes");
        } else if let Some(why) = placement::unmet(&self.local().client, inode).await {
            self.remark(depth, &format!("has attributes that cannot be met: {why}"));
        }
        if former.quota == QuotaChange::default() {
            return Ok(());
        }
        match quotas::set(self.local(), inode, &self.path(depth), former.quota).await {
            Ok(_) => {}
            Err(cairn_admin::Error::Service(error)) if error.is_unavailable() => return Err(error.into()),
            Err(error) => self.remark(depth, &format!("lacks its quota: {error}")),
        }
        Ok(())
    }
}

/// Removes a parent that an attempt has left unfinished.
pub(super) async fn remove_temporary(attempt: &Attempt, names: &[&[u8]]) -> Result<()> {
    let namespace = Namespace(&attempt.local);
    let temporary = attempt.unique_name(TEMPORARY_PREFIX);
    let mut above = InodeId::ROOT;
    for name in names {
        namespace.rmdir(EntryName { parent: above, name: temporary.as_bytes() }).await?;
        match namespace.lookup(EntryName { parent: above, name }).await? {
            Some(next) if next.kind == InodeKind::Directory => above = next.inode,
            _ => break,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_parent_has_its_key_and_its_quota_and_one_that_is_unknown_is_closed() {
        let stored = r#"{"inode":4,"parents":[{"mode":448,"uid":1,"gid":2}],"tracks_keys":true,
            "parent_details":[{"node":"01c00301020200000008090909090909090900","quota_files":7}]}"#;
        let header: DirectoryHeader = serde_json::from_str(stored).unwrap();
        let known = outer_parents(&header, 1).unwrap().remove(0);
        assert_eq!(known.quota.quota_files, Some(7));
        assert_eq!(differences(&known.node, &plain_node(header.parents[0])), ["key"]);
        let moved = outer_parents(&header, 2).unwrap().remove(1);
        assert!(!moved.is_known);
        assert_eq!(moved.node, plain_node(ROOT_ONLY));
    }
}
