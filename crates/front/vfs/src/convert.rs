//! Limits, timestamps, and the errno of each error.

use crate::Errno;
use crate::backend::OpenFailure;
use cairn_env::block::BlockError;
use cairn_wire::mds::MdsError;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How long the kernel may cache names and attributes that another mount can change.
pub const TTL_SHARED: Duration = Duration::from_secs(1);
/// How long the kernel may cache attributes that this mount has already cached for up to a second.
pub const TTL_CREATED_IN: Duration = Duration::from_millis(50);
/// How long the kernel may cache attributes that no other mount can change.
pub const TTL_EXCLUSIVE: Duration = Duration::from_secs(30);
/// The largest file size that the client's volumes support.
pub const FILE_SIZE_MAX: u64 = 1 << 62;

/// The wall clock, nanoseconds since 1970.
pub fn wall_ns() -> u64 {
    cairn_env_real::clock::wall_ns()
}

/// Nanoseconds since 1970, with earlier times in two's complement. Times before 1677 or after 2262 are clamped.
pub fn time_to_ns(time: SystemTime) -> u64 {
    let bounded = |span: Duration| i64::try_from(span.as_nanos()).unwrap_or(i64::MAX);
    let ns = match time.duration_since(UNIX_EPOCH) {
        Ok(since) => bounded(since),
        Err(before) => -bounded(before.duration()),
    };
    ns as u64
}

/// Splits a result of [`time_to_ns`] into the seconds and nanoseconds of a `struct timespec`.
#[inline]
pub fn split_time(ns: u64) -> (i64, u32) {
    let ns = ns.cast_signed();
    (ns.div_euclid(1_000_000_000), ns.rem_euclid(1_000_000_000) as u32)
}

/// The mode after an unprivileged write or a change of owner. Set-user-id is cleared. Set-group-id is cleared only if
/// the group may execute, because otherwise it grants nothing.
pub fn mode_without_privileges(mode: u32) -> u32 {
    let mut mode = mode & !libc::S_ISUID;
    if mode & libc::S_IXGRP != 0 {
        mode &= !libc::S_ISGID;
    }
    mode
}

/// Errno of a refused metadata call.
pub fn mds_errno(error: &MdsError) -> Errno {
    match error {
        MdsError::Posix(errno) => Errno::from_raw(*errno),
        MdsError::NoSpace(_) => Errno::ENOSPC,
        MdsError::NotFound(_) => Errno::ENOENT,
        MdsError::Exists(_) => Errno::EEXIST,
        MdsError::Invalid(_) => Errno::EINVAL,
        MdsError::Refused(_) => Errno::EPERM,
        MdsError::Held { .. } | MdsError::Packed(_) | MdsError::Borrowed(_) => Errno::EBUSY,
        MdsError::StaleEpoch { .. } => Errno::ESTALE,
        MdsError::NotLeader { .. }
        | MdsError::Unavailable(_)
        | MdsError::Busy { .. }
        | MdsError::Unknown
        | MdsError::SessionEnded(_)
        | MdsError::NotSent(_) => Errno::EIO,
        // `cairn mount` recognizes a revoked mount by this errno.
        MdsError::SessionRevoked(_) => Errno::ESHUTDOWN,
    }
}

/// Turns `ENOENT` into `ESTALE`, for a request that names an inode. The kernel then looks the name up again, so an open
/// succeeds although another mount has just replaced the file.
pub fn of_inode(errno: Errno) -> Errno {
    if errno == Errno::ENOENT { Errno::ESTALE } else { errno }
}

/// Errno of a failed open.
pub fn open_errno(error: &OpenFailure) -> Errno {
    match error {
        OpenFailure::Held(_) => Errno::EBUSY,
        OpenFailure::Mds(error) => mds_errno(error),
        OpenFailure::NoKey(_) => Errno::ENOKEY,
        OpenFailure::Other(_) => Errno::EIO,
    }
}

/// Errno of a failed data operation.
pub fn block_errno(error: &BlockError) -> Errno {
    match error {
        BlockError::NoSpace => Errno::ENOSPC,
        BlockError::ReadOnly => Errno::EROFS,
        BlockError::OutOfRange { .. } => Errno::EFBIG,
        BlockError::Fenced
        | BlockError::Closed
        | BlockError::LostWrites
        | BlockError::Miscompare { .. }
        | BlockError::Damaged { .. }
        | BlockError::Other(_) => Errno::EIO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::ClientId;

    #[test]
    fn privileges_go_where_they_are_privileges() {
        assert_eq!(mode_without_privileges(0o6755), 0o755);
        assert_eq!(mode_without_privileges(0o2644), 0o2644, "mandatory locking mark stays");
        assert_eq!(mode_without_privileges(0o1755), 0o1755);
    }

    #[test]
    fn every_refusal_has_an_errno() {
        assert_eq!(mds_errno(&MdsError::Posix(libc::ENOTEMPTY)), Errno::ENOTEMPTY);
        assert_eq!(mds_errno(&MdsError::NoSpace(String::new())), Errno::ENOSPC);
        assert_eq!(mds_errno(&MdsError::SessionRevoked(ClientId(7))), Errno::ESHUTDOWN);
        assert_eq!(block_errno(&BlockError::Fenced), Errno::EIO);
        assert_eq!(open_errno(&OpenFailure::Held(String::new())), Errno::EBUSY);
    }
}
