//! The archive of the metadata log: a base image and the committed entries after it, in a volume on the chunk servers.
//! Design: `docs/design/log-archive.md`. Format: `docs/formats/log-archive.md`.
//!
//! One agent [writes it](run), and `metadata recover` replays what a scan has [found](Found).
//!
//! Invariants:
//! - The newest complete base is never overwritten, nor an entry after it.
//! - A frame is true wherever it lies, because it holds only what was committed.
//! - Frames of two archives are never replayed together.

mod duty;
mod frame;
mod keys;
mod replay;
mod space;
mod writer;

pub use duty::run;
pub use frame::frames_in;
pub use replay::{Archive, Found, Reach, ReplayError};
