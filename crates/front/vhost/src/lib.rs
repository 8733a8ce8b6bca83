//! Serves a block device to a virtual machine over vhost-user-blk. Design: `docs/design/vhost.md`.
//!
//! Start at [`serve`]. Everything runs on the thread of the device, inside a `tokio::task::LocalSet`: `session` answers
//! the control messages, and `queue` moves requests between a virtqueue and the device.
//!
//! Invariants:
//! - A request is completed only after the device answered.
//! - Guest memory is untrusted: every access is checked, and each value is read from it once.
//! - Nothing is written to guest memory after its queue has stopped or its front end has disconnected.
//! - The requests of one front end have ended before those of the next begin.

mod disk;
mod error;
#[doc(hidden)]
pub mod fuzzing;
mod inflight;
mod memory;
mod message;
mod queue;
mod request;
mod ring;
mod server;
mod session;
#[cfg(test)]
mod tests;

pub use disk::Disk;
pub use server::serve;
