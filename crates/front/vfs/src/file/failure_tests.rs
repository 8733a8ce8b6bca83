//! What a mount refuses after a failure, so that it neither changes nor returns the wrong data.

use crate::core::Settings;
use crate::snapshots::tests::{FILE, mount_with, run, truncate};
use crate::{Errno, completion};
use cairn_types::ClientId;
use cairn_wire::mds::{MdsError, SetAttr};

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
