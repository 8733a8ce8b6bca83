//! The iSCSI target.
