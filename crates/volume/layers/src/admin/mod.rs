//! What operators do with snapshots, clones, templates and jobs.

mod catalog;
mod damage;
mod diff;
mod directory_snapshots;
mod files;
mod snapshots;
mod space;
mod stripes;

pub use catalog::Target;
pub use diff::Diff;
pub use directory_snapshots::SnapshotEntries;
pub use space::{Held, Space, Usage};
