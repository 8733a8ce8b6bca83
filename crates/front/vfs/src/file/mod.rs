//! Open files: their leases, I/O, size and times.

pub(crate) mod append_order;
pub mod attr_updates;
pub(crate) mod blocks;
pub(crate) mod change_time;
pub mod concat;
pub mod eof;
pub mod handles;
pub mod io;
pub mod leases;
pub mod out_of_space;
pub(crate) mod state;
pub mod table;
pub(crate) mod turns;

#[cfg(test)]
mod failure_tests;
#[cfg(test)]
mod stateless_tests;
