//! The operations on the contents of files: READ, WRITE, COMMIT, SEEK, ALLOCATE, DEALLOCATE and COPY.

use crate::procedures::{IO_SIZE_MAX, READ, Session, WRITE};
use crate::v4::compound::{Compound, require_regular};
use crate::v4::state::{SHARE_READ, SHARE_WRITE, StateId};
use crate::v4::status::{Outcome, Status, require};
use cairn_env::Buf;
use cairn_vfs::convert::mode_without_privileges;
use cairn_vfs::file::concat::join;
use cairn_vfs::kernel::interrupts::Caller;
use cairn_vfs::ops::allocate::Allocation;
use cairn_vfs::ops::range::CopyEnd;
use cairn_vfs::{Errno, completion};
use cairn_wire::mds::{Attr, SetAttr};
use nfs3_types::nfs3::stable_how;

const CALLER: Caller = Caller::Thread(0);
/// What a result of READ has besides its data.
const READ_OVERHEAD_SIZE: usize = 12;
const NFS4_CONTENT_DATA: u32 = 0;
const NFS4_CONTENT_HOLE: u32 = 1;

/// The current file, for reading or writing under a state id.
pub(super) async fn contents<'a>(call: &mut Compound<'a>, id: StateId, access: u32) -> Outcome<(Session<'a>, Attr)> {
    let (mut session, file) = match access {
        SHARE_WRITE => call.object_to_change().await?,
        _ => call.object(Status::ISDIR).await?,
    };
    require_regular(&file)?;
    let opener = call.registry().files.check_io(call.holder()?, file.inode, id, access)?;
    session.has_opened = opener == Some(session.user.uid);
    Ok((session, file))
}

pub(super) async fn read(call: &mut Compound<'_>) -> Outcome {
    let id = call.state_id()?;
    let offset = call.arguments.u64()?;
    let asked = call.arguments.u32()?.min(IO_SIZE_MAX);
    let size = call.room().saturating_sub(READ_OVERHEAD_SIZE).min(asked as usize);
    let (session, mut file) = contents(call, id, SHARE_READ).await?;
    let pieces = session.read_data(&file, offset, size as u32).await?;
    let count: usize = pieces.iter().map(|piece| piece.len()).sum();
    let end = offset.saturating_add(count as u64);
    if count == size && end >= file.size {
        // The size was read without the lease, and a writer may have reported a larger one since.
        call.forget_attributes();
        file = call.attr().await?;
    }
    call.out.0.reserve(count + READ_OVERHEAD_SIZE);
    let out = call.out.bool(count < size || end >= file.size).u32(count as u32);
    pieces.iter().fold(out, |out, piece| out.raw(piece)).pad();
    Ok(())
}

pub(super) async fn write(call: &mut Compound<'_>) -> Outcome {
    let id = call.state_id()?;
    let offset = call.arguments.u64()?;
    let stable: stable_how = call.arguments.fixed()?;
    let data = call.arguments.opaque()?;
    let (session, file) = contents(call, id, SHARE_WRITE).await?;
    let data = Buf::copy_from(&data[..data.len().min(IO_SIZE_MAX as usize)]);
    let (count, verifier) = session.write_data(&file, offset, data, stable).await?;
    call.out.u32(count).u32(stable as u32).raw(&verifier.0);
    Ok(())
}

pub(super) async fn commit(call: &mut Compound<'_>) -> Outcome {
    let _range = (call.arguments.u64()?, call.arguments.u32()?);
    let (session, file) = call.object(Status::ISDIR).await?;
    require_regular(&file)?;
    call.forget_attributes();
    call.out.raw(&session.sync(&file).await?.0);
    Ok(())
}

