//! Queries: inodes as clients cache them, and the files of a pack.

use super::{ENABLED, pack, pointer, reply};
use crate::command::Answer;
use crate::layers::{self, files, lease};
use crate::namespace::{self, tree};
use crate::nodes::fleet::Fleet;
use crate::nodes::servers;
use crate::nodes::sessions::Sessions;
use crate::projects::trees;
use crate::quota;
use crate::state::{errno, posix};
use crate::storage::keys;
use crate::storage::record::{Inode, Policy};
use crate::tx::Tx;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::small_files::{
    BATCH_MAX, Content, Description, Node, PackClass, Question, SmallFileReply, StorageClass, is_pack,
};
use cairn_wire::mds::{DirEntry, InodeKind, MdsError, MdsReply};
use std::collections::BTreeSet;

/// A chunk server counts as having space for packs below this utilization, in percent.
const USED_PERCENT_MAX: u64 = 80;
/// The capacity quota allows packs while this many bytes of it are left.
const QUOTA_LEFT_MIN: u64 = 64 << 20;

/// The class in which a file, or the new files of a directory, are to be stored.
pub(super) fn class_of(tx: &Tx, id: InodeId) -> Option<StorageClass> {
    let Policy { replicas, minimum, domain, tiers, .. } = tx.inode(id).ok()?.policy;
    Some(StorageClass {
        replicas,
        minimum,
        domain,
        tier: tiers.base(),
        encoding: layers::extras(tx, VolumeId::of_inode(id)).encoding,
    })
}

/// A client holds the writes to a file that it will pack until the file is closed. So files are packed only while space
/// is plentiful, and a lack of it shows at the write.
fn has_space(tx: &Tx, fleet: &Fleet, class: StorageClass) -> bool {
    let is_strict = tx.config("mds.alloc.strict_tier") != 0;
    let mut domains = BTreeSet::new();
    let has_domains = servers::slots(tx, fleet).iter().zip(fleet.servers.values()).any(|(slot, server)| {
        let is_roomy = server.stats.used <= server.stats.capacity / 100 * USED_PERCENT_MAX;
        if slot.weight > 0 && is_roomy && (!is_strict || slot.tier == class.tier) {
            domains.insert(slot.domains[class.domain as usize]);
        }
        domains.len() >= usize::from(class.minimum)
    });
    has_domains && quota::quota(tx, fleet).is_none_or(|(_, left)| left >= QUOTA_LEFT_MIN)
}

fn packing_class(tx: &Tx, fleet: &Fleet, id: InodeId, inode: &Inode) -> Option<StorageClass> {
    let is_plain = match inode.kind {
        InodeKind::Directory => namespace::storage::key_of(tx, id).is_none(),
        InodeKind::File => lease::refuse_if_layered(tx, VolumeId::of_inode(id)).is_ok(),
        _ => false,
    };
    (is_plain && tx.config(ENABLED) != 0).then(|| class_of(tx, id))?.filter(|class| has_space(tx, fleet, *class))
}

/// The leader decides whether a lease covers the node. Here it is only ruled out for a file that is being written.
fn node(tx: &Tx, sessions: &Sessions, id: InodeId, inode: &Inode) -> Node {
    // A writer that has died may have stored data before it reported any size.
    let has_no_data = inode.size == 0 && !(inode.lease.remains && inode.chunks > 0);
    let is_empty = || has_no_data && inode.lease.is_free() && !files::is_layered_file(tx, id, inode);
    let file = VolumeId::of_inode(id);
    let (content, is_covered) = match (inode.kind == InodeKind::File).then(|| pointer(tx, id)) {
        None => (Content::Leased, true),
        Some(Some(pointer)) => (Content::Packed(pointer), true),
        Some(None) if is_empty() => (Content::Empty, true),
        Some(None) => {
            let head = layers::head(tx, file).map(|(_, head)| layers::data_inode(tx, sessions, head.data));
            let head = head.as_ref().unwrap_or(inode);
            if layers::tails::is_unsized(tx, file, inode, head) {
                (Content::Unsized, false)
            } else {
                (Content::Leased, inode.lease.exclusive.or(head.lease.exclusive).is_none())
            }
        }
    };
    // The flag keeps clients from deferring the removal of a root of snapshots or of a project, which would fail.
    let has_xattrs = inode.xattr_bytes > 0
        || tx.snapshots.has_snapshots(id)
        || (inode.kind == InodeKind::Directory && trees::is_root(tx, id));
    Node { attr: inode.attr(id), parent: inode.parent, content, has_xattrs, is_covered }
}

fn entries(tx: &Tx, id: InodeId, question: &Question) -> Result<(Vec<DirEntry>, bool), MdsError> {
    let listing = match *question {
        Question::Nothing | Question::Attributes => return Ok((Vec::new(), false)),
        Question::Name(ref name) => tree::lookup(tx, id, name),
        Question::Entries { cookie, limit } => tree::read_dir(tx, id, cookie, limit, false),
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

pub(super) fn describe(tx: &Tx, sessions: &Sessions, fleet: &Fleet, id: InodeId, question: &Question) -> Answer {
    let inode = tx.inode(id).ok().filter(|inode| !inode.is_hidden() && !is_pack(VolumeId::of_inode(id)));
    let mut description = Description {
        class: inode.as_ref().and_then(|inode| packing_class(tx, fleet, id, inode)),
        ..Description::default()
    };
    description.class.take_if(|_| !crate::directory_quotas::allows_deferral(tx, id));
    description.own = inode.map(|inode| node(tx, sessions, id, &inode));
    if description.own.is_none() && *question != Question::Nothing {
        return Err(posix(errno::ENOENT));
    }
    let (found, end) = entries(tx, id, question)?;
    for entry in found {
        let node = node(tx, sessions, entry.inode, &tx.inode(entry.inode)?);
        description.entries.push((entry, node));
    }
    let description = Box::new(Description { end, ..description });
    reply(match trees::of_inode(tx, id) {
        Some(tree) => SmallFileReply::DescribedIn(tree, description),
        None => SmallFileReply::Described(description),
    })
}

pub(super) fn members(tx: &Tx, id: VolumeId, after: InodeId) -> Answer {
    let files = tx.index_of(keys::MEMBER, id.0, after.0, BATCH_MAX).into_iter().map(InodeId);
    let files: Vec<_> = files.filter_map(|file| Some((file, pointer(tx, file)?, class_of(tx, file)?))).collect();
    let live_size = pack(tx, id).map_or(0, |pack| pack.live_size);
    if files.iter().all(|(file, ..)| trees::of_inode(tx, *file).is_none()) {
        return reply(SmallFileReply::Members { files, live_size });
    }
    let member = |(file, pointer, storage)| (file, pointer, PackClass { storage, tree: trees::of_inode(tx, file) });
    reply(SmallFileReply::MembersIn { files: files.into_iter().map(member).collect(), live_size })
}
