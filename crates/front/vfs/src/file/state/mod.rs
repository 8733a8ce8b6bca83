//! The parts of a [`File`](super::table::File). Each keeps its fields private and checks its share of F1 to F6.
//!
//! A part calls neither the backend nor a completion. It returns the waiters that may go on, and the caller runs them.

pub(crate) mod attributes;
pub(crate) mod handles;
pub(crate) mod lease;
pub(crate) mod pages;
pub(crate) mod protection;
pub(crate) mod sharing;
pub(crate) mod writes;
