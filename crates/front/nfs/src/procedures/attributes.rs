//! Attributes of files and of the file system: SETATTR, FSSTAT, FSINFO and PATHCONF.

use super::permissions::WRITE;
use super::{IO_SIZE_MAX, Session, succeeded};
use crate::rpc::{Outcome, Reader};
use cairn_types::{InodeId, Timestamp};
use cairn_vfs::convert::{FILE_SIZE_MAX, of_inode, split_time, wall_ns};
use cairn_vfs::kernel::credentials::Credentials;
use cairn_vfs::ops::attr::ChangedBy;
use cairn_vfs::{Errno, completion};
use cairn_wire::mds::{Attr, InodeKind, NAME_MAX, SetAttr};
use nfs3_types::nfs3;
use nfs3_types::nfs3::{
    FSINFO3resok, FSSTAT3resok, Nfs3Option, PATHCONF3resok, fattr3, ftype3, nfsstat3, nfstime3, post_op_attr, sattr3,
    sattrguard3, set_atime, set_mtime, specdata3, wcc_data,
};
use nfs3_types::xdr_codec::{Pack, Unpack};

pub(crate) const LINKS_MAX: u32 = 1 << 30;

/// A time that a caller sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Time {
    Now,
    At(u64),
}

/// The attributes that a caller sets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub mode: Option<u32>,
    /// Applies to a new inode, unless its directory has a default ACL.
    pub umask: u32,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
    pub atime: Option<Time>,
    pub mtime: Option<Time>,
}

impl From<sattr3> for Wanted {
    fn from(set: sattr3) -> Self {
        let atime = match set.atime {
            set_atime::DONT_CHANGE => None,
            set_atime::SET_TO_SERVER_TIME => Some(Time::Now),
            set_atime::SET_TO_CLIENT_TIME(time) => Some(Time::At(time_ns(time))),
        };
        let mtime = match set.mtime {
            set_mtime::DONT_CHANGE => None,
            set_mtime::SET_TO_SERVER_TIME => Some(Time::Now),
            set_mtime::SET_TO_CLIENT_TIME(time) => Some(Time::At(time_ns(time))),
        };
        let mode = option(set.mode);
        let uid = option(set.uid);
        let gid = option(set.gid);
        let size = option(set.size);
        Self { mode, umask: 0, uid, gid, size, atime, mtime }
    }
}

/// NFSv3 has no times before 1970 or after 2106.
fn time(ns: u64) -> nfstime3 {
    let (seconds, nseconds) = split_time(ns.cast_signed().max(0).cast_unsigned());
    nfstime3 { seconds: u32::try_from(seconds).unwrap_or(u32::MAX), nseconds }
}

fn time_ns(time: nfstime3) -> u64 {
    Timestamp::from_secs(time.seconds.into()).as_nanos() + u64::from(time.nseconds)
}

fn option<T: Pack + Unpack>(value: Nfs3Option<T>) -> Option<T> {
    if let Nfs3Option::Some(value) = value { Some(value) } else { None }
}

/// A device number as Linux encodes it in 32 bits.
pub(crate) fn device_number(&specdata3 { specdata1: major, specdata2: minor }: &specdata3) -> Option<u32> {
    (major < 1 << 12 && minor < 1 << 20).then_some((minor & 0xff) | (major << 8) | ((minor & !0xff) << 12))
}

pub(crate) fn device_parts(rdev: u32) -> specdata3 {
    specdata3 { specdata1: (rdev >> 8) & 0xfff, specdata2: (rdev & 0xff) | ((rdev >> 12) & 0xfff00) }
}

/// Version 4 has the same numbers.
pub(crate) fn file_type(kind: InodeKind) -> ftype3 {
    match kind {
        InodeKind::File | InodeKind::Volume => ftype3::NF3REG,
        InodeKind::Directory => ftype3::NF3DIR,
        InodeKind::Symlink => ftype3::NF3LNK,
        InodeKind::Fifo => ftype3::NF3FIFO,
        InodeKind::Socket => ftype3::NF3SOCK,
        InodeKind::CharDevice => ftype3::NF3CHR,
        InodeKind::BlockDevice => ftype3::NF3BLK,
    }
}

