//! The gate, the pause and the reader, over a backend whose steps can be held up or made to fail.

use super::{Place, number_of};
use crate::backend::{Backend, CallDone, CloseDone, LayersDone, OpenDone, Volume};
use crate::core::{Core, Done, Notice, Settings};
use crate::file::concat::join;
use crate::kernel::interrupts::Caller;
use crate::log::Log;
use crate::ops::file::WriteArgs;
use crate::{Errno, completion};
use cairn_env::Buf;
use cairn_env::block::{BlockDone, BlockError, BlockOp, BlockReply};
use cairn_env_real::runtime::{sleep, timeout};
use cairn_types::{ClientId, InodeId, VolumeId};
use cairn_wire::mds::directory_snapshots::{
    DirectorySnapshotReply as Reply, DirectorySnapshotRequest as Request, PAUSE_MAX, Readiness, SnapshotId,
    SnapshotNews, SnapshotNode, Source,
};
use cairn_wire::mds::{Attr, InodeKind, LeaseGrant, LeaseMode, MdsError, MdsReply, MdsRequest, SetAttr};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

pub(crate) const FILE: InodeId = InodeId(5);
const SAVED: InodeId = InodeId(6);
const EMPTY: InodeId = InodeId(7);
/// The only file outside the root.
const ELSEWHERE: InodeId = InodeId(8);
pub(crate) const SIZE: u64 = 100;
const FIRST: SnapshotId = SnapshotId(20);
const SECOND: SnapshotId = SnapshotId(21);

type Step = &'static str;
type Listener = Box<dyn Fn(SnapshotNews)>;
type Outcome = Rc<Cell<Option<Result<(), Errno>>>>;

#[derive(Default)]
pub(crate) struct World {
    pub(crate) steps: RefCell<Vec<Step>>,
    /// Steps of this name do not end until they are let go.
    held: Cell<Step>,
    parked: RefCell<Vec<CloseDone>>,
    /// The next step of this name fails.
    pub(crate) failing: Cell<Step>,
    /// A cut fails for that reason, and not for lack of space.
    is_slow: Cell<bool>,
    listener: RefCell<Option<Listener>>,
    has_met_snapshots: Cell<bool>,
    is_borrowed: Cell<bool>,
    pending: RefCell<BTreeSet<SnapshotId>>,
    holder: Cell<Option<ClientId>>,
    pub(crate) mtime_ns: Cell<u64>,
    /// Files have data past their end, which cannot be recovered.
    pub(crate) has_remains: Cell<bool>,
    /// The offset and the first byte of each write.
    pub(crate) written: RefCell<Vec<(u64, u8)>>,
    pub(crate) is_cut_off: Cell<bool>,
    pub(crate) is_packed: Cell<bool>,
    /// The error of the next call.
    pub(crate) refusal: RefCell<Option<MdsError>>,
}

impl World {
    /// `end` is told whether the step has succeeded.
    fn step(&self, name: Step, end: impl FnOnce(bool) + 'static) {
        self.steps.borrow_mut().push(name);
        let is_ok = self.failing.get() != name;
        if !is_ok {
            self.failing.set("");
        }
        if self.held.get() == name {
            self.parked.borrow_mut().push(Box::new(move || end(is_ok)));
        } else {
            end(is_ok);
        }
    }

    fn let_go(&self) {
        self.held.set("");
        for end in self.parked.take() {
            end();
        }
    }

    fn push(&self, news: SnapshotNews) {
        let (SnapshotNews::Prepare(attempt) | SnapshotNews::Pause(attempt)) = news;
        self.pending.borrow_mut().insert(attempt);
        self.has_met_snapshots.set(true);
        self.listener.borrow().as_ref().unwrap()(news);
    }

    fn commit(&self, attempt: SnapshotId) {
        self.pending.borrow_mut().remove(&attempt);
        self.is_borrowed.set(true);
    }

