//! The target over real sockets, with units in memory.

mod access;
mod authentication;
mod commands;
mod endings;
mod fixture;
