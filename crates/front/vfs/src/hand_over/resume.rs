//! Continues a mount from the state of its predecessor.

use super::state::{FileState, FilesState, HandleState};
use crate::core::{Core, Done, Handle, Later};
use crate::file::table::File;
use std::cell::Cell;
use std::rc::Rc;

/// Adopts the session, and restores files and locks in a core that has served nothing. `reply_to` makes the completion
/// of a waiting lock request. `reopened` runs when the leases are back. Requests may come earlier, and then wait.
pub fn resume(core: &Rc<Core>, state: FilesState, reply_to: &dyn Fn(u64) -> Done<()>, reopened: Later) {
    assert_eq!(core.context.id, state.mount_id, "the locks of the predecessor would count as foreign");
    assert!(core.files.all().is_empty(), "a mount that has served takes another over");
    let client = core.backend.local_client();
    if let Some(client) = &client {
        client.adopt_session(&state.session);
    }
    core.root.set(state.root);
    core.snapshots.readers.note_predecessor();
    if state.is_read_only {
        core.context.make_read_only();
    }
    if state.has_quotas {
        core.quotas.note_in_use();
    }
    core.kernel_inodes.restore(state.kernel_inodes);
    core.attrs.restore_sent(state.sent_attributes);
    core.handles.continue_from(state.next_handle);
    core.retries.restore(state.walks);
    let (pending, mut all_ended) = tokio::sync::mpsc::channel::<()>(1);
    for saved in &state.files {
        let file = restore_file(core, saved);
        if saved.has_lease {
            let pending = pending.clone();
            core.leases.reacquire(&file, state.session.client, Box::new(move || drop(pending)));
        }
    }
    core.locks.restore(state.locks);
    for waiting in state.waiting_locks {
        core.wait_for_lock(waiting, reply_to(waiting.request));
    }
    let session = state.session;
    cairn_env_real::runtime::spawn(async move {
        all_ended.recv().await;
        if let Some(client) = client {
            client.release_inherited(&session);
        }
        reopened();
    });
}

fn restore_file(core: &Core, saved: &FileState) -> Rc<File> {
    let file = core.files.get_or_insert(saved.inode);
    file.fences.set(saved.fences);
    file.protection.set_flags(saved.flags);
    file.orphan.set(saved.is_pinned);
    for handle in saved.handles.iter().filter(|handle| handle.opened_after != saved.fences) {
        restore_handle(core, &file, handle);
    }
    // The handles so far are from before the last loss (F5).
    file.handles.note_lease_lost();
    for handle in saved.handles.iter().filter(|handle| handle.opened_after == saved.fences) {
        restore_handle(core, &file, handle);
    }
    file.pages.note_inherited(saved.may_refill);
    if saved.has_stale_pages {
        file.pages.mark_stale();
    }
    file.check();
    file
}

fn restore_handle(core: &Core, file: &Rc<File>, saved: &HandleState) {
    core.leases.add_handle(file, saved.writer);
    let handle = Handle {
        buffered_by: Cell::new(None),
        file: Rc::clone(file),
        writer: saved.writer,
        direct: saved.direct,
        fences: Cell::new(saved.fences),
        opened_after: saved.opened_after,
        losses: Cell::new(file.writes.losses()),
        used: Cell::new(saved.used),
        opener: Cell::new(saved.opener),
        generation: saved.generation,
        has_lost_locks: Cell::new(saved.has_lost_locks),
    };
    core.handles.insert_as(saved.number, handle);
    if saved.dirties_pages {
        file.pages.add_dirtying_handle(saved.number);
    }
    if saved.is_lock_file {
        core.lock_files.note_opened(file.inode, saved.number);
    }
}
