//! The sizes of block volumes. Only the metadata and the headers of layers record them, and not the chunks.

use super::{RecoverError, Recovery};
use crate::volume::kinds::{Kind, kind_of};
use cairn_types::{BLOCK_SIZE_U64, InodeId, VolumeId};
use cairn_wire::mds::InodeKind;
use cairn_wire::mds::layers::LAYERED_SIZE_MAX;
use std::collections::BTreeSet;

impl Recovery<'_> {
    /// Reports the users' block volumes whose ids the old state had not given out.
    pub(super) fn report_new_volumes(&mut self, next_id: u64) {
        let is_of_service = |volume: VolumeId| {
            self.meta.tx.inode(InodeId(volume.0)).is_ok_and(|inode| kind_of(inode.lease.epoch) == Kind::Service)
        };
        let new = self.report.nameless.iter().filter(|it| it.block_volume && it.volume.0 >= next_id);
        self.report.new_volumes = new.filter(|it| !is_of_service(it.volume)).map(|it| it.name.clone()).collect();
    }

    /// Gives volumes the sizes that the operator has named, and reports those that evidently need one.
    pub(super) fn settle_sizes(&mut self) -> Result<(), RecoverError> {
        let nameless: BTreeSet<VolumeId> = self.report.nameless.iter().map(|it| it.volume).collect();
        let changed: BTreeSet<VolumeId> = self.grown.keys().chain(&nameless).copied().collect();
        let mut given = self.options.sizes.clone();
        for (id, inode) in &mut self.inodes {
            let volume = VolumeId::of_inode(*id);
            if inode.kind != InodeKind::Volume || inode.is_hidden() || self.heads.contains_key(&volume) {
                continue;
            }
            let name = String::from_utf8_lossy(&inode.text).into_owned();
            match given.remove(&name).or_else(|| given.remove(&volume.0.to_string())) {
                Some(size)
                    if size.is_multiple_of(BLOCK_SIZE_U64)
                        && (inode.size.max(1)..=LAYERED_SIZE_MAX).contains(&size) =>
                {
                    inode.size = size;
                }
                Some(_) => return Err(RecoverError::BadSize { name, min: inode.size }),
                None if !changed.contains(&volume) || kind_of(inode.lease.epoch) == Kind::Service => {}
                None => {
                    if nameless.contains(&volume) {
                        inode.size = inode.size.max(1).next_multiple_of(inode.policy.chunk_size());
                    }
                    self.report.unknown_sizes.push((volume, name, inode.size));
                }
            }
        }
        given.into_keys().next().map_or(Ok(()), |name| Err(RecoverError::SizeNotAsked(name)))
    }
}
