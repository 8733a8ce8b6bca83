//! Encodes and decodes the attributes of files (RFC 8881, section 5). Owners are numbers, as `AUTH_SYS` has them.

use super::state::LEASE_SECONDS;
use super::status::{Outcome, Status, require};
use super::xdr::{Bitmap, Writer};
use crate::procedures::{IO_SIZE_MAX, LINKS_MAX, Time, Wanted, device_parts, file_type};
use crate::rpc::Reader;
use cairn_vfs::convert::{FILE_SIZE_MAX, split_time};
use cairn_vfs::ops::space::Space;
use cairn_wire::mds::{Attr, NAME_MAX};

/// Declares a bit for each attribute that is supported, and their union.
macro_rules! attributes {
    ($($name:ident = $number:literal),*) => {
        $(pub(super) const $name: Bitmap = 1 << $number;)*
        const ALL: Bitmap = $($name)|*;
    };
}

attributes! {
    SUPPORTED_ATTRS = 0, TYPE = 1, FH_EXPIRE_TYPE = 2, CHANGE = 3, SIZE = 4, LINK_SUPPORT = 5, SYMLINK_SUPPORT = 6,
    NAMED_ATTR = 7, FSID = 8, UNIQUE_HANDLES = 9, LEASE_TIME = 10, RDATTR_ERROR = 11, ACLSUPPORT = 13,
    CANSETTIME = 15, CASE_INSENSITIVE = 16, CASE_PRESERVING = 17, CHOWN_RESTRICTED = 18, FILEHANDLE = 19, FILEID = 20,
    FILES_AVAIL = 21, FILES_FREE = 22, FILES_TOTAL = 23, HOMOGENEOUS = 26, MAXFILESIZE = 27, MAXLINK = 28,
    MAXNAME = 29, MAXREAD = 30, MAXWRITE = 31, MODE = 33, NO_TRUNC = 34, NUMLINKS = 35, OWNER = 36, OWNER_GROUP = 37,
    RAWDEV = 41, SPACE_AVAIL = 42, SPACE_FREE = 43, SPACE_TOTAL = 44, SPACE_USED = 45, TIME_ACCESS = 47,
    TIME_ACCESS_SET = 48, TIME_DELTA = 51, TIME_METADATA = 52, TIME_MODIFY = 53, TIME_MODIFY_SET = 54,
    MOUNTED_ON_FILEID = 55, SUPPATTR_EXCLCREAT = 75, MODE_UMASK = 81, XATTR_SUPPORT = 82
}

/// Those that need [`Subject::space`].
pub(super) const OF_SPACE: Bitmap = FILES_AVAIL | FILES_FREE | FILES_TOTAL | SPACE_AVAIL | SPACE_FREE | SPACE_TOTAL;
/// Those that an exclusive create can set. The times hold its verifier.
pub(super) const OF_EXCLUSIVE_CREATE: Bitmap = SIZE | MODE | OWNER | OWNER_GROUP | MODE_UMASK;
const WRITE_ONLY: Bitmap = TIME_ACCESS_SET | TIME_MODIFY_SET | MODE_UMASK;

// File handles never expire.
const FH4_PERSISTENT: u32 = 0;

pub(super) fn supported(minor: u32) -> Bitmap {
    if minor == 1 { ALL & !(MODE_UMASK | XATTR_SUPPORT) } else { ALL }
}

/// Those of `asked` that a reply has.
pub(super) fn readable(asked: Bitmap, minor: u32) -> Outcome<Bitmap> {
    require(asked & supported(minor) & WRITE_ONLY == 0, Status::INVAL).map(|()| asked & supported(minor))
}

fn each(bitmap: Bitmap) -> impl Iterator<Item = Bitmap> {
    let rests = std::iter::successors(Some(bitmap), |rest| Some(rest & rest.wrapping_sub(1)));
    rests.take_while(|rest| *rest != 0).map(|rest| 1 << rest.trailing_zeros())
}

/// What the attributes of one file are made from.
pub(super) struct Subject<'a> {
    pub attr: &'a Attr,
    pub minor: u32,
    /// None in a pseudo directory.
    pub export: Option<u64>,
    pub handle: &'a [u8],
    pub space: Option<&'a Space>,
}

