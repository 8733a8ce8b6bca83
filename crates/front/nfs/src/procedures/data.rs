//! READ, WRITE and COMMIT. Each call opens the file for itself; the lease stays cached between calls.

use super::permissions::{READ, WRITE};
use super::{IO_SIZE_MAX, Session, succeeded};
use crate::rpc::{Outcome, Reader};
use cairn_env::Buf;
use cairn_vfs::core::Done;
use cairn_vfs::file::concat::join;
use cairn_vfs::kernel::interrupts::Caller;
use cairn_vfs::ops::file::WriteArgs;
use cairn_vfs::{Errno, completion};
use cairn_wire::mds::Attr;
use nfs3_types::nfs3::{COMMIT3resok, READ3resok, WRITE3resok, stable_how};
use nfs3_types::xdr_codec::Opaque;

impl Session<'_> {
    async fn with_open<T: 'static>(&self, file: &Attr, flags: i32, work: impl FnOnce(u64, Done<T>)) -> Outcome<T> {
        let opened =
            completion(|done| self.files.open_unless_protected(file.inode, flags | libc::O_DIRECT, done)).await?;
        let outcome = completion(|done| work(opened.handle, done)).await;
        self.files.release(opened.handle);
        Ok(outcome?)
    }

    pub(super) async fn read(&self, file: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let (offset, wanted): (u64, u32) = (arguments.fixed()?, arguments.fixed::<u32>()?.min(IO_SIZE_MAX));
        self.require_for_contents(file, READ).await?;
        let read = |handle, done| self.files.read(handle, offset, wanted, done);
        let data = join(self.with_open(file, libc::O_RDONLY, read).await?);
        let (attr, count) = (self.attr(file.inode).await?, data.len() as u32);
        let eof = count < wanted || offset.saturating_add(count.into()) >= attr.size;
        succeeded(READ3resok { file_attributes: self.known(&attr), count, eof, data: Opaque::borrowed(&data) })
    }

    pub(super) async fn write(&self, file: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let (offset, count, committed): (u64, u32, stable_how) =
            (arguments.fixed()?, arguments.fixed()?, arguments.fixed()?);
        let data = arguments.opaque()?.get(..count as usize).ok_or(Errno::EINVAL)?;
        self.require_for_contents(file, WRITE).await?;
        let write = WriteArgs {
            offset,
            data: Buf::copy_from(data),
            flags: match committed {
                stable_how::UNSTABLE => 0,
                stable_how::DATA_SYNC => libc::O_DSYNC,
                stable_how::FILE_SYNC => libc::O_SYNC,
            },
            from_cache: false,
            caller: Caller::Thread(0),
            kill_privileges: !self.is_root(),
        };
        // Taken before the write, so that any loss from here on makes it differ from that of the COMMIT.
        let verf = self.state.verifier();
        let count = self.with_open(file, libc::O_WRONLY, |handle, done| self.files.write(handle, write, done)).await?;
        succeeded(WRITE3resok { file_wcc: self.changed(file.inode).await, count, committed, verf })
    }

    pub(super) async fn commit(&self, file: &Attr) -> Outcome {
        let sync = || completion(|done| self.files.sync(file.inode, done));
        if sync().await.is_err() {
            // A loss is reported once. The verifier has changed with it, so the client sends the data again.
            sync().await?;
        }
        let verf = self.state.verifier();
        succeeded(COMMIT3resok { file_wcc: self.changed(file.inode).await, verf })
    }
}
