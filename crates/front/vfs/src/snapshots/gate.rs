//! Holds a change of content back during a pause, and until its file is preserved (M1).
//!
//! A snapshot *borrows* a file while it shares the file's live content. To *preserve* the file, a *cut* freezes that
//! content in a layer. A change waits here before it takes anything that a cut or a pause would wait for (M3). That
//! includes `Leases::lock_attributes`, since both report the size.

use super::{ask, preserve};
use crate::Errno;
use crate::file::io::FileIo;
use crate::file::table::{File, Kept};
use crate::operation::{Guard, callback};
use cairn_env::block::BlockOp;
use cairn_env_real::runtime;
use cairn_export::Error;
use cairn_stdx::planted;
use cairn_wire::mds::ask::directory_snapshots::IsBorrowed;
use cairn_wire::mds::{LeaseMode, MdsError};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A slow chunk server makes cuts fail, where a write would only have waited. So they are tried this often, with pauses
/// that add up to 46 s.
const CUT_FAILURES_MAX: u32 = 30;

/// The gate of a whole mount.
#[derive(Default)]
pub(crate) struct Gate {
    /// Attempts on several roots may overlap.
    pauses: Cell<u32>,
    /// How many pauses have ended.
    generation: Cell<u64>,
    changed: Notify,
}

impl Gate {
    fn leave(&self, file: &File) {
        file.clearance.in_flight.update(|count| count - 1);
        if !file.clearance.is_changing() && !self.is_open() {
            self.changed.notify_waiters();
        }
    }

    pub(super) fn pause_count(&self) -> usize {
        self.pauses.get() as usize
    }

    pub(super) fn close(&self) {
        self.pauses.set(self.pauses.get() + 1);
    }

    /// Ends one pause. Changes resume when the last one has ended.
    pub(super) fn open(&self) {
        self.pauses.set(self.pauses.get() - 1);
        self.generation.set(self.generation.get() + 1);
        self.changed.notify_waiters();
    }

    /// Call it while the gate is closed.
    pub(super) async fn drained(&self, file: &File) {
        while file.clearance.is_changing() {
            self.changed.notified().await;
        }
    }

    fn is_open(&self) -> bool {
        self.pauses.get() == 0
    }

    async fn opened(&self) {
        while !self.is_open() {
            self.changed.notified().await;
        }
    }
}

/// A time during which a file cannot become borrowed.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Period {
    lease: u64,
    generation: u64,
}

impl Period {
    fn now(gate: &Gate, file: &File) -> Self {
        Self { lease: file.clearance.leases.get(), generation: gate.generation.get() }
    }
}

/// Whether one file may be changed.
#[derive(Default)]
pub(crate) struct Clearance {
    leases: Cell<u64>,
    in_flight: Cell<u64>,
    /// When it was last known not to be borrowed.
    cleared_in: Cell<Option<Period>>,
    /// In the order of their arrival. One task works for them all.
    waiting: RefCell<Vec<Kept>>,
}

impl Clearance {
    pub fn note_new_lease(&self) {
        self.leases.set(self.leases.get() + 1);
    }

    pub fn is_changing(&self) -> bool {
        self.in_flight.get() > 0
    }

    pub fn is_awaited(&self) -> bool {
        !self.waiting.borrow().is_empty()
    }
}

/// Lets changes pass the [`Gate`], after preserving the content that a snapshot still shares with their file.
impl FileIo {
    /// True when a change of a file under its exclusive lease may begin now.
    pub fn may_change(&self, file: &File) -> bool {
        self.snapshots.gate.is_open() && !file.clearance.is_awaited() && self.is_cleared(file)
    }

    /// Returns when `may_change` holds or the lease has gone. It fails if the lease was lost meanwhile.
    pub async fn wait_until_cleared(self: &Rc<Self>, file: &Rc<File>) -> Result<(), Errno> {
        let fences = file.fences.get();
        if !file.clearance.is_awaited() {
            self.clear_in_background(file);
        }
        let outcome = callback(|then| file.clearance.waiting.borrow_mut().push(then)).await;
        if file.fences.get() == fences { outcome } else { Err(Errno::EIO) }
    }

