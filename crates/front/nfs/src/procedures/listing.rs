//! READDIR and READDIRPLUS. Cookies stay valid while a directory changes, so the cookie verifier is always zero.

use super::permissions::{EXECUTE, READ};
use super::{IO_SIZE_MAX, Session, succeeded};
use crate::rpc::{Outcome, Reader};
use cairn_vfs::completion;
use cairn_vfs::ops::dir::Line;
use cairn_wire::mds::Attr;
use nfs3_types::nfs3::{
    Nfs3Option, READDIR3resok, READDIRPLUS3resok, cookieverf3, dirlist3, dirlistplus3, entry3, entryplus3, nfsstat3,
};
use nfs3_types::xdr_codec::{BoundedList, List, Pack};

/// Bytes of a result besides its entries: status, attributes, verifier and the end flag.
const OVERHEAD_SIZE: u32 = 104;

impl Session<'_> {
    /// Offers `take` the entries after `cookie` until it refuses one. True when it took them all.
    pub async fn each_entry(
        &self,
        directory: &Attr,
        mut cookie: u64,
        attributes: bool,
        take: &mut dyn FnMut(Line) -> bool,
    ) -> Outcome<bool> {
        self.require_in_directory(directory, READ).await?;
        let handle = self.files.new_handle();
        let is_end = 'filling: loop {
            let read = completion(|done| self.files.read_directory(directory.inode, handle, cookie, attributes, done));
            let lines = match read.await {
                Ok(lines) if lines.is_empty() => break Ok(true),
                Ok(lines) => lines,
                Err(errno) => break Err(errno),
            };
            for line in lines {
                cookie = line.position;
                if !take(line) {
                    break 'filling Ok(false);
                }
            }
            self.files.taken(handle, cookie);
        };
        self.files.release_directory(handle);
        Ok(is_end?)
    }

    /// The entries after `cookie` that fit in a result of `size` bytes, and whether they are the last.
    async fn list<T: Pack>(
        &self,
        directory: &Attr,
        cookie: u64,
        size: u32,
        attributes: bool,
        entry: impl Fn(Line) -> T,
    ) -> Outcome<(List<T>, bool)> {
        let mut list = BoundedList::new(size.min(IO_SIZE_MAX).saturating_sub(OVERHEAD_SIZE) as usize);
        let mut take = |line| list.try_push(entry(line)).is_ok();
        let is_end = self.each_entry(directory, cookie, attributes, &mut take).await?;
        let list = list.into_inner();
        if list.is_empty() && !is_end { Err(nfsstat3::NFS3ERR_TOOSMALL.into()) } else { Ok((list, is_end)) }
    }

    pub(super) async fn readdir(&self, directory: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let cookie: u64 = arguments.fixed()?;
        let _verifier: u64 = arguments.fixed()?;
        let size: u32 = arguments.fixed()?;
        let entry = |line: Line| entry3 {
            fileid: self.export.numbering.file_id(self.files, &line),
            name: line.name.into(),
            cookie: line.position,
        };
        let (entries, eof) = self.list(directory, cookie, size, false, entry).await?;
        let dir_attributes = self.known(directory);
        let cookieverf = cookieverf3::default();
        succeeded(READDIR3resok { dir_attributes, cookieverf, reply: dirlist3 { entries, eof } })
    }

    pub(super) async fn readdirplus(&self, directory: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let cookie: u64 = arguments.fixed()?;
        let _verifier: u64 = arguments.fixed()?;
        let _names_size: u32 = arguments.fixed()?;
        let size: u32 = arguments.fixed()?;
        // A handle would let the caller past a directory that it may list but not search.
        let attributes = self.may(directory, EXECUTE).await?;
        let entry = |line: Line| {
            let stat = line.stat.as_ref().filter(|_| attributes);
            entryplus3 {
                fileid: self.export.numbering.file_id(self.files, &line),
                cookie: line.position,
                name_attributes: stat.map_or(Nfs3Option::None, |stat| self.known(&stat.attr)),
                name_handle: stat.map_or(Nfs3Option::None, |_| Nfs3Option::Some(self.handle(line.inode))),
                name: line.name.into(),
            }
        };
        let (entries, eof) = self.list(directory, cookie, size, attributes, entry).await?;
        let dir_attributes = self.known(directory);
        let cookieverf = cookieverf3::default();
        succeeded(READDIRPLUS3resok { dir_attributes, cookieverf, reply: dirlistplus3 { entries, eof } })
    }
}
