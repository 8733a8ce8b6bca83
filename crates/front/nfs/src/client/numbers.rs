//! The numbers of RFC 8881 that the client and its users need.

/// The numbers of the operations (section 16.2.1).
pub mod op {
    pub const ACCESS: u32 = 3;
    pub const CLOSE: u32 = 4;
    pub const COMMIT: u32 = 5;
    pub const GETATTR: u32 = 9;
    pub const GETFH: u32 = 10;
    pub const LOCK: u32 = 12;
    pub const LOCKT: u32 = 13;
    pub const LOCKU: u32 = 14;
    pub const LOOKUP: u32 = 15;
    pub const OPEN: u32 = 18;
    pub const PUTFH: u32 = 22;
    pub const PUTROOTFH: u32 = 24;
    pub const READ: u32 = 25;
    pub const REMOVE: u32 = 28;
    pub const WRITE: u32 = 38;
    pub const BIND_CONN_TO_SESSION: u32 = 41;
    pub const EXCHANGE_ID: u32 = 42;
    pub const CREATE_SESSION: u32 = 43;
    pub const DESTROY_SESSION: u32 = 44;
    pub const FREE_STATEID: u32 = 45;
    pub const SECINFO_NO_NAME: u32 = 52;
    pub const SEQUENCE: u32 = 53;
    pub const DESTROY_CLIENTID: u32 = 57;
    pub const RECLAIM_COMPLETE: u32 = 58;
}

/// Errors, without their prefix `NFS4ERR_` (section 15.1).
pub mod status {
    pub const NOENT: u32 = 2;
    pub const IO: u32 = 5;
    pub const ACCESS: u32 = 13;
    pub const EXIST: u32 = 17;
    pub const ROFS: u32 = 30;
    pub const STALE: u32 = 70;
    pub const DELAY: u32 = 10_008;
    pub const DENIED: u32 = 10_010;
    pub const EXPIRED: u32 = 10_011;
    pub const GRACE: u32 = 10_013;
    pub const SHARE_DENIED: u32 = 10_015;
    pub const MINOR_VERS_MISMATCH: u32 = 10_021;
    pub const STALE_CLIENTID: u32 = 10_022;
    pub const BAD_STATEID: u32 = 10_025;
    pub const NO_GRACE: u32 = 10_033;
    pub const RECLAIM_BAD: u32 = 10_034;
    pub const RECLAIM_CONFLICT: u32 = 10_035;
    pub const ADMIN_REVOKED: u32 = 10_047;
    pub const BADSESSION: u32 = 10_052;
    pub const COMPLETE_ALREADY: u32 = 10_054;
    pub const RETRY_UNCACHED_REP: u32 = 10_068;
}
