//! The file namespace: directories, inodes and renames.

pub(crate) mod clone;
pub(crate) mod flags;
pub(crate) mod inodes;
pub(crate) mod rename;
pub(crate) mod storage;
pub(crate) mod times;
pub(crate) mod tree;
pub(crate) mod unnamed;