impl Session<'_> {
    pub(super) fn fattr(&self, attr: &Attr) -> fattr3 {
        let attr = self.export.numbering.attr(self.files, attr);
        fattr3 {
            type_: file_type(attr.kind),
            mode: attr.mode & 0o7777,
            nlink: attr.nlink,
            uid: attr.uid,
            gid: attr.gid,
            size: attr.size,
            used: attr.allocated,
            rdev: device_parts(attr.rdev),
            fsid: self.export.id,
            fileid: attr.inode.0,
            atime: time(attr.atime_ns),
            mtime: time(attr.mtime_ns),
            ctime: time(attr.ctime_ns),
        }
    }

    pub(super) fn known(&self, attr: &Attr) -> post_op_attr {
        Nfs3Option::Some(self.fattr(attr))
    }

    /// The attributes after a change, if they can be read.
    pub(super) async fn changed(&self, inode: InodeId) -> wcc_data {
        let after = self.attr(inode).await.map_or(Nfs3Option::None, |attr| self.known(&attr));
        wcc_data { before: Nfs3Option::None, after }
    }

    pub(super) async fn setattr(&self, object: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let wanted: sattr3 = arguments.fixed()?;
        let guard: sattrguard3 = arguments.fixed()?;
        if option(guard).is_some_and(|ctime| ctime != time(object.ctime_ns)) {
            return Err(nfsstat3::NFS3ERR_NOT_SYNC.into());
        }
        let attr = self.change(object, wanted.into()).await?;
        succeeded(wcc_data { before: Nfs3Option::None, after: self.known(&attr) })
    }

    /// Changes attributes, if the caller may.
    pub async fn change(&self, object: &Attr, wanted: Wanted) -> Outcome<Attr> {
        let Wanted { uid, gid, size, .. } = wanted;
        let mode = wanted.mode.filter(|_| object.kind != InodeKind::Symlink);
        let mode = mode.map(|mode| self.permitted_mode(mode, gid.unwrap_or(object.gid)));
        let times = [wanted.atime, wanted.mtime];
        let now = wall_ns();
        let [atime_ns, mtime_ns] = times.map(|time| time.map(|time| if let Time::At(ns) = time { ns } else { now }));
        let is_time_given = times.iter().any(|time| matches!(time, Some(Time::At(_))));
        let needs_root = uid.is_some_and(|uid| uid != object.uid)
            || gid.is_some_and(|gid| gid != object.gid && !self.user.is_in(gid));
        let needs_owner = mode.or(uid).or(gid).is_some() || is_time_given;
        if (needs_root && !self.is_root()) || (needs_owner && !self.owns(object)) {
            return Err(Errno::EPERM.into());
        }
        if size.is_some() {
            self.require_for_contents(object, WRITE).await?;
        } else if atime_ns.or(mtime_ns).is_some() && !self.owns(object) {
            self.require(object, WRITE).await?;
        }
        // The metadata servers cannot tell a chosen time from the present one, which an append-only inode takes.
        let files = self.changing()?;
        if is_time_given && completion(|done| files.flags(object.inode, done)).await? != 0 {
            return Err(Errno::EPERM.into());
        }
        let set = SetAttr { mode, uid, gid, size, atime_ns, mtime_ns, ..SetAttr::default() };
        self.set(object.inode, set).await
    }

    pub async fn set(&self, inode: InodeId, set: SetAttr) -> Outcome<Attr> {
        let file = match set.size {
            Some(_) => Some(self.open(inode, libc::O_WRONLY).await?),
            None => None,
        };
        let handle = file.as_ref().map(|file| file.handle);
        let by = ChangedBy { handle, credentials: Credentials { uid: self.user.uid, thread: 0 } };
        let files = self.changing()?;
        Ok(completion(|done| files.setattr(inode, set, by, done)).await.map_err(of_inode)?.attr)
    }

    pub(super) async fn fsstat(&self, object: &Attr) -> Outcome {
        let space = completion(|done| cairn_vfs::ops::space::statfs(self.files, object.inode, done)).await?;
        succeeded(FSSTAT3resok {
            obj_attributes: self.known(object),
            tbytes: space.capacity,
            fbytes: space.free,
            abytes: space.available,
            tfiles: space.files,
            ffiles: space.free_files,
            afiles: space.free_files,
            invarsec: 0,
        })
    }

    pub(super) fn fsinfo(&self, object: &Attr) -> Outcome {
        succeeded(FSINFO3resok {
            obj_attributes: self.known(object),
            rtmax: IO_SIZE_MAX,
            rtpref: IO_SIZE_MAX,
            rtmult: 4096,
            wtmax: IO_SIZE_MAX,
            wtpref: IO_SIZE_MAX,
            wtmult: 4096,
            dtpref: 64 << 10,
            maxfilesize: FILE_SIZE_MAX,
            time_delta: nfstime3 { seconds: 0, nseconds: 1 },
            properties: nfs3::FSF3_LINK | nfs3::FSF3_SYMLINK | nfs3::FSF3_HOMOGENEOUS | nfs3::FSF3_CANSETTIME,
        })
    }

    pub(super) fn pathconf(&self, object: &Attr) -> Outcome {
        succeeded(PATHCONF3resok {
            obj_attributes: self.known(object),
            linkmax: LINKS_MAX,
            name_max: NAME_MAX as u32,
            no_trunc: true,
            chown_restricted: true,
            case_insensitive: false,
            case_preserving: true,
        })
    }
}
