//! File semantics over a cluster's namespace, for the FUSE and NFS front ends.
//!
//! [`core::Core`] holds the state of one mount on the client's thread, and [`ops`] has its operations. Start at
//! [`file::table`], whose invariants F1 to F6 govern the leases of open files.
//!
//! Invariants: nothing blocks; no `RefCell` is borrowed across a call into the backend; each operation calls its
//! completion exactly once. Front ends check permissions.

pub mod acl;
pub mod backend;
pub mod client;
pub mod convert;
pub mod core;
pub mod file;
pub mod kernel;
mod layered;
pub mod locks;
pub mod log;
pub mod ops;
mod quotas;
pub mod sharing;
pub mod small;
pub mod snapshots;

pub use nix::errno::Errno;

/// Starts an operation and waits for its completion.
///
/// # Errors
/// That of the operation, or `EIO` if the mount ended first.
pub async fn completion<T: 'static>(start: impl FnOnce(core::Done<T>)) -> Result<T, Errno> {
    let (sender, outcome) = tokio::sync::oneshot::channel();
    start(Box::new(move |result| drop(sender.send(result))));
    outcome.await.unwrap_or(Err(Errno::EIO))
}
