//! ACCESS, GETATTR, SETATTR, VERIFY and NVERIFY.

use super::{data, xattrs};
use crate::procedures::READ;
use crate::rpc::Reader;
use crate::v4::attributes::{
    FILEHANDLE, MODE_UMASK, OF_SPACE, RDATTR_ERROR, Subject, read_wanted, readable, supported,
};
use crate::v4::compound::Compound;
use crate::v4::namespace::Node;
use crate::v4::opcode;
use crate::v4::state::SHARE_WRITE;
use crate::v4::status::{Outcome, Status, require};
use crate::v4::xdr::{Bitmap, Writer};
use cairn_vfs::completion;
use cairn_vfs::ops::space::{Space, statfs};
use cairn_wire::mds::Attr;
use nfs3_types::nfs3::{ACCESS3_LOOKUP, ACCESS3_READ};

/// The bits of ACCESS that version 3 has too.
const BASIC_RIGHTS: u32 = 0x3f;
const ACCESS4_XAREAD: u32 = 0x40;
const ACCESS4_XAWRITE: u32 = 0x80;
const ACCESS4_XALIST: u32 = 0x100;

pub(super) async fn access(call: &mut Compound<'_>) -> Outcome {
    let known = BASIC_RIGHTS | if call.minor == 1 { 0 } else { ACCESS4_XAREAD | ACCESS4_XAWRITE | ACCESS4_XALIST };
    let asked = call.arguments.u32()? & known;
    let attr = call.attr().await?;
    let mut granted = ACCESS3_READ | ACCESS3_LOOKUP;
    if let Some((session, _)) = call.enter(&call.current()?.node) {
        granted = session.rights(&attr, asked).await?;
        if asked & (ACCESS4_XAREAD | ACCESS4_XALIST) != 0 && session.may(&attr, READ).await? {
            granted |= ACCESS4_XAREAD | ACCESS4_XALIST;
        }
        if asked & ACCESS4_XAWRITE != 0 && !session.is_read_only(&attr) && xattrs::may_change(&session, &attr).await? {
            granted |= ACCESS4_XAWRITE;
        }
    }
    call.out.u32(asked).u32(granted & asked);
    Ok(())
}

/// The space of a node's file system, if `bitmap` asks for it.
pub(super) async fn space(call: &Compound<'_>, node: &Node, bitmap: Bitmap) -> Outcome<Option<Space>> {
    match node {
        Node::Real(_, inode) if bitmap & OF_SPACE != 0 => {
            Ok(Some(completion(|done| statfs(&call.server.files, *inode, done)).await?))
        }
        _ => Ok(None),
    }
}

pub(super) fn describe(
    call: &Compound<'_>,
    node: &Node,
    attr: &Attr,
    space: Option<&Space>,
    bitmap: Bitmap,
    out: &mut Writer,
) {
    let export = if let Node::Real(export, _) = node { Some(export.id) } else { None };
    let handle = if bitmap & FILEHANDLE == 0 { Vec::new() } else { call.handle_of(node) };
    let attr = match node {
        Node::Real(export, _) => &export.numbering.attr(&call.server.files, attr),
        Node::Pseudo(_) => attr,
    };
    Subject { attr, minor: call.minor, export, handle: &handle, space }.write(bitmap, out);
}

async fn write_current(call: &mut Compound<'_>, asked: Bitmap) -> Outcome {
    let attr = call.attr().await?;
    let bitmap = readable(asked, call.minor)?;
    let node = call.current()?.node.clone();
    let space = space(call, &node, bitmap).await?;
    let mut out = std::mem::take(&mut call.out);
    describe(call, &node, &attr, space.as_ref(), bitmap, &mut out);
    call.out = out;
    Ok(())
}

pub(super) async fn get(call: &mut Compound<'_>) -> Outcome {
    let asked = call.arguments.bitmap()?;
    match write_current(call, asked).await {
        // Linux asks before it closes, and would not send the CLOSE of a removed file again.
        Err(Status::STALE) if call.arguments.0.starts_with(&opcode::CLOSE.to_be_bytes()) => {
            call.out.bitmap(0).opaque(&[]);
            Ok(())
        }
        outcome => outcome,
    }
}

pub(super) async fn verify(call: &mut Compound<'_>, wants_same: bool) -> Outcome {
    let asked = call.arguments.bitmap()?;
    let values = call.arguments.opaque()?;
    let start = call.out.size();
    require(asked & !supported(call.minor) == 0, Status::ATTRNOTSUPP)?;
    require(asked & RDATTR_ERROR == 0, Status::INVAL)?;
    write_current(call, asked).await?;
    let written = call.out.0.split_off(start);
    let mut actual = Reader(&written);
    actual.bitmap()?;
    require((actual.opaque()? == values) == wants_same, if wants_same { Status::NOT_SAME } else { Status::SAME })
}

pub(super) async fn set(call: &mut Compound<'_>) -> Outcome {
    let id = call.state_id()?;
    let (wanted, bitmap) = read_wanted(&mut call.arguments, call.minor)?;
    require(bitmap & MODE_UMASK == 0, Status::INVAL)?;
    let (session, attr) = match wanted.size {
        Some(_) => data::contents(call, id, SHARE_WRITE).await?,
        None => call.object_to_change().await?,
    };
    let changed = session.change(&attr, wanted).await?;
    if let Some(current) = &mut call.current {
        current.attr = Some(changed.clone());
    }
    call.out.bitmap(bitmap);
    Ok(())
}
