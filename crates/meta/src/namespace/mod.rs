//! The file namespace: directories, inodes and renames.

mod flags;
pub(crate) mod inodes;
pub(crate) mod rename;
pub(crate) mod tree;
