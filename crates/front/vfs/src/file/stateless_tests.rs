//! The cases of a stateless front end that the simulator seldom reaches.

use crate::core::{Core, Settings};
use crate::sharing::Holder;
use crate::snapshots::tests::{FILE, begin, mount_with, open, run, truncate};
use crate::{Errno, completion};
use cairn_types::ClientId;
use cairn_wire::mds::MdsError;
use std::rc::Rc;

fn server() -> Rc<Core> {
    mount_with(Settings { is_stateless: true, shared: true, ..Settings::default() }).1
}

#[test]
fn a_new_writer_does_not_keep_a_recalled_lease() {
    run(async {
        let core = server();
        let first = open(&core, FILE, libc::O_WRONLY).await;
        core.files.get_or_insert(FILE).lease.note_recall();
        let second = begin(|done| core.open(FILE, libc::O_WRONLY, done));
        assert_eq!(second.get(), None);
        core.release(first);
        assert_eq!(second.get(), Some(Ok(())));
        assert!(!core.files.get_or_insert(FILE).lease.is_recalled(), "it has the next lease");
    });
}

#[test]
fn a_guest_counts_its_writes_in_doubt_as_one_loss_and_can_then_commit() {
    run(async {
        let core = server();
        let file = core.files.get_or_insert(FILE);
        core.leases.add_handle(&file, false);
        file.sharing.become_guest(Holder { mount: 1, addr: ([127, 0, 0, 1], 1).into(), accepts_writes: true });
        core.leases.add_doubt(FILE);
        for _ in 0..2 {
            assert_eq!(completion(|done| core.sync(FILE, done)).await, Ok(()));
            assert_eq!(core.context.write_losses(), 1);
        }
    });
}

#[test]
fn a_truncation_that_waits_for_the_lease_ends_with_the_session() {
    run(async {
        let core = server();
        let file = core.files.get_or_insert(FILE);
        file.lease.begin_open();
        let outcome = truncate(&core, 0);
        core.context.count_write_loss();
        file.lease.clear();
        core.leases.acquire(&file);
        assert_eq!(outcome.get(), Some(Err(Errno::EBUSY)));
    });
}

#[test]
fn unreported_writes_raise_the_change_time_in_the_next_session() {
    run(async {
        let (world, core) = mount_with(Settings { is_stateless: true, ..Settings::default() });
        let file = core.files.get_or_insert(FILE);
        core.leases.add_handle(&file, false);
        file.change_time.note_change(cairn_types::Timestamp::from_nanos(5));
        *world.refusal.borrow_mut() = Some(MdsError::NotSent(ClientId(1)));
        core.leases.drop_local_attributes(&file);
        assert_eq!(world.steps.take(), ["report"]);
        assert!(!file.attributes.is_updating());
    });
}
