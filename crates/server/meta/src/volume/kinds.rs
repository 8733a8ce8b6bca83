//! The kind of a volume as its epochs show it. Chunk servers store epochs, and nothing else that tells a file from a
//! block volume. Format: `docs/formats/metadata.md`.

use cairn_types::Epoch;

/// The epoch of a block volume before its first lease. No file has that many.
pub const BLOCK_VOLUME_EPOCH: Epoch = Epoch(1 << 40);
const SERVICE_VOLUME_EPOCH: Epoch = Epoch(1 << 41);
const SERVICE_PREFIX: &str = ".cairn-";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A file, or a block volume from before level 7.
    Unknown,
    Block,
    /// A block volume of a service, which knows its name and its size.
    Service,
}

pub(crate) fn first_epoch(name: &str) -> Epoch {
    if name.starts_with(SERVICE_PREFIX) { SERVICE_VOLUME_EPOCH } else { BLOCK_VOLUME_EPOCH }
}

pub(crate) fn kind_of(epoch: Epoch) -> Kind {
    if epoch >= SERVICE_VOLUME_EPOCH {
        Kind::Service
    } else if epoch >= BLOCK_VOLUME_EPOCH {
        Kind::Block
    } else {
        Kind::Unknown
    }
}
