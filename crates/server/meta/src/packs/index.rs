//! Takes in the records that a client finds in packs after a recovery. Rules: `docs/design/small-files.md`.

use super::{change_sums, make_bare, pack, pointer, put_pack, reconsider, set_pointer, sums};
use crate::command::Answer;
use crate::layers::whole_blocks;
use crate::namespace::tree::NewInode;
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::kv::Kv;
use crate::storage::record::Inode;
use crate::storage::versioned::decode_row;
use crate::stripes::own_family;
use cairn_types::{ClientId, InodeId, VolumeId};
use cairn_wire::mds::jobs::JobKind;
use cairn_wire::mds::small_files::{PACK_BIT, Pointer};
use cairn_wire::mds::{InodeKind, MdsError, MdsReply};

/// Packs that one step of the search reads.
const PAGE_MAX: usize = 1024;

pub(crate) fn queue_index<K: Kv>(meta: &mut Meta<K>) -> u64 {
    meta.queue_job(JobKind::Index, "the packs".to_owned(), own_family(VolumeId(PACK_BIT)))
}

/// The first pack above `after` that is not indexed, and the offset from which it is not.
pub(super) fn next<K: Kv>(meta: &Meta<K>, mut after: VolumeId) -> Option<(VolumeId, u64)> {
    while sums(meta).recovered_ns > 0 {
        let page = meta.kv.scan(&keys::one(keys::PACK, after.0.saturating_add(1)), &[keys::PACK + 1], PAGE_MAX);
        let mut packs = page.iter().map(|(key, row)| (VolumeId(keys::number(key, 1)), decode_row::<super::Pack>(row)));
        if let Some((id, pack)) = packs.find(|(_, pack)| pack.is_unindexed) {
            return Some((id, pack.end));
        }
        after = VolumeId(keys::number(&page.last()?.0, 1));
    }
    None
}

pub(super) fn add<K: Kv>(
    meta: &mut Meta<K>,
    (id, from): (VolumeId, u64),
    records: &[(InodeId, Pointer)],
    is_last: bool,
) -> Answer {
    if records.iter().any(|(_, record)| record.pack != id || record.len == 0) {
        return Err(MdsError::Invalid("a record is empty or of another pack".into()));
    }
    // Another client may have been faster.
    if pack(meta, id).is_none_or(|row| !row.is_unindexed || row.end != from) {
        return Ok(MdsReply::Done);
    }
    records.iter().for_each(|(file, record)| adopt(meta, *file, *record));
    let mut row = pack(meta, id).expect("a pack that is not indexed stays");
    row.end = records.iter().map(|(_, record)| record.end()).fold(row.end, u64::max);
    row.is_unindexed = !is_last;
    put_pack(meta, id, &row);
    reconsider(meta, id);
    Ok(MdsReply::Done)
}

/// Points a file to a record, unless the file has something newer.
fn adopt<K: Kv>(meta: &mut Meta<K>, mut file: InodeId, record: Pointer) {
    if pointer(meta, file).is_some_and(|old| old.has_content_of(&record)) {
        return set_pointer(meta, file, Some(record));
    }
    let recovered_ns = sums(meta).recovered_ns;
    let is_changed = |meta: &Meta<K>, file: InodeId| {
        let Ok(inode) = meta.file_inode(VolumeId::of_inode(file)) else { return true };
        let attr = inode.attr(file);
        inode.lease.exclusive.is_some() || attr.mtime_ns.min(attr.ctime_ns) > recovered_ns
    };
    // A file that was written after the recovery stays as it is, and what it lacked is kept beside it.
    if is_changed(meta, file) {
        match nameless(meta, file, record).filter(|other| !is_changed(meta, *other)) {
            Some(other) => file = other,
            None => return,
        }
    }
    let (volume, mut inode) = (VolumeId::of_inode(file), meta.inode(file).expect("just found"));
    let is_newer = pointer(meta, file).map_or(inode.chunks == 0, |old| old.stamp_ns < record.stamp_ns);
    if is_newer && meta.refuse_if_layered(volume).is_ok() && meta.key_of(file) == record.key {
        (inode.size, inode.allocated) = (record.len.into(), whole_blocks(record.len.into()));
        inode.set_mtime(record.stamp_ns.min(recovered_ns));
        meta.put_inode(file, &inode);
        set_pointer(meta, file, Some(record));
    }
}

/// The file that stands for `file` among those without a name. A new one is empty, and has the class of the pack.
fn nameless<K: Kv>(meta: &mut Meta<K>, file: InodeId, record: Pointer) -> Option<InodeId> {
    let directory = (InodeId::ROOT.0 + 1..PACK_BIT).contains(&file.0).then(|| directory(meta))??;
    let (name, now_ns) = (format!("volume-{}", file.0), sums(meta).recovered_ns);
    if let Some(entry) = meta.entry(directory, name.as_bytes()) {
        return Some(entry.inode);
    }
    meta.globals.next_inode = meta.globals.next_inode.max(file.0 + 1);
    let file = if meta.kv.get(&keys::inode(file)).is_none() { file } else { InodeId(meta.fresh_id()) };
    meta.add_entry(directory, name.as_bytes(), file, InodeKind::File).ok()?;
    let mut parent = meta.inode(directory).expect("just found");
    parent.size += 1;
    meta.put_inode(directory, &parent);
    meta.put_inode(file, &Inode::new(InodeKind::File, 0o600, 0, 0, meta.data_inode(record.pack).policy, now_ns));
    let encoding = pack(meta, record.pack).and_then(|pack| pack.class.encoding);
    meta.change_extras(VolumeId::of_inode(file), |extras| extras.encoding = encoding);
    record.key.into_iter().for_each(|key| make_bare(meta, file, key));
    meta.globals.inodes += 1;
    Some(file)
}

/// The directory for files without a name. It is made when the first one is found.
fn directory<K: Kv>(meta: &mut Meta<K>) -> Option<InodeId> {
    if let Some(known) = sums(meta).recovered_into.filter(|id| meta.named_directory(*id).is_ok()) {
        return Some(known);
    }
    let name = crate::recover::directory_name(meta);
    let new = NewInode { kind: InodeKind::Directory, mode: 0o700, uid: 0, gid: 0, rdev: 0, text: Vec::new() };
    let created = meta.create(ClientId(0), InodeId::ROOT, name.as_bytes(), new, false, meta.globals.wall_ns);
    let Ok(MdsReply::CreatedIn { attr, .. }) = created else { return None };
    change_sums(meta, |sums| sums.recovered_into = Some(attr.inode));
    Some(attr.inode)
}
