//! The file namespace: directories, inodes and renames.

mod clone;
mod flags;
pub(crate) mod inodes;
pub(crate) mod rename;
mod storage;
pub(crate) mod tree;
pub(crate) mod unnamed;
