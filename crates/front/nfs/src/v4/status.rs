//! The status of an operation (RFC 8881, section 15.1). Those that version 3 has too have the same numbers.
//! The RFC prefixes the name of each error with `NFS4ERR_`.

use crate::rpc::Failure;
use cairn_vfs::Errno;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Status(pub u32);

pub(crate) type Outcome<T = ()> = Result<T, Status>;

impl Status {
    pub const OK: Self = Self(0);
    pub const PERM: Self = Self(1);
    pub const NOENT: Self = Self(2);
    pub const IO: Self = Self(5);
    pub const ACCESS: Self = Self(13);
    pub const EXIST: Self = Self(17);
    pub const XDEV: Self = Self(18);
    pub const NOTDIR: Self = Self(20);
    pub const ISDIR: Self = Self(21);
    pub const INVAL: Self = Self(22);
    pub const NOSPC: Self = Self(28);
    pub const ROFS: Self = Self(30);
    pub const NAMETOOLONG: Self = Self(63);
    pub const STALE: Self = Self(70);
    pub const BAD_COOKIE: Self = Self(10003);
    pub const NOTSUPP: Self = Self(10004);
    pub const TOOSMALL: Self = Self(10005);
    pub const SERVERFAULT: Self = Self(10006);
    pub const BADTYPE: Self = Self(10007);
    pub const DELAY: Self = Self(10008);
    pub const SAME: Self = Self(10009);
    pub const DENIED: Self = Self(10010);
    pub const LOCKED: Self = Self(10012);
    pub const GRACE: Self = Self(10013);
    pub const SHARE_DENIED: Self = Self(10015);
    pub const CLID_INUSE: Self = Self(10017);
    pub const NOFILEHANDLE: Self = Self(10020);
    pub const MINOR_VERS_MISMATCH: Self = Self(10021);
    pub const STALE_CLIENTID: Self = Self(10022);
    pub const OLD_STATEID: Self = Self(10024);
    pub const BAD_STATEID: Self = Self(10025);
    pub const NOT_SAME: Self = Self(10027);
    pub const SYMLINK: Self = Self(10029);
    pub const ATTRNOTSUPP: Self = Self(10032);
    pub const NO_GRACE: Self = Self(10033);
    pub const RECLAIM_BAD: Self = Self(10034);
    pub const RECLAIM_CONFLICT: Self = Self(10035);
    pub const BADXDR: Self = Self(10036);
    pub const LOCKS_HELD: Self = Self(10037);
    pub const OPENMODE: Self = Self(10038);
    pub const BADOWNER: Self = Self(10039);
    pub const BADNAME: Self = Self(10041);
    pub const OP_ILLEGAL: Self = Self(10044);
    pub const BADSESSION: Self = Self(10052);
    pub const BADSLOT: Self = Self(10053);
    pub const COMPLETE_ALREADY: Self = Self(10054);
    pub const SEQ_MISORDERED: Self = Self(10063);
    pub const SEQUENCE_POS: Self = Self(10064);
    pub const REQ_TOO_BIG: Self = Self(10065);
    pub const REP_TOO_BIG: Self = Self(10066);
    pub const REP_TOO_BIG_TO_CACHE: Self = Self(10067);
    pub const RETRY_UNCACHED_REP: Self = Self(10068);
    pub const TOO_MANY_OPS: Self = Self(10070);
    pub const OP_NOT_IN_SESSION: Self = Self(10071);
    pub const CLIENTID_BUSY: Self = Self(10074);
    pub const SEQ_FALSE_RETRY: Self = Self(10076);
    pub const ENCR_ALG_UNSUPP: Self = Self(10079);
    pub const NOT_ONLY_OP: Self = Self(10081);
    pub const WRONG_TYPE: Self = Self(10083);
    pub const UNION_NOTSUPP: Self = Self(10090);
    pub const NOXATTR: Self = Self(10095);
    pub const XATTR2BIG: Self = Self(10096);
}

/// Fails with `status` unless the condition holds.
pub(crate) fn require(condition: bool, status: Status) -> Outcome {
    if condition { Ok(()) } else { Err(status) }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        if let Failure::Status(status) = failure { Self(status as u32) } else { Self::BADXDR }
    }
}

impl From<Errno> for Status {
    fn from(errno: Errno) -> Self {
        match errno {
            Errno::ENODATA => Self::NOXATTR,
            Errno::E2BIG => Self::XATTR2BIG,
            other => Failure::from(other).into(),
        }
    }
}
