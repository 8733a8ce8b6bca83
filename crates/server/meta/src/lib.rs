//! The metadata state machine: namespace, volumes, leases, chunk maps, chunk servers, repair planning.
//!
//! [`Meta`] is a deterministic function of the log: no clock, no randomness, no hash order, no IO. Time comes with the
//! commands. Its state is an ordered store ([`Kv`]) plus a few resident records that are written to it at checkpoints;
//! a server starts from its last checkpoint and replays the log from there. See `docs/design/metadata.md` and
//! `docs/formats/metadata.md`.
//!
//! Invariants, asserted where they could break:
//! - a refused call changes nothing (a violation logs an event and fails [`Meta::check`]);
//! - I6 an exclusive lease has one holder, and each exclusive grant a fresh epoch;
//! - I7 a replica set changes only together with the version of its chunk;
//! - rule 13: a chunk never loses its last current replica;
//! - I8 the chunk counters match the states of the chunks;
//! - I9 no two shards of a stripe group are placed in one failure domain;
//! - I11 equal log index, equal digest, on every server;
//! - I15 nothing of a level above the cluster's is logged or written;
//! - I18 a numbered call takes effect once.
//!
//! Start at [`Meta`] in `state.rs`, which dispatches each [`Command`]. `tx.rs` writes the records, `volume/chunks.rs`
//! maintains the chunk maps, and [`recover`] rebuilds lost metadata. Timers use the *tick clock*,
//! [`record::Globals::clock_ns`], which advances only with [`Command::Tick`].

mod archive;
mod check;
mod clock_steps;
mod command;
pub mod config;
mod damage;
mod directory_quotas;
mod directory_snapshots;
mod handlers;
mod jobs;
mod layers;
mod level;
mod monitor;
mod moves;
mod namespace;
mod nodes;
mod packs;
mod projects;
pub mod quota;
pub mod recover;
mod redundancy;
pub mod safeguards;
mod services;
pub mod since;
mod state;
mod storage;
mod stripes;
mod tx;
mod userkv;
mod volume;

pub use command::{
    Answer, Applied, Command, CommandError, MetaEffect, Recipient, TICK_HALVINGS_MAX, TICK_HALVINGS_OVERLOADED,
    TICK_HELD,
};
pub use namespace::inodes::SIZE_MAX;
pub use nodes::comparison::Expected;
pub use nodes::lost_writes::LostWrites;
pub use nodes::servers::REPORT_MAX;
pub use projects::{HostView, clear_grants, hide_pass_key, limited_hosts, refusal_for_limited_hosts, renew_pass_key};
pub use redundancy::placement;
pub use redundancy::reach::FailingPaths;
pub use services::{delete_service_value, edit_service_value, put_service_value, service_key, service_values};
pub use state::Meta;
pub use storage::kv::{BaseKv, Kv, MemKv, Memtable, Overlay, Pairs};
pub use storage::{record, schema, tiers, versioned};
pub use userkv::KV_KEY_MAX;
pub use volume::kinds::BLOCK_VOLUME_EPOCH;
pub use volume::minimum::MinimumCheck;