    /// Exactly these steps begin next.
    async fn expect(&self, wanted: &[Step]) {
        let begun = async {
            while self.steps.borrow().len() < wanted.len() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        let _ = timeout(10 * PAUSE_MAX, begun).await;
        sleep(Duration::from_millis(10)).await;
        assert_eq!(self.steps.take(), wanted);
    }

    /// The answer is that of now, however late it arrives.
    fn answer(&self, request: Request) -> (Option<Step>, Reply) {
        let goes_on = |attempt: SnapshotId| Reply::Is(self.pending.borrow().contains(&attempt));
        match request {
            Request::IsBorrowed { .. } => (Some("ask"), Reply::Is(self.is_borrowed.get())),
            Request::IsPending { attempt } => (None, goes_on(attempt)),
            Request::Report { attempt, readiness: Readiness::Prepared } => (Some("prepared"), goes_on(attempt)),
            Request::Report { attempt, readiness: Readiness::Paused } => (Some("paused"), goes_on(attempt)),
            Request::ReportExcept { unsettled, .. } if unsettled != [ELSEWHERE] => (None, Reply::Busy),
            Request::ReportExcept { attempt, .. } => (Some("excepted"), goes_on(attempt)),
            Request::Node { inode, .. } => {
                let live = Source::Live { holder: self.holder.get() };
                let source = if self.is_borrowed.get() { live } else { Source::Saved(SAVED) };
                let node = SnapshotNode { attr: attr(inode), parent: inode, has_xattrs: false, key: None, source };
                (None, Reply::Node(Box::new(node)))
            }
            other => panic!("{other:?}"),
        }
    }
}

fn attr(inode: InodeId) -> Attr {
    Attr {
        inode,
        kind: InodeKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
        nlink: 1,
        size: SIZE,
        allocated: 4096,
        rdev: 0,
        atime_ns: 1,
        mtime_ns: 1,
        ctime_ns: 1,
    }
}

struct Fake(Rc<World>);

impl Backend for Fake {
    fn call(&self, request: MdsRequest, done: CallDone) {
        if let Some(error) = self.0.refusal.take() {
            return done(Err(error));
        }
        let (step, reply) = match request {
            MdsRequest::DirectorySnapshot(Request::Abort { .. }) => (Some("abort"), MdsReply::Done),
            MdsRequest::DirectorySnapshot(request) => {
                let (step, reply) = self.0.answer(request);
                (step, MdsReply::DirectorySnapshot(reply))
            }
            MdsRequest::GetAttr { inode } => {
                (None, MdsReply::Attr(Attr { mtime_ns: self.0.mtime_ns.get(), ..attr(inode) }))
            }
            MdsRequest::SetAttr { inode, set } => {
                (Some(if set.size.is_some() { "resize" } else { "report" }), MdsReply::Attr(attr(inode)))
            }
            other => panic!("{other:?}"),
        };
        match step {
            Some(step) => self.0.step(step, move |_| done(Ok(reply))),
            None => done(Ok(reply)),
        }
    }

    fn is_served(&self) -> bool {
        !self.0.is_cut_off.get()
    }

    fn session(&self) -> Option<ClientId> {
        Some(ClientId(1))
    }

    fn open(&self, volume: VolumeId, mode: LeaseMode, done: OpenDone) {
        let content: Rc<dyn Volume> = Rc::new(Content { world: Rc::clone(&self.0), inode: InodeId(volume.0), mode });
        done(Ok(content));
    }

    fn adopt(&self, _: LeaseGrant) -> Rc<dyn Volume> {
        unreachable!("nothing is created")
    }

    fn on_session_end(&self, _: Box<dyn Fn()>) {}

    fn on_snapshot_news(&self, notify: Listener) {
        *self.0.listener.borrow_mut() = Some(notify);
    }

    fn has_met_snapshots(&self) -> bool {
        self.0.has_met_snapshots.get()
    }

    fn preserve(&self, _: InodeId, done: LayersDone<()>) {
        let world = Rc::clone(&self.0);
        self.0.step("preserve", move |is_ok| {
            world.is_borrowed.set(!is_ok);
            let failure = if world.is_slow.get() {
                cairn_export::Error::Failed("no snapshot was taken: it was paused".to_owned())
            } else {
                cairn_export::Error::Block(BlockError::NoSpace)
            };
            done(if is_ok { Ok(()) } else { Err(failure) });
        });
    }
}

/// Each of its bytes is the number of its inode.
struct Content {
    world: Rc<World>,
    inode: InodeId,
    mode: LeaseMode,
}

impl Volume for Content {
    fn size(&self) -> u64 {
        if self.inode == EMPTY { 0 } else { SIZE }
    }

