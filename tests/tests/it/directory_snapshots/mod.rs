//! Snapshots of directories.

mod commands;
mod mounts;
