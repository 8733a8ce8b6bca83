//! The client core against real chunk servers and the real metadata state machine, in virtual time.

// These tests mostly compute, so they are optimized.

mod damaged;
mod data;
mod dead_servers;
mod faults;
mod full;
mod given_up;
mod hand_over;
mod lost_lease;
mod moved_chunks;
mod pauses;
#[cfg(feature = "planted")]
mod plants;
mod random_faults;
mod short_logs;
mod small_files;
mod unserved;
mod world;