    fn set_size(&self, _: u64) {}

    fn mode(&self) -> LeaseMode {
        self.mode
    }

    fn has_remains(&self) -> bool {
        self.world.has_remains.get()
    }

    fn is_packed(&self) -> bool {
        self.world.is_packed.get()
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        let (step, reply) = match op {
            BlockOp::Read { len, .. } => {
                ("read", BlockReply::Data([Buf::copy_from(&vec![self.inode.0 as u8; len as usize])].into()))
            }
            BlockOp::Write { offset, data, .. } => {
                self.world.written.borrow_mut().push((offset, data[0]));
                ("write", BlockReply::Done)
            }
            BlockOp::Flush => ("flush", BlockReply::Done),
            BlockOp::Extents { offset, len } => {
                return done(Ok(BlockReply::Extents(vec![cairn_env::block::Extent { offset, len, data: true }])));
            }
            _ => ("zero", BlockReply::Done),
        };
        let error = if step == "flush" { BlockError::LostWrites } else { BlockError::NoSpace };
        self.world.step(step, move |is_ok| done(if is_ok { Ok(reply) } else { Err(error) }));
    }

    fn on_recall(&self, _: Box<dyn FnMut(LeaseMode)>) {}

    fn on_lost(&self, _: CloseDone) {}

    fn close(&self, done: CloseDone) {
        done();
    }

    fn release(&self, done: CloseDone) {
        done();
    }
}

fn mount() -> (Rc<World>, Rc<Core>) {
    mount_with(Settings::default())
}

pub(crate) fn mount_with(settings: Settings) -> (Rc<World>, Rc<Core>) {
    let (world, core, _) = mount_with_kernel(settings);
    (world, core)
}

pub(crate) fn mount_with_kernel(settings: Settings) -> (Rc<World>, Rc<Core>, std::sync::mpsc::Receiver<Notice>) {
    let world = Rc::new(World::default());
    let backend = Rc::new(Fake(Rc::clone(&world)));
    let (sender, notices) = std::sync::mpsc::channel();
    (world, Core::new(backend, Log::silent(), settings, sender), notices)
}

pub(crate) fn run(test: impl Future<Output = ()>) {
    cairn_env_real::block_on_local(test).unwrap();
}

pub(crate) async fn open(core: &Rc<Core>, inode: InodeId, flags: i32) -> u64 {
    completion(|done| core.open(inode, flags, done)).await.unwrap().handle
}

pub(crate) fn begin<T: 'static>(start: impl FnOnce(Done<T>)) -> Outcome {
    let outcome = Outcome::default();
    let told = Rc::clone(&outcome);
    start(Box::new(move |result: Result<T, Errno>| told.set(Some(result.map(drop)))));
    outcome
}

fn write(core: &Rc<Core>, handle: u64) -> Outcome {
    let data = Buf::copy_from(b"new");
    let caller = Caller::Thread(0);
    let write = WriteArgs { offset: 0, data, flags: 0, from_cache: false, caller, kill_privileges: false };
    begin(|done| core.write(handle, write, done))
}

pub(crate) fn allocate(core: &Rc<Core>, handle: u64, len: u64, mode: i32) -> Outcome {
    let request = crate::ops::allocate::Allocation { offset: 0, len, mode };
    begin(|done| core.fallocate(handle, request, Caller::Thread(0), done))
}

pub(crate) fn truncate(core: &Rc<Core>, size: u64) -> Outcome {
    begin(|done| core.set_attributes(FILE, SetAttr { size: Some(size), ..SetAttr::default() }, done))
}

