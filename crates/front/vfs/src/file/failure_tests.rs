//! What a mount refuses after a failure, so that it neither changes nor returns the wrong data.

use crate::core::{Core, Settings};
use crate::kernel::interrupts::Caller;
use crate::ops::file::WriteArgs;
use crate::snapshots::tests::{FILE, SIZE, allocate, begin, mount_with, open, run, truncate};
use crate::{Errno, completion};
use cairn_env::Buf;
use cairn_types::ClientId;
use cairn_wire::mds::{MdsError, SetAttr};
use std::rc::Rc;

fn write(core: &Rc<Core>, handle: u64, offset: u64) -> Option<Result<(), Errno>> {
    let data = Buf::copy_from(b"new");
    let caller = Caller::Thread(0);
    let write = WriteArgs { offset, data, flags: 0, from_cache: false, caller, kill_privileges: false };
    begin(|done| core.write(handle, write, done)).get()
}

#[test]
fn an_unsent_change_goes_on_in_the_next_session_unless_a_lock_or_a_caller_is_gone() {
    let cases = [(false, false, Ok(())), (true, false, Err(Errno::EROFS)), (false, true, Err(Errno::EBUSY))];
    for (has_lost_lock, is_killed, expected) in cases {
        run(async {
            let (world, core) = mount_with(Settings::default());
            *world.refusal.borrow_mut() = Some(MdsError::NotSent(ClientId(1)));
            let chmod = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            let outcome = completion(|done| {
                core.set_attributes(FILE, chmod, done);
                if is_killed {
                    core.context.count_kill();
                }
                core.leases.session_ended();
                core.context.set_has_lost_lock(has_lost_lock);
            });
            assert_eq!(outcome.await.map(drop), expected);
            assert_eq!(world.steps.take().len(), usize::from(expected.is_ok()));
        });
    }
}

#[test]
fn the_truncation_of_a_killed_caller_ends_with_the_session() {
    run(async {
        let (world, core) = mount_with(Settings::default());
        let file = core.files.get_or_insert(FILE);
        file.lease.begin_open();
        let outcome = truncate(&core, 0);
        core.context.count_kill();
        core.context.count_write_loss();
        file.lease.clear();
        core.leases.acquire(&file);
        assert_eq!(outcome.get(), Some(Err(Errno::EBUSY)));
        assert!(world.steps.take().is_empty());
    });
}

#[test]
fn a_file_does_not_grow_over_old_data_that_could_not_be_zeroed() {
    type Growth = fn(&Rc<Core>, u64) -> Option<Result<(), Errno>>;
    let growths: [Growth; 3] = [
        |core, handle| write(core, handle, 2 * SIZE),
        |core, handle| allocate(core, handle, 2 * SIZE, 0).get(),
        |core, _| truncate(core, 2 * SIZE).get(),
    ];
    for grow in growths {
        run(async {
            let (world, core) = mount_with(Settings { fail_on_no_space: true, ..Settings::default() });
            world.has_remains.set(true);
            let handle = open(&core, FILE, libc::O_RDWR).await;
            world.failing.set("zero");
            assert_eq!(write(&core, handle, 0), Some(Ok(())), "an overwrite uncovers nothing");
            assert_eq!(grow(&core, handle), Some(Err(Errno::ENOSPC)));
            assert_eq!(core.files.get_or_insert(FILE).size(), SIZE);
            world.steps.take();
            assert_eq!(grow(&core, handle), Some(Ok(())));
            assert_eq!(world.steps.take()[0], "zero");
        });
    }
}