impl Subject<'_> {
    /// Writes attributes that [`readable`] has passed.
    pub fn write(&self, bitmap: Bitmap, out: &mut Writer) {
        let gap = out.bitmap(bitmap).gap();
        each(bitmap).for_each(|attribute| self.write_one(attribute, out));
        out.fill(gap, (out.size() - gap - 4) as u32);
    }

    fn write_one(&self, attribute: Bitmap, out: &mut Writer) {
        let attr = self.attr;
        let space = |part: fn(&Space) -> u64| self.space.map_or(0, part);
        match attribute {
            SUPPORTED_ATTRS => out.bitmap(supported(self.minor)),
            SUPPATTR_EXCLCREAT => out.bitmap(supported(self.minor) & OF_EXCLUSIVE_CREATE),
            TYPE => out.u32(file_type(attr.kind) as u32),
            FH_EXPIRE_TYPE => out.u32(FH4_PERSISTENT),
            RDATTR_ERROR => out.u32(Status::OK.0),
            ACLSUPPORT => out.u32(0),
            NAMED_ATTR | UNIQUE_HANDLES | CASE_INSENSITIVE => out.bool(false),
            LINK_SUPPORT | SYMLINK_SUPPORT | CANSETTIME | CASE_PRESERVING => out.bool(true),
            CHOWN_RESTRICTED | HOMOGENEOUS | NO_TRUNC | XATTR_SUPPORT => out.bool(true),
            CHANGE => out.u64(attr.ctime_ns),
            SIZE => out.u64(attr.size),
            FSID => out.u64(self.export.unwrap_or(0)).u64(self.export.is_none().into()),
            LEASE_TIME => out.u32(LEASE_SECONDS),
            FILEHANDLE => out.opaque(self.handle),
            FILEID | MOUNTED_ON_FILEID => out.u64(attr.inode.0),
            FILES_AVAIL | FILES_FREE => out.u64(space(|figures| figures.free_files)),
            FILES_TOTAL => out.u64(space(|figures| figures.files)),
            MAXFILESIZE => out.u64(FILE_SIZE_MAX),
            MAXLINK => out.u32(LINKS_MAX),
            MAXNAME => out.u32(NAME_MAX as u32),
            MAXREAD | MAXWRITE => out.u64(IO_SIZE_MAX.into()),
            MODE => out.u32(attr.mode & 0o7777),
            NUMLINKS => out.u32(attr.nlink),
            OWNER => out.opaque(attr.uid.to_string().as_bytes()),
            OWNER_GROUP => out.opaque(attr.gid.to_string().as_bytes()),
            RAWDEV => out.u32(device_parts(attr.rdev).specdata1).u32(device_parts(attr.rdev).specdata2),
            SPACE_AVAIL => out.u64(space(|figures| figures.available)),
            SPACE_FREE => out.u64(space(|figures| figures.free)),
            SPACE_TOTAL => out.u64(space(|figures| figures.capacity)),
            SPACE_USED => out.u64(attr.allocated),
            TIME_ACCESS => write_time(out, attr.atime_ns),
            TIME_DELTA => write_time(out, 1),
            TIME_METADATA => write_time(out, attr.ctime_ns),
            TIME_MODIFY => write_time(out, attr.mtime_ns),
            _ => unreachable!("attribute {} cannot be read", attribute.trailing_zeros()),
        };
    }
}

/// Stored times are signed.
fn write_time(out: &mut Writer, ns: u64) -> &mut Writer {
    let (seconds, nseconds) = split_time(ns);
    out.u64(seconds.cast_unsigned()).u32(nseconds)
}

fn read_time(values: &mut Reader<'_>) -> Outcome<Time> {
    if !values.bool()? {
        return Ok(Time::Now);
    }
    let seconds = values.u64()? as i64;
    let ns = values.u32()?;
    // The time can be before 1970, so it is no `Timestamp`.
    let unit: i64 = 1_000_000_000;
    require(i64::from(ns) < unit, Status::INVAL)?;
    Ok(Time::At(seconds.saturating_mul(unit).saturating_add(ns.into()) as u64))
}

fn read_id(values: &mut Reader<'_>) -> Outcome<u32> {
    let text = str::from_utf8(values.opaque()?).ok().filter(|text| !text.is_empty()).ok_or(Status::INVAL)?;
    text.parse().ok().filter(|id| *id != u32::MAX).ok_or(Status::BADOWNER)
}

/// Reads the attributes that a client sets, and says which they are.
pub(super) fn read_wanted(arguments: &mut Reader<'_>, minor: u32) -> Outcome<(Wanted, Bitmap)> {
    let bitmap = arguments.bitmap()?;
    let values = &mut Reader(arguments.opaque()?);
    require(bitmap & !supported(minor) == 0, Status::ATTRNOTSUPP)?;
    let mut wanted = Wanted::default();
    for attribute in each(bitmap) {
        match attribute {
            SIZE => wanted.size = Some(values.u64()?),
            MODE => wanted.mode = Some(values.u32()?),
            OWNER => wanted.uid = Some(read_id(values)?),
            OWNER_GROUP => wanted.gid = Some(read_id(values)?),
            TIME_ACCESS_SET => wanted.atime = Some(read_time(values)?),
            TIME_MODIFY_SET => wanted.mtime = Some(read_time(values)?),
            MODE_UMASK if wanted.mode.is_none() => {
                wanted.mode = Some(values.u32()?);
                wanted.umask = values.u32()?;
            }
            _ => return Err(Status::INVAL),
        }
    }
    require(values.0.is_empty(), Status::BADXDR)?;
    Ok((wanted, bitmap))
}
