//! READ, WRITE and COMMIT. Each call opens the file for itself; the lease stays cached between calls.

use super::permissions::{READ, WRITE};
use super::{IO_SIZE_MAX, Session, succeeded};
use crate::fence::OpenFile;
use crate::rpc::{Outcome, Reader};
use cairn_env::Buf;
use cairn_types::InodeId;
use cairn_vfs::file::concat::join;
use cairn_vfs::kernel::interrupts::Caller;
use cairn_vfs::ops::file::WriteArgs;
use cairn_vfs::{Errno, completion};
use cairn_wire::mds::Attr;
use nfs3_types::nfs3::{COMMIT3resok, READ3resok, WRITE3resok, stable_how, writeverf3};
use nfs3_types::xdr_codec::Opaque;

impl Session<'_> {
    pub async fn open(&self, inode: InodeId, flags: i32) -> Outcome<OpenFile<'_>> {
        Ok(self.state.fence.open(inode, flags, self.fences).await?)
    }

    pub async fn read_data(&self, file: &Attr, offset: u64, size: u32) -> Outcome<Vec<Buf>> {
        self.require_for_contents(file, READ).await?;
        let file = self.open(file.inode, libc::O_RDONLY).await?;
        Ok(completion(|done| self.files.read(file.handle, offset, size, done)).await?)
    }

    pub(super) async fn read(&self, file: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let offset: u64 = arguments.fixed()?;
        let wanted: u32 = arguments.fixed::<u32>()?.min(IO_SIZE_MAX);
        let data = join(self.read_data(file, offset, wanted).await?);
        let attr = self.attr(file.inode).await?;
        let count = data.len() as u32;
        let eof = count < wanted || offset.saturating_add(count.into()) >= attr.size;
        succeeded(READ3resok { file_attributes: self.known(&attr), count, eof, data: Opaque::borrowed(&data) })
    }

    pub(super) async fn write(&self, file: &Attr, arguments: &mut Reader<'_>) -> Outcome {
        let offset: u64 = arguments.fixed()?;
        let count: u32 = arguments.fixed()?;
        let committed: stable_how = arguments.fixed()?;
        let data = arguments.opaque()?.get(..count as usize).ok_or(Errno::EINVAL)?;
        let (count, verf) = self.write_data(file, offset, Buf::copy_from(data), committed).await?;
        succeeded(WRITE3resok { file_wcc: self.changed(file.inode).await, count, committed, verf })
    }

    pub async fn write_data(
        &self,
        file: &Attr,
        offset: u64,
        data: Buf,
        committed: stable_how,
    ) -> Outcome<(u32, writeverf3)> {
        self.require_for_contents(file, WRITE).await?;
        let write = WriteArgs {
            offset,
            data,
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
        let file = self.open(file.inode, libc::O_WRONLY).await?;
        Ok((completion(|done| self.files.write(file.handle, write, done)).await?, verf))
    }

    pub async fn sync(&self, file: &Attr) -> Outcome<writeverf3> {
        let sync = || completion(|done| self.files.sync(file.inode, done));
        if sync().await.is_err() {
            // A loss is reported once. The verifier has changed with it, so the client sends the data again.
            sync().await?;
        }
        Ok(self.state.verifier())
    }

    pub(super) async fn commit(&self, file: &Attr) -> Outcome {
        let verf = self.sync(file).await?;
        succeeded(COMMIT3resok { file_wcc: self.changed(file.inode).await, verf })
    }
}
