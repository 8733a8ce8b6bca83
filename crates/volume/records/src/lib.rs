//! The records of services that more than one crate reads, each declared once with its key. Design:
//! `docs/design/services.md`.
//!
//! A record that only one crate reads stays in that crate. So does everything that a service does with these: this
//! crate has their types, their keys, and the few reads, guards and meters that the data path shares with
//! `cairn-admin`.

pub mod acl;
pub mod attachments;
pub mod backups;
pub mod billing;
pub mod claims;
pub mod csi;
pub mod disaster;
pub mod exports;
pub mod ha;
pub mod hardening;
pub mod hosts;
pub mod iscsi;
pub mod keys;
pub mod locks;
pub mod maintenance;
pub mod mirrors;
pub mod moves;
pub mod nvme;
pub mod peers;
pub mod ports;
pub mod recovery;
pub mod s3;
pub mod sectors;
pub mod snapshot_readers;
pub mod tracked;
pub mod turns;
pub mod users;
pub mod volumes;

/// A random identifier of 16 hexadecimal digits, as in the keys of records.
pub fn new_id() -> String {
    cairn_types::hex::encode(&cairn_env_real::random_bytes::<8>())
}
