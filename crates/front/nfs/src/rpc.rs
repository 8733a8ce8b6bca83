//! ONC RPC calls and replies (RFC 5531).
//!
//! Variable-length fields are read here, because `nfs3_types` allocates whatever length a message claims.

use cairn_vfs::Errno;
use nfs3_types::nfs3::nfsstat3;
use nfs3_types::xdr_codec::{Pack, Unpack};

/// The user and group of anonymous and squashed callers.
const NOBODY: u32 = 65_534;
pub(crate) const AUTH_NONE: u32 = 0;
pub(crate) const AUTH_SYS: u32 = 1;
const GROUPS_MAX: u32 = 16;
/// Marks the last fragment of a record.
pub(crate) const LAST_FRAGMENT: u32 = 1 << 31;

// The version, and the values of `msg_type` and `reply_stat`.
pub(crate) const RPC_VERSION: u32 = 2;
pub(crate) const CALL: u32 = 0;
const REPLY: u32 = 1;
pub(crate) const MSG_ACCEPTED: u32 = 0;
const MSG_DENIED: u32 = 1;

// Values of `accept_stat`.
pub(crate) const SUCCESS: u32 = 0;
const PROG_UNAVAIL: u32 = 1;
const PROG_MISMATCH: u32 = 2;
const PROC_UNAVAIL: u32 = 3;
const GARBAGE_ARGS: u32 = 4;
const SYSTEM_ERR: u32 = 5;

// Values of `reject_stat` and `auth_stat`.
const RPC_MISMATCH: u32 = 0;
const AUTH_ERROR: u32 = 1;
const AUTH_BADCRED: u32 = 1;

/// Why a call has no successful result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    Status(nfsstat3),
    Garbage,
    RpcVersion,
    Credentials,
    Program,
    /// The lowest and the highest version that the program has.
    Version(u32, u32),
    Procedure,
}

pub(crate) type Outcome<T = Vec<u8>> = Result<T, Failure>;

impl From<nfsstat3> for Failure {
    fn from(status: nfsstat3) -> Self {
        Self::Status(status)
    }
}

impl From<Errno> for Failure {
    fn from(errno: Errno) -> Self {
        Self::Status(match errno {
            Errno::EPERM => nfsstat3::NFS3ERR_PERM,
            Errno::ENOENT => nfsstat3::NFS3ERR_NOENT,
            Errno::EACCES | Errno::ENOKEY => nfsstat3::NFS3ERR_ACCES,
            Errno::EEXIST => nfsstat3::NFS3ERR_EXIST,
            Errno::ENXIO => nfsstat3::NFS3ERR_NXIO,
            Errno::EXDEV => nfsstat3::NFS3ERR_XDEV,
            Errno::ENOTDIR => nfsstat3::NFS3ERR_NOTDIR,
            Errno::EISDIR => nfsstat3::NFS3ERR_ISDIR,
            Errno::EINVAL => nfsstat3::NFS3ERR_INVAL,
            Errno::EFBIG => nfsstat3::NFS3ERR_FBIG,
            Errno::ENOSPC => nfsstat3::NFS3ERR_NOSPC,
            Errno::EDQUOT => nfsstat3::NFS3ERR_DQUOT,
            Errno::EROFS => nfsstat3::NFS3ERR_ROFS,
            Errno::EMLINK => nfsstat3::NFS3ERR_MLINK,
            Errno::ENAMETOOLONG => nfsstat3::NFS3ERR_NAMETOOLONG,
            Errno::ENOTEMPTY => nfsstat3::NFS3ERR_NOTEMPTY,
            Errno::ESTALE => nfsstat3::NFS3ERR_STALE,
            Errno::EOPNOTSUPP => nfsstat3::NFS3ERR_NOTSUPP,
            // The client tries again later.
            Errno::EBUSY | Errno::ESHUTDOWN => nfsstat3::NFS3ERR_JUKEBOX,
            _ => nfsstat3::NFS3ERR_IO,
        })
    }
}

/// The unread part of a message.
pub(crate) struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// A value that contains no variable-length field.
    pub fn fixed<T: Unpack>(&mut self) -> Outcome<T> {
        T::unpack(&mut self.0).map(|(value, _)| value).map_err(|_| Failure::Garbage)
    }

    pub fn opaque(&mut self) -> Outcome<&'a [u8]> {
        let size = self.fixed::<u32>()? as usize;
        let (padded, rest) = self.0.split_at_checked(size.next_multiple_of(4)).ok_or(Failure::Garbage)?;
        self.0 = rest;
        Ok(&padded[..size])
    }
}

/// Who makes a call, as the client states it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct User {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

