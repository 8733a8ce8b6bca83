//! The target over real sockets, with units in memory.

mod access;
mod commands;
mod endings;
mod fixture;
