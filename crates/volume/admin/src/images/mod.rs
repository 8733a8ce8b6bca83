//! Imports and exports volumes as raw and qcow2 images. Format: `docs/formats/images.md`.
//!
//! An import fills a temporary volume, which gets its name once it is complete and durable. An export reads a snapshot.
//! Whatever a dead process has left of either is removed by [`sweep`].

mod encoder;
mod error;
mod export;
mod filler;
mod import;
mod input;
mod leftovers;
mod output;
mod writers;

pub use cairn_image::Format;
pub use error::{ImageTransferError, Result};
pub use export::{Plan, Snapshot, Subject, export};
pub use import::{Import, Imported, check_import, import, import_export};
pub use input::Input;
pub use leftovers::sweep;
pub use output::Output;

pub use leftovers::{SNAPSHOT_PREFIX, is_record};

/// The bytes that are read or written at once.
const PIECE_SIZE: usize = 1 << 20;

/// How far a step of a transfer has come.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// What is being done, such as `importing`.
    pub step: &'static str,
    /// The bytes that are done.
    pub done: u64,
    /// The bytes of the whole step, unless they come from a pipe.
    pub total: Option<u64>,
}

/// A progress callback, which may be called for every piece.
pub type OnProgress<'a> = &'a dyn Fn(Progress);

/// The outcome of `work`, unless `stop` ends first.
async fn unless_stopped<T>(stop: impl Future<Output = ()>, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        biased;
        () = stop => Err(ImageTransferError::Interrupted),
        outcome = work => outcome,
    }
}
