//! Disk image formats: detection, and a reader and a writer of qcow2. Format: `docs/formats/images.md`.
//!
//! Nothing here opens a file, so an image cannot make a reader follow a name in it. Memory does not depend on what a
//! header claims (I19).

mod detect;
mod disk;
mod error;
pub mod qcow2;
mod superblocks;

pub use detect::{Format, HEAD_SIZE, detect};
pub use disk::{TABLE_SIZE, check_whole, states_size};
pub use error::ImageError;
