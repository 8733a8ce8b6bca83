//! The I/O types of a *core*, the deterministic state machine of a server or client: buffers, disk requests and their
//! completions. It also has the [`block`] device interface, and [`Output`], a queue of bytes to send.
//!
//! A core never opens a file or a socket. It is stepped with events and leaves *effects* behind; the shell
//! (`cairn-env-real`) or the simulator (`cairn-env-sim`) carries them out. This crate holds the vocabulary both share.

#![warn(missing_docs)]

pub mod block;
pub mod buf;
pub mod disk;
mod output;

pub use buf::{Buf, BufMut, Bufs, Checksums};
pub use disk::{DISK_ALIGNMENT, DiskDone, DiskError, DiskErrorKind, DiskOp, DiskRequest, IoId};
pub use output::Output;
