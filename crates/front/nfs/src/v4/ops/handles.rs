//! The operations that choose the current file.

use crate::procedures::Session;
use crate::rpc::AUTH_SYS;
use crate::v4::compound::{Compound, require_directory};
use crate::v4::namespace::{Node, PSEUDO_HANDLE};
use crate::v4::status::{Outcome, Status, require};
use cairn_wire::mds::InodeKind;

/// It does not look for the file, so that one that was removed can still be unlocked and closed.
pub(super) async fn put(call: &mut Compound<'_>) -> Outcome {
    let handle = call.arguments.opaque()?;
    let node = if handle.starts_with(&PSEUDO_HANDLE) {
        call.namespace().pseudo_directory(handle).ok_or(Status::STALE)?
    } else {
        let export = call.server.export(handle).await?;
        require(export.admits(call.peer.address), Status::ACCESS)?;
        let session = Session::new(call.server, export, &call.user);
        let inode = session.inode(handle)?;
        Node::Real(session.export, inode)
    };
    call.set_current(node, None);
    Ok(())
}

pub(super) async fn put_root(call: &mut Compound<'_>) -> Outcome {
    // A mount begins here, and its export may have been added or renamed a moment ago.
    call.server.reload_with_paths(call.peer.address).await?;
    call.set_current(call.namespace().at("").ok_or(Status::ACCESS)?, None);
    Ok(())
}

pub(super) fn get(call: &mut Compound<'_>) -> Outcome {
    let handle = call.handle_of(&call.current()?.node);
    call.out.opaque(&handle);
    Ok(())
}

pub(super) fn save(call: &mut Compound<'_>) -> Outcome {
    call.saved = Some(call.current()?.clone());
    Ok(())
}

pub(super) fn restore(call: &mut Compound<'_>) -> Outcome {
    call.current = Some(call.saved.clone().ok_or(Status::NOFILEHANDLE)?);
    Ok(())
}

pub(super) async fn lookup(call: &mut Compound<'_>) -> Outcome {
    call.current()?;
    let name = call.arguments.name()?;
    descend(call, name).await
}

/// Makes an entry of the current directory the current file.
pub(super) async fn descend(call: &mut Compound<'_>, name: &[u8]) -> Outcome {
    if let Node::Pseudo(path) = &call.current()?.node {
        let child = str::from_utf8(name).ok().and_then(|name| call.namespace().at(&format!("{path}/{name}")));
        call.set_current(child.ok_or(Status::NOENT)?, None);
        return Ok(());
    }
    let (session, directory) = call.object(Status::NOENT).await?;
    require_directory(&directory)?;
    let found = session.find(&directory, name).await?;
    call.service.paths.borrow_mut().note(directory.inode, name, found.inode);
    let node = match found.kind {
        InodeKind::Directory => call.namespace().enter(&session.export, found.inode),
        _ => Node::Real(session.export, found.inode),
    };
    call.set_current(node, Some(found));
    Ok(())
}

pub(super) async fn lookup_parent(call: &mut Compound<'_>) -> Outcome {
    let path = match &call.current()?.node {
        Node::Pseudo(path) => path.clone(),
        Node::Real(export, inode) if inode.0 == export.root => export.path.trim_end_matches('/').to_owned(),
        Node::Real(..) => {
            let (session, directory) = call.object(Status::NOENT).await?;
            require_directory(&directory)?;
            let parent = session.find(&directory, b"..").await?;
            call.set_current(Node::Real(session.export, parent.inode), Some(parent));
            return Ok(());
        }
    };
    // The way out of an export is the way that leads in, so it shows nothing that the client could not reach.
    let (parent, _) = path.rsplit_once('/').ok_or(Status::NOENT)?;
    put_root(call).await?;
    for name in parent.split('/').skip(1) {
        descend(call, name.as_bytes()).await?;
    }
    Ok(())
}

pub(super) async fn secinfo(call: &mut Compound<'_>) -> Outcome {
    lookup(call).await?;
    return_flavors(call)
}

pub(super) async fn secinfo_no_name(call: &mut Compound<'_>) -> Outcome {
    let is_for_parent = call.arguments.bool()?;
    if is_for_parent {
        lookup_parent(call).await?;
    }
    return_flavors(call)
}

fn return_flavors(call: &mut Compound<'_>) -> Outcome {
    call.current.take().ok_or(Status::NOFILEHANDLE)?;
    call.out.u32(1).u32(AUTH_SYS);
    Ok(())
}
