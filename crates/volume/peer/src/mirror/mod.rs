//! The records of a mirrored volume, and what its sides say to each other.

pub mod checksums;
pub mod message;
pub mod records;
pub mod sectors;
pub mod storage;
