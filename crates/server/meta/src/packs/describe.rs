//! Queries: inodes as clients cache them, and the files of a pack.

use super::{ENABLED, pack, pointer, reply};
use crate::command::Answer;
use crate::state::{Meta, errno, posix};
use crate::storage::keys;
use crate::storage::kv::Kv;
use crate::storage::record::{Inode, Policy};
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::small_files::{
    BATCH_MAX, Content, Description, Node, Question, SmallFileReply, StorageClass, is_pack,
};
use cairn_wire::mds::{DirEntry, InodeKind, MdsError, MdsReply};
use std::collections::BTreeSet;

/// A chunk server counts as having space for packs below this utilization, in percent.
const USED_PERCENT_MAX: u64 = 80;
/// And the quota while so many bytes of it are left.
const QUOTA_LEFT_MIN: u64 = 64 << 20;

/// The class in which a file, or the new files of a directory, are to be stored.
pub(super) fn class_of<K: Kv>(meta: &Meta<K>, id: InodeId) -> Option<StorageClass> {
    let Policy { replicas, minimum, domain, tier, .. } = meta.inode(id).ok()?.policy;
    Some(StorageClass { replicas, minimum, domain, tier, encoding: meta.extras(VolumeId::of_inode(id)).encoding })
}

/// A client holds the writes to a file that it will pack until the file is closed. So files are packed only while space
/// is plentiful, and a lack of it shows at the write.
fn has_space<K: Kv>(meta: &Meta<K>, class: StorageClass) -> bool {
    let is_strict = meta.config("mds.alloc.strict_tier") != 0;
    let mut domains = BTreeSet::new();
    let has_domains = meta.slots().iter().zip(meta.servers.values()).any(|(slot, server)| {
        let is_roomy = server.stats.used <= server.stats.capacity / 100 * USED_PERCENT_MAX;
        if slot.weight > 0 && is_roomy && (!is_strict || slot.tier == class.tier) {
            domains.insert(slot.domains[class.domain as usize]);
        }
        domains.len() >= usize::from(class.minimum)
    });
    has_domains && meta.quota().is_none_or(|(_, left)| left >= QUOTA_LEFT_MIN)
}

fn packing_class<K: Kv>(meta: &Meta<K>, id: InodeId, inode: &Inode) -> Option<StorageClass> {
    let is_plain = match inode.kind {
        InodeKind::Directory => meta.key_of(id).is_none(),
        InodeKind::File => meta.refuse_if_layered(VolumeId::of_inode(id)).is_ok(),
        _ => false,
    };
    (is_plain && meta.config(ENABLED) != 0).then(|| class_of(meta, id))?.filter(|class| has_space(meta, *class))
}

/// The leader decides whether a lease covers the node. Here it is only ruled out for a file that is being written.
fn node<K: Kv>(meta: &Meta<K>, id: InodeId, inode: &Inode) -> Node {
    let is_empty = || inode.size == 0 && inode.lease.is_free() && !meta.is_layered_file(id, inode);
    let content = match (inode.kind == InodeKind::File).then(|| pointer(meta, id)) {
        Some(Some(pointer)) => Content::Packed(pointer),
        Some(None) if is_empty() => Content::Empty,
        _ => Content::Leased,
    };
    let head = || meta.head(VolumeId::of_inode(id)).and_then(|(_, head)| meta.data_inode(head.data).lease.exclusive);
    let is_covered = content != Content::Leased || inode.lease.exclusive.or_else(head).is_none();
    Node { attr: inode.attr(id), parent: inode.parent, content, has_xattrs: inode.xattr_bytes > 0, is_covered }
}

fn entries<K: Kv>(meta: &Meta<K>, id: InodeId, question: &Question) -> Result<(Vec<DirEntry>, bool), MdsError> {
    let listing = match *question {
        Question::Nothing | Question::Attributes => return Ok((Vec::new(), false)),
        Question::Name(ref name) => meta.lookup(id, name),
        Question::Entries { cookie, limit } => meta.read_dir(id, cookie, limit, false),
    };
    match (listing, question) {
        (Ok(MdsReply::Entries { entries, end }), _) => Ok((entries, end)),
        (Ok(MdsReply::Attr(attr)), Question::Name(name)) => Ok((
            vec![DirEntry { name: name.clone(), inode: attr.inode, kind: attr.kind, cookie: 0, attr: None }],
            false,
        )),
        (Ok(_) | Err(MdsError::Posix(errno::ENOENT)), _) => Ok((Vec::new(), false)),
        (Err(error), _) => Err(error),
    }
}

pub(super) fn describe<K: Kv>(meta: &Meta<K>, id: InodeId, question: &Question) -> Answer {
    let inode = meta.inode(id).ok().filter(|inode| !inode.is_hidden() && !is_pack(VolumeId::of_inode(id)));
    let mut description = Description {
        class: inode.as_ref().and_then(|inode| packing_class(meta, id, inode)),
        ..Description::default()
    };
    description.class.take_if(|_| !crate::directory_quotas::allows_deferral(meta, id));
    description.own = inode.map(|inode| node(meta, id, &inode));
    if description.own.is_none() && *question != Question::Nothing {
        return Err(posix(errno::ENOENT));
    }
    let (found, end) = entries(meta, id, question)?;
    for entry in found {
        let node = node(meta, entry.inode, &meta.inode(entry.inode)?);
        description.entries.push((entry, node));
    }
    reply(SmallFileReply::Described(Box::new(Description { end, ..description })))
}

pub(super) fn members<K: Kv>(meta: &Meta<K>, id: VolumeId, after: InodeId) -> Answer {
    let files = meta.index_of(keys::MEMBER, id.0, after.0, BATCH_MAX).into_iter().map(InodeId);
    let files = files.filter_map(|file| Some((file, pointer(meta, file)?, class_of(meta, file)?))).collect();
    reply(SmallFileReply::Members { files, live_size: pack(meta, id).map_or(0, |pack| pack.live_size) })
}
