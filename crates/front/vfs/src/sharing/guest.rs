//! The guest's side: finding the holder of a file, and forwarding operations to it.
//!
//! An operation waits for the lease as always. If a holder is known or is found meanwhile, that wait ends with
//! [`FORWARD`], and the operation calls [`forward`].

use super::message::FileAction;
use crate::context::Context;
use crate::core::Core;
use crate::file::leases::Leases;
use crate::file::table::{File, FileTable};
use crate::kernel::notifier::Notifier;
use crate::operation::{Guard, in_task};
use crate::{BoxedFuture, Errno, completion};
use cairn_env::Buf;
use cairn_types::InodeId;
use cairn_wire::mds::SetAttr;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

/// Ends the wait of an operation that is to be forwarded. It never reaches a front end.
pub(crate) const FORWARD: Errno = Errno::EREMOTE;

/// Has the holder carry out `action`, and returns its answer. None if it has gone, so that the operation starts over.
pub(crate) async fn forward(
    core: &Rc<Core>,
    file: &Rc<File>,
    action: FileAction,
    data: Buf,
) -> Result<Option<(u64, Buf)>, Errno> {
    let core = Rc::clone(core);
    let file = Rc::clone(file);
    in_task(async move {
        if action.changes() && core.context.is_read_only() {
            return Err(Errno::EROFS);
        }
        let answer = core.forwarder.forward(&file, action, data).await.transpose()?;
        if answer.is_some() && action.changes() && core.context.settings.is_stateless {
            store_times(&core, &file).await?;
        }
        Ok(answer)
    })
    .await
}

/// Brings the times of a forwarded change to the metadata servers, which the holder would do only within a second.
async fn store_times(core: &Rc<Core>, file: &File) -> Result<(), Errno> {
    if let Some(Ok(_)) = core.forwarder.forward(file, FileAction::Report, Buf::default()).await {
        return Ok(());
    }
    // The holder has gone.
    let set = SetAttr { mtime_ns: Some(core.backend.wall_ns()), ..SetAttr::default() };
    completion(|done| core.set_attributes(file.inode, set, done)).await.map(drop)
}

/// Limits how long the kernel caches pages that came from another mount.
pub(crate) struct GuestPages {
    /// The files that have such pages.
    inodes: RefCell<BTreeSet<InodeId>>,

    context: Rc<Context>,
    files: Rc<FileTable>,
    notifier: Rc<Notifier>,
    leases: Rc<Leases>,
}

impl GuestPages {
    pub(crate) fn new(
        context: &Rc<Context>,
        files: &Rc<FileTable>,
        notifier: &Rc<Notifier>,
        leases: &Rc<Leases>,
    ) -> Rc<Self> {
        Rc::new(Self {
            inodes: RefCell::default(),
            context: Rc::clone(context),
            files: Rc::clone(files),
            notifier: Rc::clone(notifier),
            leases: Rc::clone(leases),
        })
    }

    pub fn check(&self) {
        assert!(
            self.inodes.borrow().is_empty() || self.context.can_forward(),
            "a mount that cannot forward is a guest"
        );
    }

    /// The kernel is about to cache what the holder sent. It may keep that until the next tick.
    pub fn cached_from_holder(&self, file: &File) {
        file.pages.mark_stale();
        self.inodes.borrow_mut().insert(file.inode);
    }

    /// Counts a read into the page cache, which the holder may answer before a lock that arrives first.
    pub fn count_read(&self, file: &Rc<File>) -> Guard {
        if file.sharing.is_guest() {
            self.inodes.borrow_mut().insert(file.inode);
        }
        file.pages.begin_guest_read();
        let file = Rc::clone(file);
        Guard::new(move || file.pages.end_guest_read())
    }

    pub fn expire(&self) {
        let files = self.inodes.take().into_iter().filter_map(|inode| self.files.get(inode));
        for file in files.filter(|file| file.pages.may_lag()) {
            if file.sharing.is_guest() {
                // A lock must still find it until the pages are gone.
                self.inodes.borrow_mut().insert(file.inode);
            }
            self.leases.invalidate_stale_pages(&file);
        }
    }

    /// Drops all pages that came from holders, after a lock on `locked` was granted. A lock often guards other files
    /// too, as that on the index of an SQLite database does.
    pub async fn invalidate_after_lock(&self, locked: &File) -> Result<(), Errno> {
        let mut inodes = self.inodes.borrow().clone();
        inodes.insert(locked.inode);
        for inode in inodes {
            if self.files.get(inode).is_some_and(|file| file.sharing.is_guest() && file.pages.may_lag()) {
                // One pass is enough, because later reads are newer than the lock.
                completion(|done| self.notifier.invalidate(inode, true, Box::new(|| done(Ok(()))))).await?;
            }
        }
        Ok(())
    }
}

/// Has the holder of a file report its size and times, which may lack what a guest has written under its lock. A
/// front end whose clients trust change times calls this when it has granted a lock.
///
/// A holder that does not answer reports within a second, or loses its lease.
pub fn refresh_attributes(core: &Rc<Core>, inode: InodeId) -> BoxedFuture<'_, ()> {
    Box::pin(async move {
        let is_held = core.files.get(inode).is_some_and(|file| file.is_held());
        if core.context.can_forward() && !is_held {
            core.forwarder.ask_holders(inode, FileAction::Report).await;
        }
    })
}
