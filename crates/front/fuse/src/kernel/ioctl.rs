//! The ioctls behind lsattr(1) and chattr(1). The kernel checks the caller's privileges before it sends them.

use cairn_types::InodeId;
use cairn_vfs::Errno;
use cairn_vfs::core::{Core, Done};
use cairn_vfs::ops::flags::{APPEND_ONLY, IMMUTABLE};
use std::rc::Rc;

const GET_FLAGS: u32 = libc::FS_IOC_GETFLAGS as u32;
const SET_FLAGS: u32 = libc::FS_IOC_SETFLAGS as u32;
/// `FS_IOC_FSGETXATTR`. The kernel sends it before it sets flags. Its result is a `struct fsxattr`.
const GET_EXTENDED: u32 = 0x801c_581f;
const EXTENDED_SIZE: usize = 28;
const EXTENDED_IMMUTABLE: u32 = 0x08;
const EXTENDED_APPEND: u32 = 0x10;

/// Carries out an ioctl whose result has at most `size` bytes.
pub(crate) fn run(core: &Rc<Core>, inode: InodeId, (command, input, size): (u32, &[u8], u32), done: Done<Vec<u8>>) {
    let encode = move |flags: u32| {
        let bit = |flag: u32, extended: u32| if flags & flag != 0 { extended } else { 0 };
        let extended = bit(IMMUTABLE, EXTENDED_IMMUTABLE) | bit(APPEND_ONLY, EXTENDED_APPEND);
        let mut result = if command == GET_FLAGS { flags } else { extended }.to_ne_bytes().to_vec();
        result.resize(EXTENDED_SIZE.min(size as usize), 0);
        result
    };
    match (command, input.first_chunk::<4>()) {
        (GET_FLAGS | GET_EXTENDED, _) => core.flags(inode, Box::new(move |flags| done(flags.map(encode)))),
        (SET_FLAGS, Some(flags)) => {
            core.set_flags(inode, u32::from_ne_bytes(*flags), Box::new(|result| done(result.map(|()| Vec::new()))));
        }
        _ => done(Err(Errno::ENOTTY)),
    }
}
