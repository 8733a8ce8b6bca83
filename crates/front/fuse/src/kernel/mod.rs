//! The FUSE side: requests from the kernel and notifications to it.

pub(crate) mod connection;
pub(crate) mod convert;
pub(crate) mod dispatch;
pub(crate) mod invalidations;
pub(crate) mod ioctl;
pub(crate) mod lock_bursts;
pub(crate) mod readers;
pub(crate) mod removed_dirs;
mod replies;
pub(crate) mod snapshot_entries;
