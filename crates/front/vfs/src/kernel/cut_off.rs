//! Keeps a mount that does not reach the metadata servers from serving what another host may have changed (F1).
//!
//! Such a mount cannot tell an outage from a partition in which its leases pass on. The replicas can, and the client
//! asks them with each read. So the kernel's pages are dropped each second. A packed file has no replicas of its own,
//! and its reads wait.

use crate::core::{Core, Later};
use crate::file::table::File;
use crate::operation::until;
use cairn_types::InodeId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

/// A client counts as unserved 3.6 seconds after its last renewal, and its session ends after 10. An election should
/// not cost the caches.
const UNSERVED_TICKS_MAX: u32 = 4;

#[derive(Default)]
pub(crate) struct CutOff {
    unserved_ticks: Cell<u32>,
    /// The files whose pages are being dropped. That waits for their reads, and so may outlast the tick.
    invalidating: Rc<RefCell<BTreeSet<InodeId>>>,
    readers: RefCell<Vec<Later>>,
}

impl CutOff {
    fn may_have_lost_leases(&self) -> bool {
        self.unserved_ticks.get() > UNSERVED_TICKS_MAX
    }
}

/// Call it once a second.
pub(crate) fn tick(core: &Core) {
    let cut_off = &core.cut_off;
    // A revoked mount is never served again, so its readers must notice that their leases are gone.
    for then in cut_off.readers.take() {
        then();
    }
    if core.backend.is_served() {
        cut_off.unserved_ticks.set(0);
        return;
    }
    cut_off.unserved_ticks.update(|ticks| ticks.saturating_add(1));
    if !cut_off.may_have_lost_leases() {
        return;
    }
    let is_cached = |file: &&Rc<File>| file.is_open() && file.is_held() && file.pages.may_remain();
    let inodes: Vec<InodeId> = core.files.all().values().filter(is_cached).map(|file| file.inode).collect();
    for inode in inodes {
        if cut_off.invalidating.borrow_mut().insert(inode) {
            let invalidating = Rc::clone(&cut_off.invalidating);
            core.notifier.invalidate(inode, true, Box::new(move || _ = invalidating.borrow_mut().remove(&inode)));
        }
    }
}

/// Delays a read that the mount would answer from its own memory.
pub(crate) async fn wait_if_packed(core: &Core, file: &File) {
    let is_cut_off = || core.cut_off.may_have_lost_leases() && !core.backend.is_served();
    while is_cut_off() && file.lease.volume().is_some_and(|volume| volume.is_packed()) {
        until(|then| core.cut_off.readers.borrow_mut().push(then)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::Settings;
    use crate::snapshots::tests::{FILE, begin, mount_with_kernel, open, run};

    #[test]
    fn an_unserved_mount_drops_its_pages_and_delays_packed_reads_before_its_leases_can_pass_on() {
        run(async {
            let (world, core, notices) = mount_with_kernel(Settings::default());
            let handle = open(&core, FILE, libc::O_RDONLY).await;
            let read = || begin(|done| core.read_pages(handle, 0, 1, done));
            assert_eq!(read().get(), Some(Ok(())));
            world.is_cut_off.set(true);
            (0..UNSERVED_TICKS_MAX).for_each(|_| tick(&core));
            assert!(notices.try_recv().is_err(), "an election costs no pages");
            for _ in 0..2 {
                tick(&core);
                tick(&core);
                let notice = notices.try_recv().expect("the pages are dropped");
                assert_eq!((notice.inode, notice.content), (FILE, Some((0, 0))));
                assert!(notices.try_recv().is_err(), "notices do not pile up");
                core.noticed(notice.token);
                assert_eq!(read().get(), Some(Ok(())), "the replicas can still be read");
            }
            world.is_packed.set(true);
            let packed = read();
            tick(&core);
            assert_eq!(packed.get(), None);
            world.is_cut_off.set(false);
            tick(&core);
            assert_eq!(packed.get(), Some(Ok(())));

            world.is_cut_off.set(true);
            (0..=UNSERVED_TICKS_MAX).for_each(|_| tick(&core));
            let revoked = read();
            assert_eq!(revoked.get(), None);
            let file = core.file(FILE);
            core.leases.on_lost(&file, &file.lease.volume().unwrap());
            tick(&core);
            assert!(core.cut_off.readers.borrow().is_empty(), "a read does not outwait its lease");
        });
    }
}
