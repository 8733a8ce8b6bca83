//! File system operations, one file per group.

pub mod acl;
pub mod allocate;
pub mod attr;
pub(crate) mod attr_cache;
pub mod dir;
pub mod file;
pub mod flags;
pub mod name;
pub mod privileges;
pub mod range;
mod read;
pub(crate) mod setattr;
pub mod space;
pub mod stale_lookup;
pub mod subdirectory;
pub(crate) mod survival;
pub(crate) mod unlink;
pub mod unnamed;
pub(crate) mod write;
pub(crate) mod xattr;
