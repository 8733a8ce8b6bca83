//! The numbers of the operations that are served (RFC 8881, 7862 and 8276). The RFCs prefix each name with `OP_`.

pub(super) const ACCESS: u32 = 3;
pub(super) const CLOSE: u32 = 4;
pub(super) const COMMIT: u32 = 5;
pub(super) const CREATE: u32 = 6;
pub(super) const GETATTR: u32 = 9;
pub(super) const GETFH: u32 = 10;
pub(super) const LINK: u32 = 11;
pub(super) const LOCK: u32 = 12;
pub(super) const LOCKT: u32 = 13;
pub(super) const LOCKU: u32 = 14;
pub(super) const LOOKUP: u32 = 15;
pub(super) const LOOKUPP: u32 = 16;
pub(super) const NVERIFY: u32 = 17;
pub(super) const OPEN: u32 = 18;
pub(super) const OPEN_DOWNGRADE: u32 = 21;
pub(super) const PUTFH: u32 = 22;
pub(super) const PUTPUBFH: u32 = 23;
pub(super) const PUTROOTFH: u32 = 24;
pub(super) const READ: u32 = 25;
pub(super) const READDIR: u32 = 26;
pub(super) const READLINK: u32 = 27;
pub(super) const REMOVE: u32 = 28;
pub(super) const RENAME: u32 = 29;
pub(super) const RESTOREFH: u32 = 31;
pub(super) const SAVEFH: u32 = 32;
pub(super) const SECINFO: u32 = 33;
pub(super) const SETATTR: u32 = 34;
pub(super) const VERIFY: u32 = 37;
pub(super) const WRITE: u32 = 38;
pub(super) const BACKCHANNEL_CTL: u32 = 40;
pub(super) const BIND_CONN_TO_SESSION: u32 = 41;
pub(super) const EXCHANGE_ID: u32 = 42;
pub(super) const CREATE_SESSION: u32 = 43;
pub(super) const DESTROY_SESSION: u32 = 44;
pub(super) const FREE_STATEID: u32 = 45;
pub(super) const SECINFO_NO_NAME: u32 = 52;
pub(super) const SEQUENCE: u32 = 53;
pub(super) const TEST_STATEID: u32 = 55;
pub(super) const DESTROY_CLIENTID: u32 = 57;
pub(super) const RECLAIM_COMPLETE: u32 = 58;
pub(super) const ALLOCATE: u32 = 59;
pub(super) const COPY: u32 = 60;
pub(super) const DEALLOCATE: u32 = 62;
pub(super) const SEEK: u32 = 69;
pub(super) const GETXATTR: u32 = 72;
pub(super) const SETXATTR: u32 = 73;
pub(super) const LISTXATTRS: u32 = 74;
pub(super) const REMOVEXATTR: u32 = 75;
pub(super) const ILLEGAL: u32 = 10044;

/// True when this minor version defines the operation.
pub(super) fn is_legal(code: u32, minor: u32) -> bool {
    (ACCESS..=if minor == 1 { RECLAIM_COMPLETE } else { REMOVEXATTR }).contains(&code)
}

/// True for an operation that may stand alone, without SEQUENCE.
pub(super) fn needs_no_session(code: u32) -> bool {
    matches!(code, BIND_CONN_TO_SESSION | EXCHANGE_ID | CREATE_SESSION | DESTROY_SESSION | DESTROY_CLIENTID)
}
