//! The FUSE front end: a cluster's namespace as a file system of this host.
//!
//! [`mount()`] joins the kernel to a client. `kernel` turns requests into jobs on the client's
//! thread, where [`cairn_vfs`] carries them out. The guide is `docs/guide/mount.md`.
//!
//! Invariants: no session thread ever waits for another; no lock is held across I/O; a reply is sent exactly once, from
//! the completion of what it answers.

mod abort_guard;
pub mod driver;
mod kernel;
mod lock_holders;
pub mod mount;
mod mount_table;
pub mod options;
mod remount;

pub use cairn_vfs::backend;
pub use cairn_vfs::client::{ClientRunner, SharingRunner};
pub use mount::{EndError, Ender, MountError, Mounted, mount_with};
pub use mount_table::MountEntry;
pub use options::{MountArgs, MountArgsError, MountOptions, parse_mount_args};
pub use remount::{ignored_by_remount, remount};

/// Mounts the cluster that `client` is connected to. The client ends with the mount. It must have been started with
/// [`cairn_client::OnNoSpace::Fail`]: where writes wait for room, the mount does the waiting.
///
/// # Errors
/// [`MountError`] when the log file or the kernel refuses.
pub fn mount(client: cairn_client::Client, options: &MountOptions) -> Result<Mounted, MountError> {
    mount_with(std::sync::Arc::new(ClientRunner(client)), options)
}