#[test]
fn a_borrowed_file_is_preserved_once_under_each_lease_and_before_any_kind_of_change() {
    run(async {
        let (world, core) = mount();
        let mut handle = open(&core, FILE, libc::O_RDWR).await;
        write(&core, handle);
        world.expect(&["write"]).await;
        world.has_met_snapshots.set(true);
        let changes: [&[Step]; 5] =
            [&["write", "write"], &["zero", "flush", "resize"], &["resize"], &["zero"], &["report"]];
        for (kind, steps) in changes.into_iter().enumerate() {
            core.release(handle);
            core.leases.release_if_closed(&core.files.get_or_insert(FILE));
            world.steps.take();
            world.is_borrowed.set(true);
            handle = open(&core, FILE, libc::O_RDWR).await;
            let outcome = match kind {
                0 => {
                    write(&core, handle);
                    write(&core, handle)
                }
                1 => truncate(&core, 1),
                2 => truncate(&core, 2 * SIZE),
                3 => allocate(&core, handle, 1, libc::FALLOC_FL_ZERO_RANGE),
                _ => allocate(&core, handle, 2 * SIZE, 0),
            };
            world.expect(&[&["ask", "preserve"][..], steps].concat()).await;
            assert_eq!((outcome.get(), write(&core, handle).get()), (Some(Ok(())), Some(Ok(()))));
            world.expect(&["write"]).await;
        }
        write(&core, open(&core, EMPTY, libc::O_RDWR).await);
        world.expect(&["write"]).await;
    });
}

#[test]
fn a_close_and_a_sync_of_the_mount_flush_before_they_report_and_fail_after_a_loss() {
    run(async {
        let (world, core) = mount();
        let handle = open(&core, FILE, libc::O_RDWR).await;
        for is_close in [true, false] {
            let sync = || completion(|done| if is_close { core.flush(handle, done) } else { core.sync_all(done) });
            write(&core, handle);
            assert_eq!(sync().await, Ok(()));
            world.expect(&["write", "flush", "report"]).await;
            write(&core, handle);
            world.failing.set("flush");
            assert_eq!(sync().await, Err(Errno::EIO));
            let fsync = async || completion(|done| core.fsync(handle, false, done)).await;
            assert_eq!([fsync().await, fsync().await], [Err(Errno::EIO), Ok(())]);
            // As on Linux, syncfs(2) tells of a loss once, whoever else has heard of it.
            let untold = if is_close { Err(Errno::EIO) } else { Ok(()) };
            assert_eq!(completion(|done| core.sync_all(done)).await, untold);
            world.steps.take();
        }
    });
}

#[test]
fn a_change_fails_and_changes_nothing_if_its_file_cannot_be_preserved() {
    run(async {
        let (world, core) = mount_with(Settings { fail_on_no_space: true, ..Settings::default() });
        let handle = open(&core, FILE, libc::O_RDWR).await;
        world.has_met_snapshots.set(true);
        world.is_borrowed.set(true);
        for is_write in [true, false] {
            world.failing.set("preserve");
            let outcome = if is_write { write(&core, handle) } else { truncate(&core, 0) };
            world.expect(&["ask", "preserve"]).await;
            assert_eq!((outcome.get(), core.files.get_or_insert(FILE).size()), (Some(Err(Errno::ENOSPC)), SIZE));
        }
        write(&core, handle);
        world.expect(&["ask", "preserve", "write"]).await;
    });
}

#[test]
fn a_write_waits_for_the_space_of_its_cut_and_holds_up_no_pause() {
    run(async {
        let (world, core) = mount();
        let handle = open(&core, FILE, libc::O_RDWR).await;
        world.has_met_snapshots.set(true);
        world.is_borrowed.set(true);
        world.failing.set("preserve");
        let outcome = write(&core, handle);
        world.expect(&["ask", "preserve"]).await;
        world.push(SnapshotNews::Pause(FIRST));
        core.io.resume_writes(Ok(()));
        world.expect(&["paused"]).await;
        assert_eq!(outcome.get(), None);
        world.commit(FIRST);
        world.expect(&["ask", "preserve", "write"]).await;
        assert_eq!(outcome.get(), Some(Ok(())));
    });
}

#[test]
fn a_write_outlasts_a_cut_that_was_too_slow() {
    run(async {
        let (world, core) = mount();
        let handle = open(&core, FILE, libc::O_RDWR).await;
        world.has_met_snapshots.set(true);
        world.is_borrowed.set(true);
        world.is_slow.set(true);
        world.failing.set("preserve");
        let outcome = write(&core, handle);
        world.expect(&["ask", "preserve", "ask", "preserve", "write"]).await;
        assert_eq!(outcome.get(), Some(Ok(())));
    });
}

