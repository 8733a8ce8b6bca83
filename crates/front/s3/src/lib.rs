//! The S3 gateway. Guide: `docs/guide/s3.md`. Design: `docs/design/s3.md`.
//!
//! `s3s` routes requests and handles XML, and `cairn-objects` stores. A request passes `server`, `service`,
//! `signatures` and `router`, and then one function in `ops`, which asks `permissions`. [`direct`] calls those
//! functions for the management service and the command line.

#[macro_use]
mod error;

mod acl;
pub mod admission;
mod attributes;
mod blocked_encryption;
mod call;
mod controls;
mod cors;
mod digests;
pub mod direct;
mod documents;
mod encryption;
mod health;
mod history;
mod keepalive;
mod lifecycle;
mod metering;
mod metrics;
mod ops;
mod permissions;
#[doc(hidden)] // Public for its fuzz targets.
pub mod request;
mod router;
mod server;
mod service;
mod signatures;
pub mod signer;
mod website;

pub use server::{Options, serve};

/// The region of a bucket that was created without one. Signatures for any region are accepted.
const REGION: &str = "us-east-1";
