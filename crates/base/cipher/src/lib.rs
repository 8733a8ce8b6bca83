//! Encryption at rest. Design: `docs/design/security.md`. Format: `docs/formats/security.md`.
//!
//! A secret wraps a [`MasterKey`], from which each family of volumes derives its [`Xts`] cipher. This crate does no I/O
//! and generates no randomness.

mod master;
mod xts;

pub use master::{MasterKey, WRAPPED_SIZE};
pub use xts::{UNIT_SIZE, Xts};
