//! The journal on simulated disks: alone against a model of the disk contract, and under the chunk store.

mod contract;
mod damage;
mod rig;
mod store;
