//! The S3 gateway. Guide: `docs/guide/s3.md`. Design: `docs/design/s3.md`.
//!
//! `s3s` parses requests and verifies signatures, and `cairn-objects` stores. This crate is what lies between: a
//! request passes `server`, `service` and `s3s`, and then one function in `ops`, which asks `call` for permission.

#[macro_use]
mod error;

mod acl;
mod attributes;
mod body;
mod call;
mod chunks;
mod cors;
mod digests;
mod documents;
#[doc(hidden)] // Public for its fuzz target.
pub mod form;
mod health;
mod history;
mod lifecycle;
mod metrics;
mod ops;
#[doc(hidden)] // Public for its fuzz target.
pub mod policy;
mod relay;
mod server;
mod service;
mod signatures;
pub mod signer;

pub use server::{Options, serve};

/// The region that the gateway reports. Signatures for any region are accepted.
const REGION: &str = "us-east-1";
