//! Snapshots of directories. `Meta::check` walks the tree of each, and the tests play the mounts.

pub mod random;
mod recovery;
mod upkeep;

use crate::recover::{copy, listing, options};
use crate::support::{SECOND, World, posix};
use cairn_meta::recover::{FoundCopy, Listing, recover};
use cairn_meta::since;
use cairn_meta::{Answer, Command, Recipient};
use cairn_types::{BLOCK_SIZE_U64, ClientId, CsId, Epoch, InodeId, Level, Timestamp, VolumeId};
use cairn_wire::mds::directory_snapshots::{
    DirectorySnapshotReply as Reply, DirectorySnapshotRequest as Request, Progress, Readiness, SNAPSHOTS_MAX,
    SnapshotId, SnapshotNews, SnapshotNode, Source,
};
use cairn_wire::mds::file_layers::{CloneBasis, FileLayerRequest};
use cairn_wire::mds::layers::{Chain, ChainOf, LayerReply, LayerRequest};
use cairn_wire::mds::quotas::{QuotaReply, QuotaRequest};
use cairn_wire::mds::{InodeKind, LeaseMode, MdsError, MdsReply, MdsRequest, Push, SetAttr};

const ENOENT: i32 = 2;
const EROFS: i32 = 30;
const ENOTEMPTY: i32 = 39;
const SIZE: u64 = 1 << 20;

/// A cluster with the directory `/top`.
struct Site {
    world: World,
    admin: ClientId,
    top: InodeId,
}

impl Site {
    fn new() -> Self {
        let mut world = World::new();
        let admin = world.session();
        (1..=3).for_each(|host| _ = world.server(host, 1 << 40));
        for level in (2..=since::DIRECTORY_SNAPSHOTS.0).map(Level) {
            world.call(admin, MdsRequest::LevelRaise { level }).unwrap();
        }
        let top = world.make(admin, InodeId::ROOT, "top", InodeKind::Directory).unwrap().inode;
        Self { world, admin, top }
    }

    fn with_nested_roots() -> Self {
        let mut site = Self::new();
        for level in (since::DIRECTORY_SNAPSHOTS.0 + 1..=since::NESTED_ROOTS.0).map(Level) {
            site.call(site.admin, MdsRequest::LevelRaise { level }).unwrap();
        }
        site
    }

    fn call(&mut self, session: ClientId, request: MdsRequest) -> Answer {
        let answer = self.world.call(session, request);
        self.world.meta.check();
        answer
    }

    fn send(&mut self, session: ClientId, request: Request) -> Answer {
        self.call(session, MdsRequest::DirectorySnapshot(request))
    }

