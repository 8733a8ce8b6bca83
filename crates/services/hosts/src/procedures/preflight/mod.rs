//! What is looked at before a server is made: its place on the disk, whether its address stays, and whether it and the
//! others reach each other.

mod alignment;
mod lent_address;
mod reachability;

pub use alignment::warn_about_alignment;
pub use lent_address::warn_about_lent_address;
pub use reachability::warn_about_reachability;
