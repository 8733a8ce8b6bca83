//! CREATE, LINK, READLINK, REMOVE and RENAME.

use crate::procedures::{EXECUTE, Session, WRITE, device_number};
use crate::v4::attributes::{OWNER, OWNER_GROUP, SIZE, read_wanted};
use crate::v4::compound::Compound;
use crate::v4::namespace::Node;
use crate::v4::status::{Outcome, Status, require};
use crate::v4::xdr::{Bitmap, Writer};
use cairn_vfs::completion;
use cairn_wire::mds::{Attr, InodeKind};

// Values of `nfs_ftype4`.
const NF4DIR: u32 = 2;
const NF4BLK: u32 = 3;
const NF4CHR: u32 = 4;
const NF4LNK: u32 = 5;
const NF4SOCK: u32 = 6;
const NF4FIFO: u32 = 7;

/// The attribute `change` before and after an operation.
#[derive(Clone, Copy, Default)]
pub(super) struct ChangeInfo(u64, u64);

impl ChangeInfo {
    pub fn unchanged(attr: &Attr) -> Self {
        Self(attr.ctime_ns, attr.ctime_ns)
    }

    pub async fn since(session: &Session<'_>, before: &Attr) -> Self {
        // The operation has succeeded, even if the inode cannot be read now.
        let after = session.attr(before.inode).await.map_or(before.ctime_ns.wrapping_add(1), |attr| attr.ctime_ns);
        Self(before.ctime_ns, after)
    }

    /// A change is never called atomic, because other servers and mounts may have made one too.
    pub fn write(self, out: &mut Writer) -> &mut Writer {
        out.bool(self.0 == self.1).u64(self.0).u64(self.1)
    }
}

/// Those of the attributes that [`Session::initialize`] applies.
pub(super) fn initialized(session: &Session<'_>, asked: Bitmap) -> Bitmap {
    if session.is_root() { asked } else { asked & !(OWNER | OWNER_GROUP) }
}

pub(super) async fn read_link(call: &mut Compound<'_>) -> Outcome {
    let link = call.attr().await?;
    require(link.kind == InodeKind::Symlink, Status::WRONG_TYPE)?;
    let target = completion(|done| call.server.files.readlink(link.inode, done)).await?;
    call.out.opaque(&target);
    Ok(())
}

pub(super) async fn create(call: &mut Compound<'_>) -> Outcome {
    let arguments = &mut call.arguments;
    let kind = match arguments.u32()? {
        NF4DIR => InodeKind::Directory,
        NF4BLK => InodeKind::BlockDevice,
        NF4CHR => InodeKind::CharDevice,
        NF4LNK => InodeKind::Symlink,
        NF4SOCK => InodeKind::Socket,
        NF4FIFO => InodeKind::Fifo,
        _ => return Err(Status::BADTYPE),
    };
    let is_device = matches!(kind, InodeKind::BlockDevice | InodeKind::CharDevice);
    let rdev = if is_device { device_number(&arguments.fixed()?).ok_or(Status::INVAL)? } else { 0 };
    let target = (kind == InodeKind::Symlink).then(|| arguments.opaque()).transpose()?;
    let name = arguments.name()?;
    let (wanted, bitmap) = read_wanted(arguments, call.minor)?;
    let (session, directory) = call.object_to_change().await?;
    require(!is_device || session.is_root(), Status::PERM)?;
    let new = match target {
        Some([]) => return Err(Status::INVAL),
        Some(target) => session.make_symlink(&directory, name, target).await?,
        None => session.make(&directory, name, kind, rdev, &wanted).await?,
    };
    let new = session.initialize(new, wanted).await?;
    ChangeInfo::since(&session, &directory).await.write(&mut call.out).bitmap(initialized(&session, bitmap) & !SIZE);
    call.service.paths.borrow_mut().note(directory.inode, name, new.inode);
    call.set_current(Node::Real(session.export, new.inode), Some(new));
    Ok(())
}

/// The saved file, which must be in the export of the current one.
async fn saved(call: &Compound<'_>, session: &Session<'_>, current: &Attr) -> Outcome<Attr> {
    match &call.saved.as_ref().ok_or(Status::NOFILEHANDLE)?.node {
        Node::Real(export, _) if export.id != session.export.id => Err(Status::XDEV),
        Node::Real(_, inode) if *inode == current.inode => Ok(current.clone()),
        Node::Real(_, inode) => Ok(session.attr(*inode).await?),
        Node::Pseudo(_) => Err(Status::XDEV),
    }
}

pub(super) async fn link(call: &mut Compound<'_>) -> Outcome {
    let (session, directory) = call.object_to_change().await?;
    let file = saved(call, &session, &directory).await?;
    let name = call.arguments.name()?.to_vec();
    require(file.kind != InodeKind::Directory, Status::ISDIR)?;
    require(!session.is_read_only(&file), Status::XDEV)?;
    session.require_in_directory(&directory, WRITE | EXECUTE).await?;
    let files = session.changing()?;
    completion(|done| files.link(file.inode, directory.inode, name, done)).await?;
    ChangeInfo::since(&session, &directory).await.write(&mut call.out);
    Ok(())
}

pub(super) async fn remove(call: &mut Compound<'_>) -> Outcome {
    let (session, directory) = call.object_to_change().await?;
    let name = call.arguments.name()?;
    let entry = session.removable(&directory, name).await?.ok_or(Status::NOENT)?;
    let files = session.changing()?;
    match entry.kind {
        InodeKind::Directory => _ = completion(|done| files.rmdir(directory.inode, name.to_vec(), done)).await?,
        _ => completion(|done| files.unlink(directory.inode, name.to_vec(), done)).await?,
    }
    files.forget_attributes(entry.inode);
    ChangeInfo::since(&session, &directory).await.write(&mut call.out);
    Ok(())
}

pub(super) async fn rename(call: &mut Compound<'_>) -> Outcome {
    call.saved.as_ref().ok_or(Status::NOFILEHANDLE)?;
    let name = call.arguments.name()?;
    let new_name = call.arguments.name()?;
    let (session, to) = call.object_to_change().await?;
    let from = saved(call, &session, &to).await?;
    require(to.kind == InodeKind::Directory, Status::NOTDIR)?;
    let moved = session.move_entry(&from, name, &to, new_name).await?;
    call.service.paths.borrow_mut().note(to.inode, new_name, moved);
    let source = ChangeInfo::since(&session, &from).await;
    let target = if from.inode == to.inode { source } else { ChangeInfo::since(&session, &to).await };
    target.write(source.write(&mut call.out));
    Ok(())
}
