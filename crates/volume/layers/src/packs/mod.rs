//! Packs: append-only volumes that hold the contents of small files. Design: `docs/design/small-files.md`. Format:
//! `docs/formats/packs.md`.
//!
//! Invariants:
//! - P4: [`PackWriter`] hands out a pointer only to a record that is durable on every replica.
//! - P5: the records of a pack follow each other without a gap, so that no content is ever parsed as a header.
//! - P6: [`PackReader`] returns only content that has the checksum of its pointer. So it needs no lease.

mod cipher;
mod index;
mod measure;
mod reader;
pub mod record;
mod writer;

pub use cipher::record_cipher;
pub use index::index_packs;
pub use reader::PackReader;
pub use writer::{NewRecord, PackWriter, Placed};