pub(super) async fn seek(call: &mut Compound<'_>) -> Outcome {
    let id = call.state_id()?;
    let offset = call.arguments.u64()?;
    let what = call.arguments.u32()?;
    require(matches!(what, NFS4_CONTENT_DATA | NFS4_CONTENT_HOLE), Status::UNION_NOTSUPP)?;
    let (session, file) = contents(call, id, SHARE_READ).await?;
    session.require_for_contents(&file, READ).await?;
    let opened = session.open(file.inode, libc::O_RDONLY).await?;
    let seek = |done| call.server.files.seek(opened.handle, offset, what == NFS4_CONTENT_DATA, CALLER, done);
    let found = completion(seek).await?;
    let is_end = what == NFS4_CONTENT_HOLE && found >= session.attr(file.inode).await?.size;
    call.out.bool(is_end).u64(found);
    Ok(())
}

/// The current file for a change other than WRITE. Like that, it takes the file's privileges away.
async fn contents_to_change<'a>(call: &mut Compound<'a>, id: StateId) -> Outcome<(Session<'a>, Attr)> {
    let (session, file) = contents(call, id, SHARE_WRITE).await?;
    session.require_for_contents(&file, WRITE).await?;
    let mode = mode_without_privileges(file.mode);
    if mode != file.mode && !session.is_root() {
        session.set(file.inode, SetAttr { mode: Some(mode), ..SetAttr::default() }).await?;
    }
    Ok((session, file))
}

pub(super) async fn allocate(call: &mut Compound<'_>, is_hole: bool) -> Outcome {
    let id = call.state_id()?;
    let offset = call.arguments.u64()?;
    let length = call.arguments.u64()?;
    let (session, file) = contents_to_change(call, id).await?;
    let files = &call.server.files;
    let mode = if is_hole { libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE } else { 0 };
    let opened = session.open(file.inode, libc::O_WRONLY).await?;
    let request = Allocation { offset, len: length, mode };
    completion(|done| files.fallocate(opened.handle, request, Caller::Thread(0), done)).await?;
    // No COMMIT follows, and the client could not repeat it.
    Ok(completion(|done| files.fsync(opened.handle, false, done)).await?)
}

/// Copies from the saved file to the current one. It may copy less than asked, and the client then asks for the rest.
pub(super) async fn copy(call: &mut Compound<'_>) -> Outcome {
    let source_id = call.arguments.state_id()?;
    let target_id = call.state_id()?;
    let arguments = &mut call.arguments;
    let from = arguments.u64()?;
    let to = arguments.u64()?;
    let asked = arguments.u64()?;
    let _is_consecutive = arguments.bool()?;
    let _is_synchronous = arguments.bool()?;
    let other_servers = arguments.u32()?;
    require(other_servers == 0, Status::NOTSUPP)?;
    std::mem::swap(&mut call.current, &mut call.saved);
    let source_id = if source_id == StateId::CURRENT { call.current()?.state_id } else { source_id };
    let (reader, source) = contents(call, source_id, SHARE_READ).await?;
    std::mem::swap(&mut call.current, &mut call.saved);
    reader.require_for_contents(&source, READ).await?;
    let (writer, target) = contents_to_change(call, target_id).await?;

    let verifier = call.server.verifier();
    let input = reader.open(source.inode, libc::O_RDONLY).await?;
    let left = reader.attr(source.inode).await?.size.saturating_sub(from);
    let size = if asked == 0 { left } else { asked.min(left) };
    require(source.inode != target.inode || from.abs_diff(to) >= size, Status::INVAL)?;
    let output = writer.open(target.inode, libc::O_WRONLY).await?;
    let source_end = CopyEnd { handle: input.handle, offset: from };
    let target_end = CopyEnd { handle: output.handle, offset: to };
    let count = match completion(|done| call.server.files.copy_range(source_end, target_end, size, CALLER, done)).await
    {
        // A mount holds one of the files. Reads and writes can be forwarded to it.
        Err(Errno::EXDEV) => {
            let data = join(reader.read_data(&source, from, size.min(IO_SIZE_MAX.into()) as u32).await?);
            writer.write_data(&target, to, data, stable_how::UNSTABLE).await?.0
        }
        copied => copied?,
    };
    // No callback follows; the copy was consecutive and synchronous.
    call.out.u32(0).u64(count.into()).u32(stable_how::UNSTABLE as u32).raw(&verifier.0).bool(true).bool(true);
    Ok(())
}