#[test]
fn a_pause_drains_and_flushes_and_holds_only_changes_back_until_every_attempt_has_ended() {
    run(async {
        let (world, core) = mount();
        let handle = open(&core, FILE, libc::O_RDWR).await;
        write(&core, handle);
        world.push(SnapshotNews::Prepare(FIRST));
        world.push(SnapshotNews::Prepare(FIRST));
        world.expect(&["write", "flush", "report", "prepared"]).await;
        world.held.set("write");
        write(&core, handle);
        world.push(SnapshotNews::Pause(FIRST));
        let late = write(&core, handle);
        world.expect(&["write"]).await;
        world.let_go();
        world.push(SnapshotNews::Pause(FIRST));
        world.expect(&["flush", "report", "paused"]).await;
        world.push(SnapshotNews::Pause(SECOND));
        world.commit(FIRST);
        assert_eq!(begin(|done| core.read(handle, 0, 1, done)).get(), Some(Ok(())));
        world.expect(&["read", "paused"]).await;
        world.commit(SECOND);
        world.expect(&["ask", "preserve", "write"]).await;
        assert_eq!(late.get(), Some(Ok(())));
    });
}

#[test]
fn a_write_or_flush_that_is_stuck_outside_the_root_holds_up_no_attempt() {
    for (stuck, first_steps) in [("write", &["write", "excepted"][..]), ("flush", &["write", "flush", "excepted"])] {
        run(async {
            let (world, core) = mount();
            world.held.set(stuck);
            write(&core, open(&core, ELSEWHERE, libc::O_RDWR).await);
            world.push(SnapshotNews::Pause(FIRST));
            world.expect(first_steps).await;
            world.commit(FIRST);
            world.push(SnapshotNews::Pause(SECOND));
            world.expect(&["excepted"]).await;
        });
    }
}

#[test]
fn the_size_includes_an_answered_write_while_the_lease_is_leaving() {
    run(async {
        let (world, core) = mount();
        let handle = open(&core, EMPTY, libc::O_RDWR).await;
        write(&core, handle);
        world.held.set("report");
        core.release(handle);
        core.leases.release_if_closed(&core.files.get_or_insert(EMPTY));
        assert!(core.files.get_or_insert(EMPTY).lease.is_leaving());
        assert_eq!(completion(|done| core.attrs.getattr(EMPTY, done)).await.unwrap().attr.size, 3);
    });
}

#[test]
fn a_closed_file_shows_the_changes_of_others_after_one_tick() {
    run(async {
        let (world, core) = mount();
        let stat = async || completion(|done| core.attrs.getattr(FILE, done)).await.unwrap();
        let handle = open(&core, FILE, libc::O_RDWR).await;
        assert!(stat().await.ttl <= Duration::from_secs(1));
        core.release(handle);
        world.mtime_ns.set(7);
        core.tick();
        assert_eq!(stat().await.attr.mtime_ns, 7);
    });
}

#[test]
fn an_answer_from_before_a_snapshot_neither_delays_it_nor_counts_after_it() {
    run(async {
        let (world, core) = mount();
        let handle = open(&core, FILE, libc::O_RDWR).await;
        world.has_met_snapshots.set(true);
        world.held.set("ask");
        write(&core, handle);
        world.expect(&["ask"]).await;
        world.push(SnapshotNews::Pause(FIRST));
        world.expect(&["paused"]).await;
        world.commit(FIRST);
        // This one ends when the pause has.
        write(&core, open(&core, EMPTY, libc::O_RDWR).await);
        world.expect(&["write"]).await;
        world.let_go();
        world.expect(&["ask", "preserve", "write"]).await;
    });
}

#[test]
fn a_write_that_waits_for_space_passes_the_gate_again() {
    run(async {
        let (world, core) = mount();
        world.failing.set("write");
        let outcome = write(&core, open(&core, FILE, libc::O_RDWR).await);
        world.push(SnapshotNews::Pause(FIRST));
        core.io.resume_writes(Ok(()));
        world.expect(&["write", "paused"]).await;
        world.commit(FIRST);
        world.expect(&["ask", "preserve", "write"]).await;
        assert_eq!(outcome.get(), Some(Ok(())));
    });
}

