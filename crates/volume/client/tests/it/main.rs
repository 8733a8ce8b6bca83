//! The client core against real chunk servers and the real metadata state machine, in virtual time.

mod damaged;
mod data;
mod dead_servers;
mod faults;
mod full;
mod given_up;
mod lost_lease;
#[cfg(feature = "planted")]
mod plants;
mod short_logs;
mod small_files;
mod unserved;
mod world;