    fn ask(&self, request: Request) -> Result<Reply, MdsError> {
        match self.world.meta.query(&MdsRequest::DirectorySnapshot(request))? {
            MdsReply::DirectorySnapshot(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    fn begin(&mut self, directory: InodeId, name: &str) -> Result<SnapshotId, MdsError> {
        let request = Request::Begin { directory, path: b"/top".to_vec(), name: name.into() };
        match self.world.call(self.admin, MdsRequest::DirectorySnapshot(request))? {
            MdsReply::DirectorySnapshot(Reply::Begun(id)) => Ok(id),
            other => panic!("{other:?}"),
        }
    }

    fn take(&mut self, attempt: SnapshotId) -> Progress {
        match self.world.call(self.admin, MdsRequest::DirectorySnapshot(Request::Take { attempt })) {
            Ok(MdsReply::DirectorySnapshot(Reply::Progress(progress))) => progress,
            other => panic!("{other:?}"),
        }
    }

    /// Takes a snapshot while nobody writes.
    fn snapshot(&mut self, name: &str) -> SnapshotId {
        self.snapshot_of(self.top, name)
    }

    fn snapshot_of(&mut self, directory: InodeId, name: &str) -> SnapshotId {
        let id = self.begin(directory, name).unwrap();
        loop {
            match self.take(id) {
                Progress::Counting(_) => self.world.tick(1),
                Progress::Taken(_) => return id,
                other => panic!("{other:?}"),
            }
        }
    }

    fn delete(&mut self, snapshot: SnapshotId) {
        self.send(self.admin, Request::Delete { snapshot }).unwrap();
        self.world.settle();
        self.world.meta.check();
    }

    fn node(&self, snapshot: SnapshotId, inode: InodeId) -> SnapshotNode {
        let Ok(Reply::Node(node)) = self.ask(Request::Node { snapshot, inode }) else { panic!("no {inode}") };
        *node
    }

    /// A plain file with a chunk, which `writer` still holds.
    fn written(&mut self, writer: ClientId, name: &str) -> (InodeId, Epoch) {
        let inode = self.world.make(writer, self.top, name, InodeKind::File).unwrap().inode;
        let volume = VolumeId::of_inode(inode);
        let epoch = self.world.acquire(writer, volume, LeaseMode::Exclusive).unwrap().epoch;
        self.call(writer, MdsRequest::ChunkAllocate { volume, epoch, indexes: vec![0] }).unwrap();
        let set = SetAttr { grow_to: Some(SIZE), allocated: Some(SIZE), ..SetAttr::default() };
        self.call(writer, MdsRequest::SetAttr { inode, set }).unwrap();
        (inode, epoch)
    }

    fn closed(&mut self, name: &str) -> InodeId {
        let (inode, epoch) = self.written(self.admin, name);
        self.release(self.admin, VolumeId::of_inode(inode), epoch);
        inode
    }

    fn release(&mut self, session: ClientId, volume: VolumeId, epoch: Epoch) {
        self.call(session, MdsRequest::LeaseRelease { leases: vec![(volume, epoch)] }).unwrap();
    }

    fn chain(&self, file: VolumeId) -> Chain {
        match self.world.meta.query(&MdsRequest::Layer(LayerRequest::Chain(ChainOf::Volume(file)))) {
            Ok(MdsReply::Layer(LayerReply::Chain(chain))) => *chain,
            other => panic!("{other:?}"),
        }
    }

    /// Cuts a file that nobody holds. Returns the cut, which has not ended, and its basis.
    fn cut(&mut self, file: InodeId) -> (u64, CloneBasis) {
        self.cut_after_allocating(file, &[])
    }

    /// The head gets the chunks with these indexes before it is frozen.
    fn cut_after_allocating(&mut self, file: InodeId, indexes: &[u64]) -> (u64, CloneBasis) {
        let admin = self.admin;
        let volume = VolumeId::of_inode(file);
        let begin = LayerRequest::CutBegin { members: vec![(volume, None)], marker: [7; 32] };
        self.send(admin, Request::Join).unwrap();
        self.call(admin, MdsRequest::Layer(begin)).unwrap();
        let chain = self.chain(volume);
        let pending = chain.cut.unwrap();
        let leases = [chain.layers[0].data, pending.next].map(|data| {
            match self.call(admin, MdsRequest::Layer(LayerRequest::Acquire { data, mode: LeaseMode::Exclusive })) {
                Ok(MdsReply::Lease(grant)) => (data, grant.epoch),
                other => panic!("{other:?}"),
            }
        });
        for &index in indexes {
            let (volume, epoch) = leases[0];
            self.call(admin, MdsRequest::ChunkAllocate { volume, epoch, indexes: vec![index] }).unwrap();
        }
        let ready = LayerRequest::CutReady { volume, next: pending.next, epoch: leases[0].1 };
        self.call(admin, MdsRequest::Layer(ready)).unwrap();
        leases.into_iter().for_each(|(data, epoch)| self.release(admin, data, epoch));
        (pending.cut, CloneBasis::Cut(pending.layer))
    }

    /// The saved inode that asks for a cut, if one does.
    fn preserve(&mut self, file: InodeId, cut: Option<(InodeId, CloneBasis)>) -> Option<InodeId> {
        match self.send(self.admin, Request::Preserve { file, cut }).unwrap() {
            MdsReply::DirectorySnapshot(Reply::NeedsCut(witness)) => Some(witness),
            _ => None,
        }
    }

    fn unlink(&mut self, name: &str) {
        self.call(self.admin, MdsRequest::Unlink { parent: self.top, name: name.into() }).unwrap();
    }

    fn rows(&self) -> usize {
        self.world.meta.image_page(None, usize::MAX).iter().filter(|(key, _)| !b"E^".contains(&key[0])).count()
    }
}

fn waiting(progress: Progress) -> (bool, Vec<ClientId>) {
    match progress {
        Progress::Preparing(writers) => (false, writers.iter().map(|it| it.client).collect()),
        Progress::Pausing(writers) => (true, writers.iter().map(|it| it.client).collect()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn nobody_pauses_before_all_writers_are_prepared_and_the_snapshot_waits_for_all_to_pause() {
    let mut site = Site::new();
    let [first, second, late, elsewhere] = [(); 4].map(|()| site.world.session());
    site.written(first, "a");
    site.written(second, "b");
    let outside = site.world.make(elsewhere, InodeId::ROOT, "c", InodeKind::File).unwrap().inode;
    site.world.acquire(elsewhere, VolumeId::of_inode(outside), LeaseMode::Exclusive).unwrap();
    let attempt = site.begin(site.top, "s").unwrap();
    let report =
        |site: &mut Site, session, readiness| site.send(session, Request::Report { attempt, readiness }).unwrap();
    report(&mut site, first, Readiness::Prepared);
    report(&mut site, second, Readiness::Bystander);
    assert_eq!(waiting(site.take(attempt)), (false, vec![second]), "the holder of a plain file is no bystander");
    assert!(
        site.world
            .pushes(Recipient::Session(second))
            .contains(&Push::DirectorySnapshot(SnapshotNews::Prepare(attempt)))
    );
    report(&mut site, second, Readiness::Prepared);
    assert_eq!(waiting(site.take(attempt)), (true, vec![first, second]));
    for readiness in [Readiness::Paused, Readiness::Prepared] {
        [first, second].into_iter().for_each(|session| _ = report(&mut site, session, readiness));
    }
    site.written(late, "d");
    site.world.command(Command::SessionExpired { client: first }).unwrap();
    assert_eq!(waiting(site.take(attempt)), (true, vec![first, late]), "one that has ended resumes by itself");
    report(&mut site, late, Readiness::Paused);
    site.world.command(Command::LeasesFree { client: first }).unwrap();
    assert!(matches!(site.take(attempt), Progress::Taken(_)));
    assert!(matches!(site.take(attempt), Progress::Taken(_)), "the answer may have been lost");
}

#[test]
fn a_writer_may_except_files_from_its_pause_while_they_stay_outside_the_root() {
    let mut site = Site::new();
    site.call(site.admin, MdsRequest::LevelRaise { level: Level(6) }).unwrap();
    site.snapshot("first");
    let writer = site.world.session();
    let (inside, _) = site.written(writer, "inside");
    let outside = site.world.make(writer, InodeId::ROOT, "outside", InodeKind::File).unwrap().inode;
    site.world.acquire(writer, VolumeId::of_inode(outside), LeaseMode::Exclusive).unwrap();
    let set = SetAttr { grow_to: Some(SIZE), ..SetAttr::default() };
    site.call(writer, MdsRequest::SetAttr { inode: outside, set }).unwrap();
    let pause = |site: &mut Site, attempt, unsettled| {
        site.send(writer, Request::ReportExcept { attempt, readiness: Readiness::Paused, unsettled }).unwrap()
    };
    let attempt = site.begin(site.top, "second").unwrap();
    assert_eq!(pause(&mut site, attempt, vec![outside, inside]), MdsReply::DirectorySnapshot(Reply::Busy));
    assert_eq!(waiting(site.take(attempt)), (false, vec![writer]));
    pause(&mut site, attempt, vec![outside]);
    let create = MdsRequest::Create {
        parent: site.top,
        name: b"new".to_vec(),
        kind: InodeKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
        rdev: 0,
        lease: true,
    };
    site.call(writer, create).unwrap();
    assert!(matches!(site.take(attempt), Progress::Taken(_)));

    let attempt = site.begin(site.top, "third").unwrap();
    pause(&mut site, attempt, vec![outside]);
    site.call(writer, MdsRequest::Link { inode: outside, parent: site.top, name: b"linked".to_vec() }).unwrap();
    assert!(matches!(site.take(attempt), Progress::Aborted(_)));
}

#[test]
fn a_busy_session_is_a_writer_only_once_a_file_that_it_holds_is_in_the_root() {
    let mut site = Site::new();
    let busy = site.world.session();
    site.snapshot("first");
    for n in 0..1100 {
        let file = site.world.make(busy, InodeId::ROOT, &n.to_string(), InodeKind::File).unwrap().inode;
        site.world.acquire(busy, VolumeId::of_inode(file), LeaseMode::Exclusive).unwrap();
    }
    site.snapshot("second");
    let name = b"7".to_vec();
    let mode = cairn_wire::mds::RenameMode::Replace;
    let rename =
        MdsRequest::Rename { parent: InodeId::ROOT, name: name.clone(), new_parent: site.top, new_name: name, mode };
    site.call(site.admin, rename).unwrap();
    let attempt = site.begin(site.top, "third").unwrap();
    assert_eq!(waiting(site.take(attempt)), (false, vec![busy]));
}

#[test]
fn an_attempt_that_is_aborted_or_abandoned_takes_nothing_and_leaves_nothing() {
    let mut site = Site::new();
    site.world.settle();
    let before = site.rows();
    let attempt = site.begin(site.top, "s").unwrap();
    site.send(site.admin, Request::Abort { attempt, reason: "too slow".into() }).unwrap();
    assert_eq!(site.take(attempt), Progress::Aborted("too slow".into()));
    let attempt = site.begin(site.top, "s").unwrap();
    (0..3).for_each(|_| site.world.tick(9 * SECOND));
    assert_eq!(site.ask(Request::IsPending { attempt }), Ok(Reply::Is(false)));
    assert_eq!((site.rows(), site.world.meta.has_directory_quotas()), (before, false));
}

#[test]
fn a_borrowed_file_is_written_only_after_a_cut_that_came_after_the_instant() {
    let mut site = Site::new();
    let file = site.closed("a");
    let stranger = site.world.session();
    let first = site.snapshot("first");
    assert_eq!(site.node(first, file).source, Source::Live { holder: None });
    let refusal = site.world.acquire(stranger, VolumeId::of_inode(file), LeaseMode::Exclusive);
    assert_eq!(refusal, Err(MdsError::Borrowed(file)));
    let truncate = MdsRequest::SetAttr { inode: file, set: SetAttr { size: Some(1), ..SetAttr::default() } };
    assert_eq!(site.call(stranger, truncate), Err(MdsError::Borrowed(file)));

    let witness = site.preserve(file, None).unwrap();
    let (_, basis) = site.cut(file);
    assert_eq!(site.preserve(file, Some((witness, basis))), None);
    assert_eq!(site.node(first, file).source, Source::Saved(witness));
    assert_eq!(site.ask(Request::IsBorrowed { file }), Ok(Reply::Is(false)));
    let chmod = MdsRequest::SetAttr { inode: witness, set: SetAttr { mode: Some(0), ..SetAttr::default() } };
    assert_eq!(posix(site.call(stranger, chmod)), EROFS);

    // The file may have been written since that cut, which a slow client still has.
    let second = site.snapshot("second");
    assert!(site.preserve(file, Some((witness, basis))).is_some());
    assert_eq!(site.node(second, file).source, Source::Live { holder: None });
}

#[test]
fn a_removed_file_stays_for_its_snapshots_and_is_not_charged() {
    let mut site = Site::new();
    let limit = QuotaRequest::Set { directory: site.top, path: b"/top".to_vec(), bytes: Some(4 * SIZE), files: None };
    site.call(site.admin, MdsRequest::Quota(limit)).unwrap();
    let inodes = site.world.stat().inodes;
    let file = site.closed("a");
    let [first, second] = ["first", "second"].map(|name| site.snapshot(name));
    site.unlink("a");
    let quotas = site.call(site.admin, MdsRequest::Quota(QuotaRequest::List { after: InodeId(0) }));
    assert!(matches!(quotas, Ok(MdsReply::Quota(QuotaReply::List(all))) if all[0].used.bytes == 0));
    let kept = |site: &Site, snapshot| site.ask(Request::Kept { snapshot, after: InodeId(0) }).unwrap();
    assert_eq!(kept(&site, first), Reply::Kept { inodes: 0, bytes: 0, next: None });
    assert_eq!(kept(&site, second), Reply::Kept { inodes: 2, bytes: SIZE, next: None });
    site.delete(second);
    assert_eq!((site.node(first, file).attr.size, site.world.chunks(VolumeId::of_inode(file)).len()), (SIZE, 1));
    assert_eq!(
        posix(site.call(site.admin, MdsRequest::Rmdir { parent: InodeId::ROOT, name: "top".into() })),
        ENOTEMPTY
    );
    site.delete(first);
    assert_eq!((site.world.attr(file), site.world.stat().inodes, site.world.stat().chunks.total), (None, inodes, 0));
}

#[test]
fn a_snapshot_adds_nothing_for_files_that_stay_or_that_come_and_go() {
    let mut site = Site::new();
    (0..20).for_each(|n| _ = site.closed(&format!("file{n}")));
    site.snapshot("first");
    let before = site.rows();
    let second = site.snapshot("second");
    assert_eq!(site.rows(), before + 3);
    let mut counts = Vec::new();
    for n in 0..3 {
        let brief = site.world.make(site.admin, site.top, &format!("brief{n}"), InodeKind::File).unwrap().inode;
        assert_eq!(posix(site.ask(Request::Node { snapshot: second, inode: brief })), ENOENT);
        site.unlink(&format!("brief{n}"));
        counts.push(site.rows());
    }
    assert_eq!(counts, [counts[0]; 3]);
    assert_eq!(posix(site.ask(Request::Node { snapshot: second, inode: InodeId::ROOT })), ENOENT, "it is outside");
}

#[test]
fn bad_names_too_many_snapshots_and_nested_roots_at_an_old_level_are_refused() {
    let mut site = Site::new();
    let inner = site.world.make(site.admin, site.top, "inner", InodeKind::Directory).unwrap().inode;
    for name in ["", ".", "..", "a/b", "a\n", &"x".repeat(201)] {
        assert!(matches!(site.begin(site.top, name), Err(MdsError::Invalid(_))), "{name:?}");
    }
    (0..SNAPSHOTS_MAX).for_each(|n| _ = site.snapshot(&n.to_string()));
    assert!(matches!(site.begin(site.top, "0"), Err(MdsError::Exists(_))));
    for (directory, cause) in [(site.top, "500 snapshots"), (inner, "is above"), (InodeId::ROOT, "is below")] {
        let refusal = site.begin(directory, "more").unwrap_err().to_string();
        assert!(refusal.contains(cause) && refusal.contains("/top"), "{refusal}");
    }
    let quotas = site.call(site.admin, MdsRequest::Quota(QuotaRequest::List { after: InodeId(0) }));
    assert_eq!(quotas, Ok(MdsReply::Quota(QuotaReply::List(Vec::new()))));
}

#[test]
fn a_recovery_keeps_the_snapshots_and_marks_them_inexact() {
    let mut site = Site::new();
    let file = site.closed("a");
    let snapshot = site.snapshot("s");
    site.unlink("a");
    let listings = Vec::from_iter((1025..1028).map(CsId).map(listing));
    let (state, _) = recover(&options(), &listings, Some(site.world.meta.into_kv())).unwrap();
    site.world = World::resume(state, Timestamp::from_secs(1));
    site.world.meta.check();
    assert!(matches!(site.ask(Request::Get { snapshot }), Ok(Reply::Snapshots(all)) if all[0].is_inexact));
    assert_eq!(site.node(snapshot, file).attr.size, SIZE);
}

#[test]
fn an_empty_file_is_restored_whether_it_is_being_written_or_was_removed() {
    let mut site = Site::new();
    let admin = site.admin;
    let parent = site.top;
    let files = ["held", "removed"].map(|name| site.world.make(admin, parent, name, InodeKind::File).unwrap().inode);
    let snapshot = site.snapshot("s");
    let volume = VolumeId::of_inode(files[0]);
    let epoch = site.world.acquire(admin, volume, LeaseMode::Exclusive).unwrap().epoch;
    site.call(admin, MdsRequest::ChunkAllocate { volume, epoch, indexes: vec![0] }).unwrap();
    site.unlink("removed");
    for source in files {
        let name = source.0.to_string().into_bytes();
        let basis = CloneBasis::Nothing;
        let clone = site.send(admin, Request::Clone { snapshot, source, parent, name, basis });
        assert!(matches!(&clone, Ok(MdsReply::Attr(attr)) if attr.size == 0), "{clone:?}");
    }
}

#[test]
fn a_saved_directory_gets_neither_entries_nor_snapshots() {
    let mut site = Site::new();
    let admin = site.admin;
    let snapshot = site.snapshot("s");
    let set = SetAttr { mode: Some(0o700), ..SetAttr::default() };
    site.call(admin, MdsRequest::SetAttr { inode: site.top, set }).unwrap();
    let saved = InodeId(snapshot.0 + 1);
    assert_eq!(site.world.attr(saved).map(|attr| attr.kind), Some(InodeKind::Directory));
    assert_eq!(posix(site.world.make(admin, saved, "a", InodeKind::File)), EROFS);
    assert_eq!(posix(site.begin(saved, "inner")), EROFS);
    site.delete(snapshot);
}

#[test]
fn a_clone_that_a_recovery_finds_longer_keeps_its_content_in_a_snapshot() {
    let mut site = Site::new();
    let source = site.closed("a");
    let (_, basis) = site.cut(source);
    let request = FileLayerRequest::Clone { source, parent: site.top, name: "b".into(), basis };
    let cloned = site.call(site.admin, MdsRequest::Layer(LayerRequest::File(request)));
    let Ok(MdsReply::Attr(clone)) = cloned else { panic!("{cloned:?}") };
    let snapshot = site.snapshot("s");
    let chain = site.chain(VolumeId::of_inode(clone.inode));
    let head = chain.layers[0].data;
    let below = chain.layers[1].data;
    let chunk = site.world.chunks(below)[0].chunk.0;
    let block_count = (chain.chunk_size / BLOCK_SIZE_U64) as u32;
    let end_block = Some((2 * SIZE / BLOCK_SIZE_U64) as u32);
    let found = |cs: CsId| {
        let old = FoundCopy { block_count, ..copy(chunk, below, 0, 1) };
        let new = FoundCopy { block_count, end_block, ..copy(chunk + 1, head, 0, 1) };
        Listing { copies: vec![old, new], epochs: vec![(head, Epoch(5))], ..listing(cs) }
    };
    let listings = Vec::from_iter((1025..1028).map(CsId).map(found));
    let (state, _) = recover(&options(), &listings, Some(site.world.meta.into_kv())).unwrap();
    site.world = World::resume(state, Timestamp::from_secs(1));
    site.world.meta.check();
    assert_eq!(site.world.attr(clone.inode).map(|attr| attr.size), Some(2 * SIZE));
    let node = site.node(snapshot, clone.inode);
    assert_eq!((node.attr.size, node.source), (SIZE, Source::Live { holder: None }));
}

#[test]
fn one_tick_frees_only_some_of_the_files_with_layers_that_a_deleted_snapshot_had() {
    let mut site = Site::new();
    let files = Vec::from_iter((0..34).map(|n| site.closed(&format!("file{n}"))));
    let snapshot = site.snapshot("s");
    let mut saved = Vec::new();
    for file in files {
        let witness = site.preserve(file, None).unwrap();
        let (cut, basis) = site.cut(file);
        assert_eq!(site.preserve(file, Some((witness, basis))), None);
        site.call(site.admin, MdsRequest::Layer(LayerRequest::CutEnd { cut })).unwrap();
        saved.push(witness);
    }
    site.send(site.admin, Request::Delete { snapshot }).unwrap();
    let left = |site: &Site| saved.iter().filter(|inode| site.world.attr(**inode).is_some()).count();
    site.world.tick(1);
    assert!((1..saved.len()).contains(&left(&site)));
    site.world.settle();
    site.world.meta.check();
    assert_eq!(left(&site), 0);
}

/// Mounts that are told of limits make more calls before they write.
#[test]
fn the_quota_of_a_root_is_no_limit_until_it_gets_one() {
    let mut site = Site::new();
    site.snapshot("s");
    assert!(!site.world.meta.may_have_quota_limits());
    let set = QuotaRequest::Set { directory: site.top, path: b"/top".to_vec(), bytes: None, files: Some(9) };
    site.call(site.admin, MdsRequest::Quota(set)).unwrap();
    assert!(site.world.meta.may_have_quota_limits());
}
