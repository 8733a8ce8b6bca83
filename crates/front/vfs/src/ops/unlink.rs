//! Removes names. A file that is open here is pinned first, so that it survives until it is closed.

use crate::Errno;
use crate::core::Core;
use crate::file::table::File;
use crate::operation::callback;
use crate::ops::name::EntryName;
use cairn_wire::mds::{InodeKind, MdsError, MdsReply, MdsRequest, ask};
use std::rc::Rc;

/// Sends `request`, an unlink or a rename that removes the name `entry`.
pub(super) async fn remove(core: &Core, entry: &EntryName, request: &MdsRequest) -> Result<(), Errno> {
    let began = core.context.moment();
    loop {
        let pinned = pin_if_last_name(core, entry).await;
        // By now the name may belong to another file.
        if core.context.may_be_superseded(began) {
            return Err(Errno::EBUSY);
        }
        let changes = core.mds.change_count();
        let result = callback(|done| core.mds.call(request.clone(), done)).await;
        core.quota_retries.note_removal();
        // The file stays pinned until it is closed, even if the request has failed.
        if let Some(file) = pinned {
            file.attr_changing();
        }
        let returns_parent = matches!(request, MdsRequest::UnlinkIn { .. }) && core.mds.change_count() == changes;
        match &result {
            Ok(MdsReply::Attr(directory)) if returns_parent => core.mds.cache_parent(entry.parent, directory.clone()),
            Ok(_) => core.mds.forget_parent(entry.parent),
            Err(_) => core.mds.forget_parents(),
        }
        match result {
            // The pin has ended with the session, so the file is pinned again first.
            Err(MdsError::NotSent(_)) if !core.context.settings.is_stateless => {}
            result => return result.map(drop).map_err(|error| core.context.errno_of(&error)),
        }
    }
}

/// Pins the file with this name if it is open here and has no other link. The kernel names only the directory entry, so
/// that takes a lookup, unless no file is open.
async fn pin_if_last_name(core: &Core, entry: &EntryName) -> Option<Rc<File>> {
    if !core.leases.has_open_files() {
        return None;
    }
    let attr = core.mds.answer(ask::Lookup { parent: entry.parent, name: entry.name.clone() }).await.ok()?;
    let is_last_name = attr.kind == InodeKind::File && attr.nlink <= 1;
    let file = core.files.get(attr.inode).filter(|file| is_last_name && file.is_open())?;
    callback(|done| core.leases.pin(&file, done)).await.ok()?;
    Some(file)
}
