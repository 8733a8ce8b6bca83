//! Snapshot policies: schedules, retention and copies on another tier. Guide: `docs/guide/policies.md`.
//!
//! A policy owns the snapshots whose names begin with `auto-POLICY-` and a time, and never deletes any other. It keeps
//! no schedule of its own: a snapshot is due when the newest one belongs to an earlier period.
//!
//! Start at [`Policy`]; [`run`] applies one, and [`schedule`] does so whenever it is due.

mod calendar;
mod copy;
mod directories;
mod losses;
mod policy;
mod retention;
mod runner;
mod scheduler;

pub use directories::PolicyDirectoryStatus;
pub use losses::check_change;
pub use policy::{
    PREFIX, Policy, PolicyCopy, PolicyError, PolicyInfo, PolicyStatus, RULES_PREFIX, applying, check_name, create,
    delete, get, list, peer_name_key, sender_to, update,
};
pub use retention::{Retention, stamp};
pub use runner::{GROUP_TAG, Hold, PolicyRun, count_expired, hold_key, is_exempt, owns, run, select, time_of};
pub use scheduler::schedule;
