//! Hands a mount over within one process, on a mock of the cluster.

use super::pause::{come_to_rest, describe};
use super::*;
use crate::core::{Core, Settings};
use crate::kernel::interrupts::Caller;
use crate::locks::{Lock, Span, Unlock};
use crate::ops::file::WriteArgs;
use crate::snapshots::tests::{FILE, begin, mount_with, open, run};
use crate::{Errno, completion};
use cairn_client::SessionState;
use cairn_env::Buf;
use cairn_types::ClientId;
use std::cell::Cell;
use std::rc::Rc;

async fn write(core: &Rc<Core>, handle: u64) -> Result<u32, Errno> {
    let data = Buf::copy_from(b"new");
    let caller = Caller::Thread(0);
    let write = WriteArgs { offset: 0, data, flags: 0, from_cache: false, caller, kill_privileges: false };
    completion(|done| core.write(handle, write, done)).await
}

async fn rest(core: &Rc<Core>) -> Result<(), Obstacle> {
    let flushes = Rc::new(());
    core.locks.set_paused(true);
    for _ in 0..100 {
        let _ = come_to_rest(core, &flushes);
        tokio::task::yield_now().await;
    }
    come_to_rest(core, &flushes)
}

/// Returns the state, and a core for it on the same cluster.
async fn stop(old: &Rc<Core>, client: ClientId) -> (FilesState, Rc<Core>) {
    rest(old).await.unwrap();
    let session = SessionState { client, nonce: 1, next_sequence: 1, has_met_snapshots: false, settled_leases: vec![] };
    let state: FilesState = serde_json::from_value(serde_json::to_value(describe(old, session)).unwrap()).unwrap();
    let notices = std::sync::mpsc::channel().0;
    let new = Core::with_id(state.mount_id, Rc::clone(&old.backend), old.log.clone(), Settings::default(), notices);
    (state, new)
}

#[test]
fn a_writer_goes_on_only_if_its_lease_comes_back_in_the_inherited_session() {
    run(async {
        for (session_offset, expected) in [(0, Ok(3)), (1, Err(Errno::EIO))] {
            let (_world, old) = mount_with(Settings::default());
            let handle = open(&old, FILE, libc::O_RDWR).await;
            write(&old, handle).await.unwrap();
            assert!(come_to_rest(&old, &Rc::new(())).is_err(), "the write is not flushed");
            let (state, new) = stop(&old, ClientId(old.backend.session().unwrap().0 + session_offset)).await;
            resume(&new, state, &|_| unreachable!("no lock waits"), Box::new(|| ()));
            assert_eq!(write(&new, handle).await, expected);
            assert!(open(&new, FILE, libc::O_RDWR).await > handle);
            new.release(handle);
            new.check_invariants();
        }
    });
}

#[test]
fn a_lock_stays_held_and_its_waiter_is_answered_by_the_successor_alone() {
    run(async {
        let (_world, old) = mount_with(Settings::default());
        let handle = open(&old, FILE, libc::O_RDWR).await;
        let span = Span { flock: false, exclusive: true, start: 0, end: 9 };
        let lock_of = |owner| Lock { span, owner, handle, pid: 1 };
        completion(|done| old.lock(FILE, lock_of(1), None, done)).await.unwrap();
        let waiting = WaitingLock { request: 77, inode: FILE, lock: lock_of(2), thread: 0 };
        let old_answer = begin(|done| old.wait_for_lock(waiting, done));
        let (state, new) = stop(&old, old.backend.session().unwrap()).await;

        let (sender, answer) = tokio::sync::oneshot::channel();
        let sender = Cell::new(Some(sender));
        let reply_to = |request| -> crate::core::Done<()> {
            let sender = sender.take().unwrap();
            Box::new(move |result| sender.send((request, result)).unwrap())
        };
        resume(&new, state, &reply_to, Box::new(|| ()));
        assert_eq!(completion(|done| new.test_lock(FILE, lock_of(3), done)).await, Ok(Some(lock_of(1))));
        completion(|done| new.unlock(FILE, Unlock::Process(1), done)).await.unwrap();
        assert_eq!(answer.await, Ok((77, Ok(()))));
        assert_eq!(old_answer.get(), None);
    });
}

#[test]
fn an_unanswered_request_or_an_unreported_loss_keeps_a_mount_where_it_is() {
    run(async {
        let (_world, core) = mount_with(Settings::default());
        let answer = core.answer_to::<()>(Caller::Thread(0), Box::new(|_| ()));
        assert!(rest(&core).await.is_err_and(Obstacle::is_transient));
        answer(Ok(()));
        assert_eq!(rest(&core).await, Ok(()));
        core.leases.add_doubt(FILE);
        assert_eq!(rest(&core).await, Err(Obstacle::UnreportedLoss));
    });
}

#[test]
fn the_file_of_a_repeated_path_walk_stays_in_use_until_the_walk_ends() {
    run(async {
        let (_world, old) = mount_with(Settings::default());
        old.retries.restore(vec![WalkState { thread: 5, name: None, pinned: Some(FILE) }]);
        let (state, new) = stop(&old, ClientId(1)).await;
        resume(&new, state, &|_| unreachable!("no lock waits"), Box::new(|| ()));
        assert!(new.files.get(FILE).unwrap().is_open());
        new.retries.end_all();
        assert!(new.files.get(FILE).is_none());
    });
}