#[test]
fn a_flush_that_fails_aborts_the_attempt_and_fails_the_next_fsync() {
    run(async {
        let (world, core) = mount();
        let handle = open(&core, FILE, libc::O_RDWR).await;
        write(&core, handle);
        core.release(handle);
        world.failing.set("flush");
        world.push(SnapshotNews::Pause(FIRST));
        world.expect(&["write", "flush", "abort"]).await;
        let handle = open(&core, FILE, libc::O_RDWR).await;
        for expected in [Err(Errno::EIO), Ok(())] {
            assert_eq!(completion(|done| core.fsync(handle, false, done)).await, expected);
        }
    });
}

#[test]
fn a_long_pause_ends_at_once_if_it_was_not_reported_and_otherwise_when_its_abort_is_answered() {
    let reported = async {
        let (world, core) = mount();
        world.held.set("abort");
        world.push(SnapshotNews::Pause(FIRST));
        write(&core, open(&core, FILE, libc::O_RDWR).await);
        world.expect(&["paused", "abort"]).await;
        world.let_go();
        world.expect(&["ask", "write"]).await;
    };
    let unreported = async {
        let (world, core) = mount();
        let handle = open(&core, FILE, libc::O_RDWR).await;
        world.held.set("write");
        write(&core, handle);
        world.held.set("abort");
        world.push(SnapshotNews::Pause(FIRST));
        write(&core, handle);
        world.expect(&["write", "abort", "ask", "write"]).await;
        world.push(SnapshotNews::Pause(FIRST));
        world.let_go();
        world.expect(&[]).await;
    };
    run(async {
        tokio::join!(reported, unreported);
    });
}

#[test]
fn what_was_read_from_a_live_file_counts_only_if_it_is_still_borrowed() {
    run(async {
        let (world, core) = mount();
        world.is_borrowed.set(true);
        let inode = number_of(&core, Place { snapshot: FIRST, inode: FILE }).unwrap();
        let handle = open(&core, inode, libc::O_RDONLY).await;
        let read = || completion(|done| core.read(handle, SIZE - 2, 10, done));
        assert_eq!(join(read().await.unwrap())[..], [FILE.0 as u8; 2]);
        world.expect(&["read"]).await;
        world.held.set("read");
        let (found, ()) = tokio::join!(read(), async {
            world.expect(&["read"]).await;
            world.is_borrowed.set(false);
            world.let_go();
        });
        assert_eq!(join(found.unwrap())[..], [SAVED.0 as u8; 2]);
        assert!(!core.files.get_or_insert(FILE).is_open());
        assert_eq!(begin(|done| core.open(inode, libc::O_RDWR, done)).get(), Some(Err(Errno::EROFS)));
    });
}

#[test]
fn readers_share_one_cut_of_a_file_that_another_session_holds_and_can_do_without_it() {
    for (failing, source) in [("", SAVED), ("preserve", FILE)] {
        run(async {
            let (world, core) = mount();
            world.is_borrowed.set(true);
            world.holder.set(Some(ClientId(9)));
            world.held.set("preserve");
            world.failing.set(failing);
            let inode = number_of(&core, Place { snapshot: FIRST, inode: FILE }).unwrap();
            let handle = open(&core, inode, libc::O_RDONLY).await;
            let read = || completion(|done| core.read(handle, 0, 1, done));
            let (first, second, ()) = tokio::join!(read(), read(), async {
                world.expect(&["preserve"]).await;
                world.let_go();
            });
            world.expect(&["read", "read"]).await;
            assert_eq!([first, second].map(|found| join(found.unwrap())[0]), [source.0 as u8; 2]);
        });
    }
}

#[test]
fn a_mount_that_ends_with_an_unanswered_notice_is_freed() {
    let (sender, notices) = std::sync::mpsc::channel();
    let core = Core::new(Rc::new(Fake(Rc::default())), Log::silent(), Settings::default(), sender);
    let notifier = Rc::downgrade(&core.notifier);
    let held = Rc::clone(&core.notifier);
    core.notifier.invalidate(InodeId(2), true, Box::new(move || drop(held)));
    assert!(notices.try_recv().is_ok());
    drop(core);
    assert_eq!(notices.try_recv().err(), Some(std::sync::mpsc::TryRecvError::Disconnected));
    assert!(notifier.upgrade().is_none());
}
