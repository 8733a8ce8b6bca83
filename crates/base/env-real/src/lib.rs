//! The real shell: drives any [`cairn_wire::Process`] with sockets, an io_uring and the clocks of this machine.
//!
//! One [`Reactor`] lives on one thread. Sockets belong to epoll, through tokio or the [`event_loop`], and disks to one
//! ring; both were measured best on their own ground (`docs/design/runtime.md`). Invariants kept here:
//! - a process is stepped by one task at a time and never from inside its own step;
//! - a link is authenticated before its [`Up`](cairn_wire::NetEvent::Up), and nothing follows its `Down`;
//! - a disk request completes exactly once, within its deadline, and its memory outlives the kernel's use of it;
//! - memory per link and per disk is bounded, before authentication to a few kilobytes.
//!
//! Start reading at [`reactor`], then [`ring`] for disks and [`link`] for sockets. Cores get the time from here; only
//! the FUSE front end (times of files) and tools ask the system for it as well. `unsafe` stands only in [`sys`],
//! [`ring`], [`shared_memory`], [`workers`], [`event_loop`] and one line of [`coroutine`].

mod awake;
mod boot;
pub mod clock;
pub mod coroutine;
pub mod cutter;
mod device;
mod discard;
pub mod disk;
pub mod event_loop;
mod file;
mod fill;
mod level;
pub mod life_lock;
mod link;
pub mod log;
pub mod metrics;
pub mod networks;
pub mod offline;
pub mod panics;
mod polling;
pub mod raw_keys;
pub mod reactor;
mod ring;
pub mod runtime;
pub mod shared_memory;
pub mod simulated;
mod socket;
mod sys;
mod task;
mod tcp;
mod timer;
mod tls;
pub mod trust;
pub mod workers;

pub use awake::keep_cores_awake;
pub use boot::boot_id;
pub use coroutine::{CoroutineProcess, wait_for};
pub use device::stable_name;
pub use discard::DiscardHandle;
pub use disk::{Disk, DiskOptions, OpenDiskError};
pub use file::{InBackground, is_locked_by_live_process, put_in_place, remove_unfinished, replace_file, sync_parent};
pub use level::release_level;
pub use offline::OfflineDisk;
pub use polling::is_polling;
pub use reactor::{Identity, Reactor, ReactorConfig, ReactorOptions, Stats, Stopped, block_on_local};
pub use sys::{drop_cached, free_bytes, random_bytes, reserve_range};
pub use task::{run_local, spawn_local};
/// For the fuzz target of TLS records.
#[doc(hidden)]
pub use tls::{Opened, Opener, RecordError, TrafficKey};
