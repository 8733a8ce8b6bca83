//! File semantics over a cluster's namespace, for the FUSE and NFS front ends.
//!
//! [`core::Core`] holds the state of one mount on the client's thread, and [`ops`] has its operations. Start at
//! [`file::table`], whose invariants F1 to F8 govern the leases of open files.
//!
//! The operations are functions of the core. Those of several steps are `async fn`, which `operation` runs. The core
//! consists of parts with private state. Each holds only the parts that it uses, and those are below it:
//!
//! | Layer | Parts |
//! |---|---|
//! | Content | `FileIo`, `BlockCounter` |
//! | Directories and locks | `Directories`, `Locks` |
//! | Callers | `Waits` (killed processes), `Retries` (path walks after `ESTALE`) |
//! | Caches | `AttrCache`, `Xattrs`, `GuestPages`, `LockFileOpens` |
//! | Leases | `Leases`, `DirtyFiles` |
//! | The outside | `MetadataCalls`, `Snapshots`, `QuotaRetries`, `Notifier` (the kernel), `Forwarder` (other mounts) |
//! | Tables | `FileTable`, `HandleTable`, `KernelInodes`, `Context` |
//!
//! Invariants: nothing blocks; no `RefCell` is borrowed across a call into the backend; each operation calls its
//! completion exactly once. Front ends check permissions.

pub use cairn_records::acl;
pub mod backend;
pub mod client;
mod context;
pub mod convert;
pub mod core;
pub mod file;
pub mod hand_over;
pub mod invariants;
pub mod kernel;
mod layered;
pub mod locks;
pub mod log;
mod metadata;
mod operation;
pub mod ops;
mod quotas;
pub mod sharing;
pub mod small;
pub mod snapshots;

pub use nix::errno::Errno;

/// A future that is boxed here, so that the crates that await it do not compile it again.
pub type BoxedFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + 'a>>;

/// Starts an operation from a task, and waits for its completion.
///
/// # Errors
/// That of the operation, or `EIO` if the mount ended first.
pub async fn completion<T: 'static>(start: impl FnOnce(core::Done<T>)) -> Result<T, Errno> {
    let (sender, outcome) = tokio::sync::oneshot::channel();
    start(Box::new(move |result| drop(sender.send(result))));
    outcome.await.unwrap_or(Err(Errno::EIO))
}

/// Runs `work` on `part` in a new task, and completes `done` with its outcome.
fn spawn_operation<P: 'static, T: 'static>(
    part: &std::rc::Rc<P>,
    done: core::Done<T>,
    work: impl AsyncFnOnce(std::rc::Rc<P>) -> Result<T, Errno> + 'static,
) {
    let part = std::rc::Rc::clone(part);
    cairn_env_real::runtime::spawn(async move { done(work(part).await) });
}
