//! Extended attributes (RFC 8276). Clients see those of the namespace `user`, without that prefix.

use super::names::ChangeInfo;
use crate::procedures::{READ, Session, WRITE};
use crate::rpc::Reader;
use crate::v4::compound::Compound;
use crate::v4::status::{Outcome, Status, require};
use crate::v4::xdr::Writer;
use cairn_vfs::completion;
use cairn_vfs::kernel::credentials::Credentials;
use cairn_wire::mds::{Attr, InodeKind, NAME_MAX};

const NAMESPACE: &[u8] = b"user.";
/// The cookie, the number of names, and the flag for the end.
const LIST_OVERHEAD_SIZE: usize = 16;

// Values of `setxattr_option4`.
const SETXATTR4_EITHER: u32 = 0;
const SETXATTR4_CREATE: u32 = 1;
const SETXATTR4_REPLACE: u32 = 2;

fn read_name(arguments: &mut Reader<'_>) -> Outcome<Vec<u8>> {
    let name = arguments.opaque()?;
    require(!name.is_empty() && !name.contains(&0), Status::INVAL)?;
    require(NAMESPACE.len() + name.len() <= NAME_MAX, Status::NAMETOOLONG)?;
    Ok([NAMESPACE, name].concat())
}

/// By the rules of xattr(7).
pub(super) async fn may_change(session: &Session<'_>, object: &Attr) -> Outcome<bool> {
    let is_open = match object.kind {
        InodeKind::File => true,
        InodeKind::Directory => object.mode & libc::S_ISVTX == 0 || session.owns(object),
        _ => false,
    };
    Ok(is_open && session.may(object, WRITE).await?)
}

pub(super) async fn get(call: &mut Compound<'_>) -> Outcome {
    let name = read_name(&mut call.arguments)?;
    let (session, object) = call.object(Status::NOXATTR).await?;
    session.require(&object, READ).await?;
    let value = completion(|done| call.server.files.getxattr(object.inode, name, done)).await?;
    call.out.opaque(&value);
    Ok(())
}

pub(super) async fn set(call: &mut Compound<'_>) -> Outcome {
    let flags = match call.arguments.u32()? {
        SETXATTR4_EITHER => 0,
        SETXATTR4_CREATE => libc::XATTR_CREATE,
        SETXATTR4_REPLACE => libc::XATTR_REPLACE,
        _ => return Err(Status::INVAL),
    };
    let name = read_name(&mut call.arguments)?;
    let value = call.arguments.opaque()?.to_vec();
    let (session, object) = call.object_to_change().await?;
    require(may_change(&session, &object).await?, Status::ACCESS)?;
    let files = session.changing()?;
    completion(|done| files.setxattr(object.inode, name, value, flags, done)).await?;
    ChangeInfo::since(&session, &object).await.write(&mut call.out);
    Ok(())
}

pub(super) async fn remove(call: &mut Compound<'_>) -> Outcome {
    let name = read_name(&mut call.arguments)?;
    let (session, object) = call.object_to_change().await?;
    require(may_change(&session, &object).await?, Status::ACCESS)?;
    let files = session.changing()?;
    completion(|done| files.removexattr(object.inode, name, done)).await?;
    ChangeInfo::since(&session, &object).await.write(&mut call.out);
    Ok(())
}

/// The cookie is the number of names that the client has.
pub(super) async fn list(call: &mut Compound<'_>) -> Outcome {
    let cookie = call.arguments.u64()?;
    let size = call.arguments.u32()? as usize;
    let object = call.attr().await?;
    let mut all = Vec::new();
    if let Some((session, inode)) = call.enter(&call.current()?.node) {
        session.require(&object, READ).await?;
        all = completion(|done| call.server.files.listxattr(inode, Credentials::ROOT, done)).await?;
    }
    let size_max = call.room().min(size).checked_sub(LIST_OVERHEAD_SIZE).ok_or(Status::TOOSMALL)?;
    let names = all.split(|byte| *byte == 0).filter_map(|name| name.strip_prefix(NAMESPACE));
    let mut names = names.skip(cookie as usize).peekable();
    let mut page = Writer::default();
    let mut count = 0;
    while let Some(name) = names.next_if(|name| page.size() + 4 + name.len().next_multiple_of(4) <= size_max) {
        page.opaque(name);
        count += 1;
    }
    let is_end = names.peek().is_none();
    require(is_end || count > 0, Status::TOOSMALL)?;
    call.out.u64(cookie + u64::from(count)).u32(count).raw(&page.0).bool(is_end);
    Ok(())
}
