//! File system operations, one file per group.

pub mod acl;
pub mod attr;
pub mod dir;
pub mod file;
pub mod flags;
pub mod name;
pub mod privileges;
pub mod range;
pub mod space;
pub mod stale_lookup;
pub mod subdirectory;
pub(crate) mod times;
pub mod unnamed;
