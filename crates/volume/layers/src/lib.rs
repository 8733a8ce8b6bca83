//! Snapshots, clones, erasure coding and limits, built above the client. Design: `docs/design/layers.md` and
//! `docs/design/erasure-coding.md`.
//!
//! A volume is a chain of *layers*, each stored in a volume of the core. Only the *head* takes writes. This crate does
//! no I/O and reads no clock: everything goes through a [`Backend`], so that the simulator runs the same code as the
//! front ends.
//!
//! Invariant I13: a frozen layer is a crash-consistent cut and always reads the same, whatever becomes of other layers.
//!
//! Start at [`Cluster::open`] for the data path, [`admin`] for what operators do, and [`jobs`] for what agents do.

pub mod admin;
pub mod arrival;
mod backend;
mod blocks;
mod cluster;
mod error;
mod geometry;
pub mod index;
pub mod jobs;
mod open_layer;
pub mod packs;
mod read;
pub mod stream;
mod units;
mod volume;

pub use backend::{Backend, CipherFuture, Lease, LeaseDone};
pub use cairn_cipher::Xts;
pub use cluster::Cluster;
pub use error::Error;
pub use volume::{FileHolder, Intent, Volume};
