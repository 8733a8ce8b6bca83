//! File system operations, one file per group.

pub(crate) mod attr;
pub(crate) mod dir;
pub(crate) mod file;
pub(crate) mod name;
pub(crate) mod privileges;
pub(crate) mod range;
pub(crate) mod removed_dirs;
pub(crate) mod stale_lookup;
