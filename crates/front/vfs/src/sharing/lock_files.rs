//! Lets a mount without the option `shared` open an empty file for writing while another mount writes it.
//!
//! Programs open their lock files for writing, and often truncate them, before they ask for the lock. Neither changes
//! an empty file. Any other change waits for the lease, unless this mount has locked the whole file.

use super::FORWARD;
use super::message::FileAction;
use crate::context::Context;
use crate::core::Done;
use crate::file::handles::HandleTable;
use crate::file::leases::Leases;
use crate::file::table::{File, Waiter};
use crate::invariants::CHECKED_MAX;
use crate::sharing::Forwarder;
use crate::{Errno, completion, spawn_operation};
use cairn_env::Buf;
use cairn_env_real::runtime;
use cairn_types::InodeId;
use cairn_wire::mds::LeaseMode;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// How often a page fault asks whether the holder has gone.
const HOLDER_POLL: Duration = Duration::from_millis(50);

/// The handles that were opened in this way, by file.
#[derive(Default)]
pub(crate) struct LockFiles(RefCell<BTreeSet<(InodeId, u64)>>);

impl LockFiles {
    pub fn check(&self, handles: &HandleTable) {
        for (inode, number) in self.0.borrow().iter().take(CHECKED_MAX) {
            let is_open = handles.all().get(number).is_some_and(|handle| handle.writer && handle.file.inode == *inode);
            assert!(is_open, "{inode} counts as a lock file without a writable handle");
        }
    }

    pub fn contains(&self, inode: InodeId) -> bool {
        self.0.borrow().range((inode, 0)..=(inode, u64::MAX)).next().is_some()
    }

    pub fn has_handle(&self, inode: InodeId, handle: u64) -> bool {
        self.0.borrow().contains(&(inode, handle))
    }

    pub fn note_opened(&self, inode: InodeId, handle: u64) {
        self.0.borrow_mut().insert((inode, handle));
    }

    pub fn note_released(&self, inode: InodeId, handle: u64) {
        self.0.borrow_mut().remove(&(inode, handle));
    }
}

fn is_writable(file: &File) -> bool {
    file.is_exclusive() && !file.lease.is_invalidating()
}

/// Decides whether a file is opened as a lock file, and when such a file may be mapped.
pub(crate) struct LockFileOpens {
    context: Rc<Context>,
    forwarder: Rc<Forwarder>,
    leases: Rc<Leases>,
    lock_files: Rc<LockFiles>,
}

impl LockFileOpens {
    pub(crate) fn new(
        context: &Rc<Context>,
        forwarder: &Rc<Forwarder>,
        leases: &Rc<Leases>,
        lock_files: &Rc<LockFiles>,
    ) -> Rc<Self> {
        Rc::new(Self {
            context: Rc::clone(context),
            forwarder: Rc::clone(forwarder),
            leases: Rc::clone(leases),
            lock_files: Rc::clone(lock_files),
        })
    }

    /// As `Leases::begin_use`. The wait of a writer also ends with [`FORWARD`] if the file is empty at its holder.
    pub fn begin_open(self: &Rc<Self>, file: &Rc<File>, waiter: Waiter) {
        if waiter.need == LeaseMode::Shared
            || self.context.settings.shared
            || !self.context.can_forward()
            || is_writable(file)
        {
            return self.leases.begin_use(file, waiter);
        }
        let this = Rc::clone(self);
        let opened = Rc::clone(file);
        let then = move |is_empty| match is_empty {
            Ok(true) => (waiter.then)(Err(FORWARD)),
            Ok(false) => this.leases.begin_use(&opened, waiter),
            Err(errno) => (waiter.then)(Err(errno)),
        };
        self.is_empty_elsewhere(Rc::clone(file), Box::new(then));
    }

    /// True when a page that is read through `handle` could be changed through the map of a lock file. All descriptors
    /// of a file share its pages.
    pub fn could_lose_stores(&self, file: &File, handle: u64) -> bool {
        let has_mappable_guest = self.lock_files.contains(file.inode) && file.pages.may_be_dirty();
        self.lock_files.has_handle(file.inode, handle) || (has_mappable_guest && !file.is_exclusive())
    }

    /// Holds a page fault back until the page could be written back. The kernel does not tell of `mmap` itself, and few
    /// programs notice a write-back that fails.
    pub async fn wait_until_mappable(&self, file: &Rc<File>) -> Result<(), Errno> {
        let acquire = async {
            loop {
                let wait = |done: Done<()>| {
                    self.leases.with_volume(file, LeaseMode::Exclusive, move |volume| done(volume.map(drop)));
                };
                match completion(wait).await {
                    // This forgets a holder that has gone, so that the lease is requested.
                    Err(FORWARD) => _ = self.forwarder.forward(file, FileAction::Size, Buf::default()).await,
                    Err(Errno::EBUSY) => {}
                    outcome => return outcome,
                }
                runtime::sleep(HOLDER_POLL).await;
            }
        };
        let limit = Duration::from_secs(self.context.settings.lease_wait_seconds + 1);
        // An invalidation cannot be awaited, because it needs the page that this fault has locked.
        if matches!(runtime::timeout(limit, acquire).await, Ok(Ok(()))) && file.pages.is_valid() {
            return Ok(());
        }
        self.context
            .log
            .line(format_args!("{}: cannot be mapped while another mount has it open for writing", file.inode));
        Err(Errno::EBUSY)
    }

    /// Waits until the file has a holder, and tells whether that is another mount, at which the file is empty.
    pub fn is_empty_elsewhere(self: &Rc<Self>, file: Rc<File>, done: Done<bool>) {
        let deadline = self.context.now_tick() + 1 + self.context.settings.lease_wait_seconds;
        spawn_operation(self, done, async move |this: Rc<Self>| {
            // A writable handle has the exclusive lease requested (F3). A reader's wait also ends at any holder.
            while !is_writable(&file) && file.handles.writers() > 0 {
                let wait = |done: Done<()>| {
                    let then = move |volume: Result<_, Errno>| done(volume.map(drop));
                    this.leases
                        .wait_for_lease(&file, Waiter { need: LeaseMode::Shared, opens: true, then: Box::new(then) });
                };
                match completion(wait).await {
                    // The kernel of that mount may have content that the mount does not know of.
                    Err(FORWARD) if file.sharing.holder().is_some_and(|holder| !holder.accepts_writes) => break,
                    Err(FORWARD) => {
                        if let Some(answer) = this.forwarder.forward(&file, FileAction::Size, Buf::default()).await {
                            return answer.map(|(size, _)| size == 0);
                        }
                    }
                    // An earlier request for the lease has run out.
                    Err(Errno::EBUSY) if this.context.now_tick() < deadline => {}
                    outcome => outcome?,
                }
            }
            Ok(false)
        });
    }
}
