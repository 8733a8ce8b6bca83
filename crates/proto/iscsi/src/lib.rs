//! The iSCSI and SCSI protocols without sockets.
