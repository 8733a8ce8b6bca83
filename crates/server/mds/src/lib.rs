//! The metadata server: consensus and the metadata state machine glued into one [`cairn_wire::Process`], and its shell.
//!
//! A call that changes something becomes a command in the log, is applied by every server, and is answered by the
//! leader once applied there. A read waits for a read index and is answered from the state. What only the leader needs
//! to know (who renewed when, statistics of the last heartbeats) never enters the log. The state is an overlay over a
//! durable [`base`] image; the log before the image is compacted away.
//!
//! Start at [`MdsCore`] in `core.rs`. It dispatches events, applies the log, and runs the sequences that span several
//! concerns. Each concern is a type with private state, and borrows a `Context` or single parts of it.
//! `dispatch.rs` follows a call from its arrival to its reply.
//!
//! | Concern | Types |
//! |---|---|
//! | Requests in progress, and which are refused | `Calls`, `Admission`, `LevelGate`, `DirectoryLeases` |
//! | The log and the durable state | `Applying`, `Ticks`, `Checkpoint`, `Images`, `Backups`, `LostWritesReporter` |
//! | The other metadata servers | `Group`, `Membership`, `FreeSpace`, `Clocks` |
//! | Expiry and fencing of sessions | `LeaderTasks`, `Contests` |
//! | Failure detection of chunk servers | `Liveness`, `Accusations`, `Marks` |
//! | Partial network failures | `Network`, `Relays`, `Probes` |
//! | Changes and metrics for the services | `Feed`, `Reports` |

mod accusations;
mod admission;
mod applying;
mod archive;
mod backup;
pub mod backup_file;
pub mod base;
mod calls;
mod checkpoint;
mod clocks;
mod comparison;
mod contests;
mod context;
pub mod core;
mod directory_leases;
pub mod disaster;
mod dispatch;
mod enforcement;
mod feed;
mod free_space;
mod group;
mod idle;
mod image;
pub mod image_file;
mod image_sender;
mod leader_tasks;
mod levels;
mod limited;
mod liveness;
mod lost_writes;
mod marks;
mod membership;
mod network;
mod plans;
mod probe;
mod raise;
pub mod redb_base;
mod reports;
pub mod repository;
pub mod shell;
mod standby;
mod ticks;

pub use base::{Base, MemBase, Room};
pub use core::{MdsConfig, MdsCore};
