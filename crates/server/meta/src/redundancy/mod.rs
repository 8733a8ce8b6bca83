//! Replica placement, repair and rebalancing.

pub(crate) mod background;
pub(crate) mod colocation;
pub(crate) mod damaged;
pub(crate) mod hybrid;
pub(crate) mod load_balance;
pub(crate) mod locality;
pub(crate) mod old_copies;
pub(crate) mod orders;
pub(crate) mod out_of_space;
pub mod placement;
pub(crate) mod probation;
pub(crate) mod queue;
pub(crate) mod reach;
pub(crate) mod rebalance;
pub(crate) mod relocate;
pub(crate) mod repair;
pub(crate) mod reserve;
pub(crate) mod unwritten;
pub(crate) mod upkeep;
