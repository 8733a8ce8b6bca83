//! While a file waits for its lease, looks for the mount that holds it, so that operations can be forwarded there.

use crate::file::leases::Leases;
use crate::file::state::lease::Phase;
use crate::file::table::File;
use crate::sharing::{FORWARD, Holder};
use cairn_env_real::runtime::sleep;
use cairn_wire::mds::LeaseMode;
use std::rc::Rc;
use std::time::Duration;

/// Most leases arrive before the first look for a holder. The pause between looks then doubles.
const SEARCH_PAUSE_MIN: Duration = Duration::from_millis(20);
const SEARCH_PAUSE_MAX: Duration = Duration::from_millis(320);

impl Leases {
    pub(super) fn is_forwarded(&self, file: &File, need: LeaseMode) -> bool {
        let owns_lock_file = self.lock_files.contains(file.inode) && self.locked_files.holds_whole_file(file.inode);
        let may_write = self.context.settings.shared || owns_lock_file;
        let accepts = |holder: Holder| need == LeaseMode::Shared || (may_write && holder.accepts_writes);
        file.sharing.holder().is_some_and(accepts)
    }

    /// Looks for a holder for as long as the file waits for its lease.
    pub(super) fn search_holder(self: &Rc<Self>, file: &Rc<File>) {
        if !self.context.can_forward() || !file.sharing.begin_search() {
            return;
        }
        let this = Rc::clone(self);
        let file = Rc::clone(file);
        cairn_env_real::runtime::spawn(async move {
            let is_wanted = || {
                let is_used = file.is_open() || file.lease.is_awaited();
                is_used && !file.sharing.is_guest() && file.lease.phase() == Phase::Opening
            };
            let mut pause = SEARCH_PAUSE_MIN;
            let found = loop {
                sleep(pause).await;
                pause = (2 * pause).min(SEARCH_PAUSE_MAX);
                if !is_wanted() {
                    break None;
                }
                if let Some(holder) = this.forwarder.find_holder(file.inode).await {
                    break Some(holder).filter(|_| is_wanted());
                }
            };
            file.sharing.end_search();
            if let Some(holder) = found {
                this.found_holder(&file, holder);
            }
        });
    }

    fn found_holder(self: &Rc<Self>, file: &Rc<File>, holder: Holder) {
        file.sharing.become_guest(holder);
        let forwarded = file.lease.take_waiters(&|waiter| self.is_forwarded(file, waiter.need));
        for waiter in forwarded {
            (waiter.then)(Err(FORWARD));
        }
        self.invalidate_stale_pages(file);
    }
}