impl User {
    fn read(flavor: u32, body: &[u8]) -> Outcome<Self> {
        if flavor == AUTH_NONE {
            return Ok(Self { uid: NOBODY, gid: NOBODY, groups: Vec::new() });
        }
        let mut body = Reader(body);
        let _stamp = body.fixed::<u32>()?;
        let _machine = body.opaque()?;
        let uid: u32 = body.fixed()?;
        let gid: u32 = body.fixed()?;
        let count: u32 = body.fixed()?;
        if flavor != AUTH_SYS || count > GROUPS_MAX {
            return Err(Failure::Credentials);
        }
        Ok(Self { uid, gid, groups: (0..count).map(|_| body.fixed()).collect::<Outcome<_>>()? })
    }

    /// The same user, with user and group 0 replaced.
    pub fn squashed(&self) -> Self {
        let squash = |id: u32| if id == 0 { NOBODY } else { id };
        Self { uid: squash(self.uid), gid: squash(self.gid), groups: self.groups.iter().copied().map(squash).collect() }
    }

    pub fn is_in(&self, group: u32) -> bool {
        self.gid == group || self.groups.contains(&group)
    }
}

pub(crate) struct Call<'a> {
    pub program: u32,
    pub version: u32,
    pub procedure: u32,
    pub user: User,
    pub arguments: Reader<'a>,
}

/// The transaction id of a call; none for anything else.
pub(crate) fn xid(record: &[u8]) -> Option<u32> {
    let mut reader = Reader(record);
    let xid: u32 = reader.fixed().ok()?;
    let kind: u32 = reader.fixed().ok()?;
    (kind == CALL).then_some(xid)
}

impl<'a> Call<'a> {
    pub fn read(record: &'a [u8]) -> Outcome<Self> {
        let mut reader = Reader(record.get(8..).ok_or(Failure::Garbage)?);
        if reader.fixed::<u32>()? != RPC_VERSION {
            return Err(Failure::RpcVersion);
        }
        let program = reader.fixed()?;
        let version = reader.fixed()?;
        let procedure = reader.fixed()?;
        let user = User::read(reader.fixed()?, reader.opaque()?).map_err(|_| Failure::Credentials)?;
        let _verifier = (reader.fixed::<u32>()?, reader.opaque()?);
        Ok(Self { program, version, procedure, user, arguments: reader })
    }
}

pub(crate) fn pack(value: &impl Pack) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(value.packed_size());
    value.pack(&mut bytes).expect("a reply fits in memory");
    bytes
}

/// The record of a reply. `outcome` is the complete result of the procedure.
pub(crate) fn reply(xid: u32, outcome: Outcome) -> Vec<u8> {
    let accepted = |status: &[u32]| [&[MSG_ACCEPTED, AUTH_NONE, 0][..], status].concat();
    let (words, result) = match outcome {
        Ok(result) => (accepted(&[SUCCESS]), result),
        Err(Failure::Program) => (accepted(&[PROG_UNAVAIL]), Vec::new()),
        Err(Failure::Version(low, high)) => (accepted(&[PROG_MISMATCH, low, high]), Vec::new()),
        Err(Failure::Procedure) => (accepted(&[PROC_UNAVAIL]), Vec::new()),
        Err(Failure::Garbage) => (accepted(&[GARBAGE_ARGS]), Vec::new()),
        Err(Failure::Status(_)) => (accepted(&[SYSTEM_ERR]), Vec::new()),
        Err(Failure::RpcVersion) => (vec![MSG_DENIED, RPC_MISMATCH, RPC_VERSION, RPC_VERSION], Vec::new()),
        Err(Failure::Credentials) => (vec![MSG_DENIED, AUTH_ERROR, AUTH_BADCRED], Vec::new()),
    };
    let size = 8 + 4 * words.len() + result.len();
    let mut record = Vec::with_capacity(4 + size);
    record.extend([LAST_FRAGMENT | size as u32, xid, REPLY].into_iter().chain(words).flat_map(u32::to_be_bytes));
    record.extend_from_slice(&result);
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(words: &[u32]) -> Outcome<User> {
        let record: Vec<u8> = words.iter().copied().flat_map(u32::to_be_bytes).collect();
        Call::read(&record).map(|call| call.user)
    }

    #[test]
    fn lengths_and_counts_are_checked_against_the_message() {
        let mut call = [9, 0, 2, 100_003, 3, 1, AUTH_SYS, 24, 0, 0, 5, 6, 1, 7, 0, 0];
        assert_eq!(read(&call), Ok(User { uid: 5, gid: 6, groups: vec![7] }));
        assert!((0..call.len()).all(|count| read(&call[..count]).is_err()));
        call[12] = u32::MAX;
        assert_eq!(read(&call), Err(Failure::Credentials));
        call[7] = u32::MAX;
        assert_eq!(read(&call), Err(Failure::Garbage));
    }
}
