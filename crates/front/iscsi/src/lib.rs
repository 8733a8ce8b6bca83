//! The iSCSI target of Cairn.
