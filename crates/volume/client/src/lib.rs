//! The client: volumes over chunks. A library that every front end links; never a second hop on the data path.
//!
//! [`ClientCore`] is the pure part: the session with the metadata servers, leases, chunk maps, replication, reads,
//! flushes, reconciliation, as a [`cairn_wire::Process`] that the simulator drives as it is. [`LocalClient`] runs it on
//! a tokio `current_thread` runtime, [`Client`] on a thread of its own. [`cluster`] finds and writes the cluster files
//! of a host.
//!
//! Invariants this crate answers for (`docs/design/client.md` tells how): a write is acknowledged when every replica of
//! the version in force has it (I1, I3); every request carries epoch and version (I5, I6, I7); overlapping operations
//! are ordered, so that no read sees a half-replicated write (I3); the settled mark never passes a write that a replica
//! may still lose (I1); retried calls take effect once (I18).
//!
//! Start at [`ClientCore`] for the state, at `volume/mod.rs` for the data path.

#![warn(missing_docs)]

mod checksums;
mod close_report;
pub mod cluster;
mod config;
mod core;
mod frozen;
mod handle;
mod io;
mod locality;
mod log_reports;
mod read_pace;
mod reporting;
pub mod roster;
mod servers;
mod session;
mod shell;
mod slow_reports;
mod snapshots;
mod stall;
mod timers;
mod topology;
mod unflushed;
mod unpack;
mod volume;

pub use cairn_env_real::workers::Workers;
pub use close_report::{CloseError, Left, LeftVolume};
pub use config::*;
pub use core::hand_over::SessionBusy;
pub use core::{ClientCore, Completion, Notice, OpenDone, VolumeHandle};
pub use frozen::{FrozenDone, FrozenRead, FrozenReply};
pub use handle::Client;
pub use locality::ReplicaReads;
pub use session::{CallDone, SessionGuard, SessionState};
pub use shell::{LocalClient, LocalVolume};
