//! The ioctls behind lsattr(1) and chattr(1). The kernel checks the caller's privileges before it sends them.

use cairn_types::InodeId;
use cairn_vfs::Errno;
use cairn_vfs::core::{Core, Done};
use cairn_vfs::ops::flags::{APPEND_ONLY, IMMUTABLE};
use std::rc::Rc;

const FS_IOC_GETFLAGS: u32 = libc::FS_IOC_GETFLAGS as u32;
const FS_IOC_SETFLAGS: u32 = libc::FS_IOC_SETFLAGS as u32;
/// The kernel sends this before it sets flags. Its result is a `struct fsxattr`.
const FS_IOC_FSGETXATTR: u32 = 0x801c_581f;
const FSXATTR_SIZE: usize = 28;
const FS_XFLAG_IMMUTABLE: u32 = 0x08;
const FS_XFLAG_APPEND: u32 = 0x10;

/// Carries out an ioctl whose result has at most `size` bytes.
pub(crate) fn run(core: &Rc<Core>, inode: InodeId, command: u32, input: &[u8], size: u32, done: Done<Vec<u8>>) {
    let encode = move |flags: u32| {
        let bit = |flag: u32, extended: u32| if flags & flag != 0 { extended } else { 0 };
        let extended = bit(IMMUTABLE, FS_XFLAG_IMMUTABLE) | bit(APPEND_ONLY, FS_XFLAG_APPEND);
        let mut result = if command == FS_IOC_GETFLAGS { flags } else { extended }.to_ne_bytes().to_vec();
        result.resize(FSXATTR_SIZE.min(size as usize), 0);
        result
    };
    match (command, input.first_chunk::<4>()) {
        (FS_IOC_GETFLAGS | FS_IOC_FSGETXATTR, _) => core.flags(inode, Box::new(move |flags| done(flags.map(encode)))),
        (FS_IOC_SETFLAGS, Some(flags)) => {
            core.set_flags(inode, u32::from_ne_bytes(*flags), Box::new(|result| done(result.map(|()| Vec::new()))));
        }
        _ => done(Err(Errno::ENOTTY)),
    }
}
