//! What the file logic knows about the local kernel: its callers and its caches.

pub mod credentials;
pub(crate) mod cut_off;
pub mod dirty_pages;
pub mod interrupts;
pub(crate) mod notifier;
pub mod writeback;