    fn clear_in_background(self: &Rc<Self>, file: &Rc<File>) {
        // It counts as a writer, so that the lease stays for the cut even if the caller is killed.
        self.leases.add_handle(file, true);
        let this = Rc::clone(self);
        let file = Rc::clone(file);
        runtime::spawn(async move {
            let outcome = this.obtain_clearance(&file).await;
            let waiting = file.clearance.waiting.take();
            for then in waiting {
                then(outcome);
            }
            this.leases.drop_handle(&file, true);
        });
    }

    /// Returns as soon as the lease is exclusive and `may_change` holds.
    pub async fn admit(self: &Rc<Self>, file: &Rc<File>) -> Result<(), Errno> {
        loop {
            if !file.is_exclusive() {
                self.leases.volume(file, LeaseMode::Exclusive).await?;
            } else if !self.may_change(file) {
                self.wait_until_cleared(file).await?;
            } else {
                return Ok(());
            }
        }
    }

    /// As [`Self::run`], for a change that may have waited since it was admitted.
    pub async fn change(self: &Rc<Self>, file: &Rc<File>, op: BlockOp) -> Result<(), Errno> {
        self.admit(file).await?;
        self.run(file, LeaseMode::Exclusive, op).await.map(drop)
    }

    /// Makes a pause wait for a change.
    pub fn count_change(&self, file: &Rc<File>) -> Guard {
        file.clearance.in_flight.update(|count| count + 1);
        let snapshots = Rc::clone(&self.snapshots);
        let file = Rc::clone(file);
        Guard::new(move || snapshots.gate.leave(&file))
    }

    /// True when the file is known not to be borrowed, without asking the metadata servers.
    fn is_cleared(&self, file: &File) -> bool {
        let now = Some(Period::now(&self.snapshots.gate, file));
        // The metadata servers save a pointer when it is removed.
        let has_no_chunks =
            || file.size() == 0 || file.held(LeaseMode::Exclusive).is_some_and(|volume| volume.is_emptied_by_size());
        if file.clearance.cleared_in.get() != now && self.context.backend.has_met_snapshots() && !has_no_chunks() {
            return planted!("write_skips_its_cut");
        }
        file.clearance.cleared_in.set(now);
        true
    }

    async fn obtain_clearance(&self, file: &File) -> Result<(), Errno> {
        let mut failures: u32 = 0;
        loop {
            self.snapshots.gate.opened().await;
            if !file.is_exclusive() || self.is_cleared(file) {
                return Ok(());
            }
            // Taken before the question, so that an answer from before a snapshot does not count after it.
            let asked_in = Period::now(&self.snapshots.gate, file);
            let Err(error) = self.preserve_if_borrowed(file).await else {
                file.clearance.cleared_in.set(Some(asked_in));
                continue;
            };
            let has_same_lease = file.is_exclusive() && file.clearance.leases.get() == asked_in.lease;
            let is_outage = matches!(error, Error::Mds(MdsError::Unavailable(_) | MdsError::Unknown));
            if has_same_lease && !is_outage && self.context.backend.is_served() {
                self.context.log.line(format_args!("{}: cannot be preserved for a snapshot: {error}", file.inode));
                if error.lacks_space() {
                    return Err(Errno::ENOSPC);
                }
                failures += 1;
                if !matches!(error, Error::Failed(_) | Error::Stale)
                    || failures > CUT_FAILURES_MAX
                    || self.files.is_closing()
                {
                    return Err(Errno::EIO);
                }
            }
            runtime::sleep(RETRY_PAUSE * failures.max(1)).await;
        }
    }

    async fn preserve_if_borrowed(&self, file: &File) -> Result<(), Error> {
        match ask(&self.snapshots, IsBorrowed { file: file.inode }).await {
            Ok(true) => preserve(&self.snapshots, file.inode).await,
            // Its creation may be deferred still.
            Ok(false) | Err(MdsError::NotFound(_) | MdsError::Posix(libc::ENOENT)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
