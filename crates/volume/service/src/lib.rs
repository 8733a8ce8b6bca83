//! What services build on. Design: `docs/design/services.md`.
//!
//! - [`Handle`] reaches a client from any thread, and [`SharedVolume`] an open volume.
//! - [`VolumeThreads`] spreads a gateway's volumes over threads, and [`Remote`] reaches their values.
//! - [`Store`] keeps a service's records in the cluster, as versioned JSON with transactions.
//! - [`table`] reads them on the client's thread, and [`operation`] has the error of operations on them.
//! - [`Subscription`] follows the changes of the metadata.
//! - [`Leadership`] picks one instance of a service for work that must not run twice.
//! - [`Duty`] runs background work, and [`schedule`] starts work when it is due.
//! - [`AgreedClock`] says whether anything may expire now.
//! - [`queue`] keeps the jobs of a service, and [`mailbox`] asks other hosts.

pub mod clock;
pub mod cluster_secret;
mod code;
pub mod consent;
pub mod duty;
mod error;
mod feed;
mod handle;
mod leadership;
pub mod mailbox;
pub mod operation;
pub mod queue;
mod remote;
pub mod schedule;
pub mod secrets;
mod state_pages;
mod store;
pub mod table;
mod threads;
mod volume;

pub use cairn_wire::mds::services::Change;
pub use clock::AgreedClock;
pub use code::Code;
pub use duty::{Backoff, Duty};
pub use error::Error;
pub use feed::{Changes, Subscription};
pub use handle::{Handle, Local};
pub use leadership::Leadership;
pub use remote::{Callbacks, Remote};
pub use state_pages::{StatePage, StatePages};
pub use store::{Batch, Record, Store, Stored};
pub use threads::VolumeThreads;
pub use volume::SharedVolume;
