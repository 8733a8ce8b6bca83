//! Takes the size of a file from its replicas, after its last writer died or lost its lease (F8).
//!
//! Replicas store whole blocks, so the file is taken to end after its last byte that is not zero. Writers see to
//! it that this is right ([`crate::ops::survival`]).

use crate::Errno;
use crate::backend::Volume;
use crate::convert::{FILE_SIZE_MAX, block_errno};
use crate::file::concat::join;
use crate::file::leases::Leases;
use crate::operation::callback;
use cairn_env::block::{BlockOp, BlockReply, Extent};
use cairn_types::{BLOCK_SIZE_U64, InodeId};
use cairn_wire::mds::{SetAttr, ask};

/// The bytes that are read at once in search of the end.
const READ_SIZE_MAX: u64 = 256 << 10;

impl Leases {
    /// Extends the file over the data past its recorded end. That data is durable, because the client has reconciled
    /// the replicas. After a failure it counts as stale (F6).
    pub(super) async fn recover_size(&self, inode: InodeId, volume: &dyn Volume) -> Result<(), Errno> {
        let recorded = volume.size();
        let extents = data_from(volume, recorded).await?;
        // Only zeros lie past the size from here on, so later readers need not look again.
        let settled = SetAttr { remains_zeroed: true, ..SetAttr::default() };
        let Some(size) = end_of_data(volume, &extents).await? else {
            return self.ask_directly(ask::SetAttr { inode, set: settled }).await.map(drop);
        };
        let added: u64 = extents.iter().map(|extent| extent.len - extent.len % BLOCK_SIZE_U64).sum();
        let stored = self.ask_directly(ask::GetAttr { inode }).await?;
        let set = SetAttr {
            grow_to: Some(size),
            allocated: Some((stored.allocated + added).min(size.next_multiple_of(BLOCK_SIZE_U64))),
            mtime_ns: Some(self.context.backend.wall_ns()),
            ..settled
        };
        self.ask_directly(ask::SetAttr { inode, set }).await?;
        volume.set_size(size);
        self.context.log.line(format_args!("{inode}: recovered {} bytes that its last writer added", size - recorded));
        Ok(())
    }

    /// The change is that of the last writer. So a lost lock does not forbid it, and it is news to the kernel.
    async fn ask_directly<R: ask::Request>(&self, request: R) -> Result<R::Reply, Errno> {
        let answer = callback(|done| self.context.backend.call(request.into(), done)).await;
        answer.and_then(R::read).map_err(|error| self.context.errno_of(&error))
    }
}

async fn run(volume: &dyn Volume, op: BlockOp) -> Result<BlockReply, Errno> {
    callback(|done| volume.submit(op, done)).await.map_err(|error| block_errno(&error))
}

/// The extents with data from `offset` on.
async fn data_from(volume: &dyn Volume, mut offset: u64) -> Result<Vec<Extent>, Errno> {
    let mut found = Vec::new();
    while offset < FILE_SIZE_MAX {
        let listed = run(volume, BlockOp::Extents { offset, len: FILE_SIZE_MAX - offset }).await?;
        let BlockReply::Extents(extents) = listed else { return Err(Errno::EIO) };
        offset = extents.last().map_or(FILE_SIZE_MAX, |last| last.offset + last.len);
        found.extend(extents.into_iter().filter(|extent| extent.data));
    }
    Ok(found)
}

/// The offset after the last byte of `extents` that is not zero.
async fn end_of_data(volume: &dyn Volume, extents: &[Extent]) -> Result<Option<u64>, Errno> {
    for extent in extents.iter().rev() {
        let mut end = extent.offset + extent.len;
        while end > extent.offset {
            let offset = end.saturating_sub(READ_SIZE_MAX).max(extent.offset);
            let read = run(volume, BlockOp::Read { offset, len: (end - offset) as u32 }).await?;
            let BlockReply::Data(pieces) = read else { return Err(Errno::EIO) };
            if let Some(last) = join(pieces.into_vec()).iter().rposition(|byte| *byte != 0) {
                return Ok(Some(offset + last as u64 + 1));
            }
            end = offset;
        }
    }
    Ok(None)
}
