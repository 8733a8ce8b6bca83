//! The metadata server: consensus and the metadata state machine glued into one [`cairn_wire::Process`], and its shell.
//!
//! A call that changes something becomes a command in the log, is applied by every server, and is answered by the
//! leader once applied there. A read waits for a read index and is answered from the state. What only the leader needs
//! to know (who renewed when, figures of the last heartbeats) never enters the log. The state is an overlay over a
//! durable [`base`] image; the log before the image is compacted away.
//!
//! Start at [`core::MdsCore`]; then [`calls`] for what happens to a call, [`duty`] for what a leader does by itself,
//! [`group`] for the other servers, [`checkpoint`] and [`image`] for the durable state, [`room`] for full disks and
//! servers that lag, [`backup`] and [`disaster`] for when it is lost, [`probe`] for firewalls, [`network`] for
//! paths that fail, and [`clocks`] for the agreed time.

mod accusations;
mod admission;
mod applying;
mod backup;
pub mod backup_file;
pub mod base;
mod calls;
mod checkpoint;
mod clocks;
mod comparison;
mod contests;
pub mod core;
mod directory_leases;
pub mod disaster;
mod feed;
mod free_space;
mod group;
mod image;
pub mod image_file;
mod image_sender;
mod leader_tasks;
mod levels;
mod liveness;
mod lost_writes;
mod marks;
mod network;
mod probe;
pub mod redb_base;
mod reports;
pub mod repository;
pub mod shell;
mod standby;
mod ticks;

pub use base::{Base, MemBase, Room};
pub use core::{MdsConfig, MdsCore};
