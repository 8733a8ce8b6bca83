//! The chunk server: one disk, one process, and the replicas on that disk.
//!
//! [`CsCore`] is the sans-IO process around the chunk store of `cairn-store`: fencing, versions, durable marks,
//! rebuilds, scrub, and the link to the metadata servers. Invariants it guards: I5 (no lower epoch becomes visible once
//! fenced), I7 (only the current version serves or is a source), the exactness of durable marks, and that a replica
//! under rebuild is never taken for a complete one. Start reading at [`core`]; the design is in
//! `docs/design/chunk-server.md`.

mod blocks;
pub mod core;
pub mod device;
mod discard;
pub mod growth;
pub mod index_copy;
pub mod journal;
mod lineage;
mod links;
mod marks;
mod passes;
mod port;
pub mod repository;
pub mod salvage;
pub mod scan;
mod server;
pub mod settings;
pub mod shell;
mod signature;
pub mod tag;

pub use self::core::{CsConfig, CsCore, StartReport, UpkeepConfig};
pub use links::OUTPUT_MAX;
pub use repository::{CsIdentity, FREE_SHARE_PERCENT, MakeCs, Repository, RepositoryError, make_cs, read_identity};
pub use server::CsServer;
pub use shell::{CsRunConfig, CsRunError, RunningCs, run, start};
pub use signature::{find as find_signature, find_store};
