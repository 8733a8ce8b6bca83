//! What is stored on a target: `docs/formats/backup.md`. The parsers take any bytes.

pub(crate) mod attributes;
mod blocks;
mod bundle;
mod catalogue;
pub(crate) mod codec;
mod index;
mod manifest;
pub(crate) mod rows;

pub use attributes::StorageAttributes;
pub(crate) use blocks::Blocks;
pub use bundle::Bundle;
pub use catalogue::{CataloguePage, Content, RowRef};
pub(crate) use catalogue::{Row, Value};
pub(crate) use index::{Change, Part, Share};
pub use index::{Page, Reference, Root};
pub use manifest::Manifest;
pub(crate) use manifest::{ArchiveRecord, BackupId, SHOWN_DIGITS, Series, SnapshotRecord, SourceKind};
pub(crate) use manifest::{SHARING_VERSION, VERSION, VolumeSettings};
pub use rows::{Entry, Node, version_key, version_of};

/// Bytes of a volume whose blocks go into one object.
pub(crate) const SEGMENT_SIZE: u64 = 1 << 20;
/// Bytes of a volume that one page of the index describes.
pub(crate) const PAGE_SPAN: u64 = 1 << 30;

/// Why data from a target cannot be parsed. The text continues a sentence that names the object or the listing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(pub(crate) String);
