//! Packs and batches: who may commit a pointer, and what becomes of a pack.

use crate::recover::{listing, options};
use crate::support::{World, posix};
use cairn_meta::Command;
use cairn_meta::recover::{FoundRecord, Options, recover};
use cairn_meta::since;
use cairn_types::{ClientId, CsId, FailureDomain, InodeId, Timestamp, VolumeId};
use cairn_wire::mds::jobs::{JobKind, JobReply, JobRequest};
use cairn_wire::mds::small_files::{
    Content, Pointer, SmallFileReply, SmallFileRequest, Step, StepDone, StorageClass, Written,
};
use cairn_wire::mds::{InodeKind, LeaseMode, MdsError, MdsReply, MdsRequest, SetAttr};

const CLASS: StorageClass =
    StorageClass { replicas: 3, minimum: 2, domain: FailureDomain::Host, tier: 0, encoding: None };
const LEN: u32 = 40_000;

fn world() -> (World, ClientId) {
    let mut world = World::new();
    let session = world.session();
    (1..=3).for_each(|host| _ = world.server(host, 1 << 40));
    for level in [since::BUSY, since::SERVICES, since::PACKS] {
        world.call(session, MdsRequest::LevelRaise { level }).unwrap();
    }
    (world, session)
}

fn ask(world: &mut World, session: ClientId, request: SmallFileRequest) -> SmallFileReply {
    let reply = world.call(session, MdsRequest::SmallFile(request));
    world.meta.check();
    match reply {
        Ok(MdsReply::SmallFile(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

fn step(world: &mut World, session: ClientId, step: Step) -> StepDone {
    match ask(world, session, SmallFileRequest::Batch(vec![(7, step)])) {
        SmallFileReply::Batch(mut done) => done.remove(0),
        other => panic!("{other:?}"),
    }
}

/// The first record of a pack that the session takes.
fn take(world: &mut World, session: ClientId) -> Written {
    let SmallFileReply::Pack { pack, epoch, end, .. } =
        ask(world, session, SmallFileRequest::TakePack { class: CLASS })
    else {
        panic!("no pack");
    };
    world.call(session, MdsRequest::ChunkAllocate { volume: pack, epoch, indexes: vec![0] }).unwrap();
    Written { pointer: Pointer { pack, offset: end as u32, len: LEN, checksum: 1, stamp_ns: 2, key: None }, epoch }
}

fn next(written: Written) -> Written {
    Written { pointer: Pointer { offset: written.pointer.end() as u32, ..written.pointer }, ..written }
}

fn store(world: &mut World, session: ClientId, inode: InodeId, record: Written) -> StepDone {
    step(world, session, Step::SetAttr { inode, set: SetAttr::default(), record: Some(record) })
}

/// A packed file that nobody holds.
fn packed(world: &mut World, session: ClientId, name: &str, record: Written) -> InodeId {
    let inode = world.make(session, InodeId::ROOT, name, InodeKind::File).unwrap().inode;
    let grant = world.acquire(session, VolumeId::of_inode(inode), LeaseMode::Exclusive).unwrap();
    assert!(matches!(store(world, session, inode, record), StepDone::Changed(attr) if attr.size == u64::from(LEN)));
    world.call(session, MdsRequest::LeaseRelease { leases: vec![(grant.volume, grant.epoch)] }).unwrap();
    inode
}

fn release(world: &mut World, session: ClientId, written: Written) {
    world.call(session, MdsRequest::LeaseRelease { leases: vec![(written.pointer.pack, written.epoch)] }).unwrap();
    world.meta.check();
}

fn content(world: &mut World, session: ClientId, inode: InodeId) -> Content {
    match ask(world, session, SmallFileRequest::Describe { inode }) {
        SmallFileReply::Described(description) => description.own.unwrap().content,
        other => panic!("{other:?}"),
    }
}

fn unlink(world: &mut World, session: ClientId, name: &str) {
    world.call(session, MdsRequest::Unlink { parent: InodeId::ROOT, name: name.into() }).unwrap();
    world.meta.check();
}

#[test]
fn a_pointer_commits_only_under_the_leases_of_its_file_and_its_pack() {
    let (mut world, session) = world();
    let record = take(&mut world, session);
    let other = world.session();
    let inode = world.make(session, InodeId::ROOT, "file", InodeKind::File).unwrap().inode;
    let is_stale = |done| matches!(done, StepDone::Refused(MdsError::StaleEpoch { .. }));
    assert!(is_stale(store(&mut world, session, inode, record)), "it does not hold the file");
    world.acquire(other, VolumeId::of_inode(inode), LeaseMode::Exclusive).unwrap();
    assert!(is_stale(store(&mut world, other, inode, record)), "it does not hold the pack");

    packed(&mut world, session, "first", record);
    release(&mut world, session, record);
    let late = world.acquire(session, record.pointer.pack, LeaseMode::Exclusive);
    assert!(matches!(late, Err(MdsError::StaleEpoch { .. })), "only who has taken a pack gets its lease");
    let again = take(&mut world, other);
    assert_eq!(again.pointer, next(record).pointer, "the next writer goes on behind the last record");
    assert!(is_stale(store(&mut world, other, inode, next(record))), "that was written under an earlier lease");
    assert!(matches!(store(&mut world, other, inode, again), StepDone::Changed(_)));
}

#[test]
fn a_packed_file_is_closed_to_those_who_would_use_its_own_volume() {
    let (mut world, session) = world();
    let record = take(&mut world, session);
    let inode = packed(&mut world, session, "file", record);
    let resize = |size| MdsRequest::SetAttr { inode, set: SetAttr { size: Some(size), ..SetAttr::default() } };
    assert_eq!(world.acquire(session, VolumeId::of_inode(inode), LeaseMode::Shared), Err(MdsError::Packed(inode)));
    assert_eq!(world.call(session, resize(5)), Err(MdsError::Packed(inode)));
    world.call(session, resize(0)).unwrap();
    assert_eq!(content(&mut world, session, inode), Content::Empty);
}

#[test]
fn a_pack_outlives_its_writer_and_is_compacted_and_freed_as_its_files_go() {
    let (mut world, writer) = world();
    let record = take(&mut world, writer);
    let agent = world.session();
    let kept = packed(&mut world, writer, "kept", record);
    let emptied = packed(&mut world, writer, "emptied", next(record));
    packed(&mut world, writer, "deleted", next(next(record)));
    unlink(&mut world, agent, "deleted");
    let peek = |world: &World| match world.meta.query(&MdsRequest::Job(JobRequest::Peek)) {
        Ok(MdsReply::Job(JobReply::Jobs(mut jobs))) => jobs.pop().map(|job| job.kind),
        other => panic!("{other:?}"),
    };
    assert_eq!(peek(&world), None, "its writer still appends");
    world.command(Command::SessionExpired { client: writer }).unwrap();
    world.command(Command::LeasesFree { client: writer }).unwrap();
    assert_eq!(peek(&world), Some(JobKind::Compact { pack: record.pointer.pack }));

    let copy = take(&mut world, agent);
    assert_ne!(copy.pointer.pack, record.pointer.pack);
    world
        .call(agent, MdsRequest::SetAttr { inode: emptied, set: SetAttr { size: Some(0), ..SetAttr::default() } })
        .unwrap();
    let moves = vec![(kept, record.pointer, copy), (emptied, next(record).pointer, next(copy))];
    world.call(agent, MdsRequest::SmallFile(SmallFileRequest::Move(moves))).unwrap();
    assert_eq!(content(&mut world, agent, kept), Content::Packed(copy.pointer));
    assert_eq!(content(&mut world, agent, emptied), Content::Empty, "it changed during the compaction");
    assert_eq!((world.attr(InodeId(record.pointer.pack.0)), world.stat().inodes), (None, 3));
}

#[test]
fn a_batch_creates_only_under_unused_numbers_and_removes_only_the_inode_that_it_names() {
    let (mut world, session) = world();
    let SmallFileReply::Reserved(inode) = ask(&mut world, session, SmallFileRequest::ReserveInodes) else { panic!() };
    let parent = InodeId::ROOT;
    let kind = InodeKind::Directory;
    let create = |name: &str, inode| Step::Create { parent, name: name.into(), inode, kind, mode: 0, uid: 0, gid: 0 };
    assert_eq!(step(&mut world, session, create("a", inode)), StepDone::Created(None));
    for taken in [inode, parent, InodeId(1 << 40)] {
        assert!(matches!(step(&mut world, session, create("b", taken)), StepDone::Refused(MdsError::Invalid(_))));
    }
    assert!(world.make(session, parent, "b", kind).unwrap().inode.0 >= inode.0 + 4096);
    let StepDone::Refused(error) = step(&mut world, session, Step::Remove { parent, name: "b".into(), inode }) else {
        panic!("another inode lost its name");
    };
    assert_eq!(posix::<()>(Err(error)), 2);
    assert_eq!(step(&mut world, session, Step::Remove { parent, name: "a".into(), inode }), StepDone::Removed);
}

fn current_world() -> (World, ClientId) {
    let (mut world, session) = world();
    world.call(session, MdsRequest::LevelRaise { level: since::CURRENT_NAMES }).unwrap();
    (world, session)
}

#[test]
fn a_late_unlink_spares_a_file_that_another_session_has_changed_or_is_writing() {
    let (mut world, late) = current_world();
    let record = take(&mut world, late);
    let other = world.session();
    let inode = packed(&mut world, late, "file", record);
    let ctime_ns = world.attr(inode).unwrap().ctime_ns;
    let remove = |ctime_ns| Step::RemoveUnchanged { parent: InodeId::ROOT, name: "file".into(), inode, ctime_ns };
    ask(&mut world, other, SmallFileRequest::Acquire { file: inode, mode: LeaseMode::Exclusive });
    assert!(matches!(step(&mut world, late, remove(ctime_ns - 1)), StepDone::Refused(MdsError::Refused(_))));
    world.call(other, MdsRequest::SmallFile(SmallFileRequest::Unpack { file: inode })).unwrap();
    assert!(matches!(step(&mut world, late, remove(ctime_ns)), StepDone::Refused(MdsError::Refused(_))));
    let again = take(&mut world, other);
    store(&mut world, other, inode, again);
    assert_eq!(step(&mut world, late, remove(ctime_ns)), StepDone::Removed, "an idle lease is no change");
}

#[test]
fn a_late_rename_replaces_only_the_file_that_it_names_and_only_with_its_content() {
    let (mut world, late) = current_world();
    for level in since::CURRENT_NAMES.0 + 1..=cairn_wire::mds::small_files::WIDE_BATCHES.0 {
        world.call(late, MdsRequest::LevelRaise { level: cairn_types::Level(level) }).unwrap();
    }
    let record = take(&mut world, late);
    let inode = packed(&mut world, late, "new", record);
    let other = world.session();
    let old_record = take(&mut world, other);
    let old = packed(&mut world, other, "old", old_record);
    let ctime_ns = world.attr(old).unwrap().ctime_ns;
    let size = u64::from(record.pointer.len);
    let parent = InodeId::ROOT;
    let rename = |inode, size, replaced| Step::Rename {
        parent,
        name: "new".into(),
        inode,
        size,
        new_name: "old".into(),
        replaced,
    };
    let replaced = Some((old, ctime_ns));
    for refused in [
        rename(old, size, replaced),
        rename(inode, size + 1, replaced),
        rename(inode, size, None),
        rename(inode, size, Some((old, ctime_ns - 1))),
    ] {
        assert!(matches!(step(&mut world, late, refused), StepDone::Refused(_)));
    }
    assert_eq!(step(&mut world, late, rename(inode, size, replaced)), StepDone::Removed);
    let found = world.meta.query(&MdsRequest::Lookup { parent, name: "old".into() });
    assert!(matches!(found, Ok(MdsReply::Attr(attr)) if attr.inode == inode));
}

#[test]
fn a_pack_that_is_being_written_gets_the_replicas_of_its_file_and_a_compaction() {
    let (mut world, session) = current_world();
    world.server(4, 1 << 40);
    let record = take(&mut world, session);
    let inode = packed(&mut world, session, "file", record);
    let pack = record.pointer.pack;
    world.call(session, MdsRequest::AttributesSet { inode, pairs: vec![("replicas".into(), "4".into())] }).unwrap();
    let Ok(MdsReply::Job(JobReply::Jobs(jobs))) = world.meta.query(&MdsRequest::Job(JobRequest::Peek)) else {
        panic!()
    };
    assert_eq!(jobs[0].kind, JobKind::Compact { pack });
    world.tick(1_000_000_000);
    assert_eq!(world.stat().chunks.degraded, 1);
}

#[test]
fn only_a_file_that_leaves_its_pack_gets_a_chunk_in_a_full_cluster() {
    let (mut world, session) = current_world();
    let record = take(&mut world, session);
    let small = packed(&mut world, session, "small", record);
    let new = world.make(session, InodeId::ROOT, "new", InodeKind::File).unwrap().inode;
    (1025..1028).for_each(|cs| drop(world.heartbeat(CsId(cs), 1 << 40, 1 << 40, Vec::new())));
    let outcomes = [small, new].map(|file| {
        let acquire = SmallFileRequest::Acquire { file, mode: LeaseMode::Exclusive };
        let SmallFileReply::Acquired(Some((grant, ..))) = ask(&mut world, session, acquire) else { panic!() };
        world.call(session, MdsRequest::ChunkAllocate { volume: grant.volume, epoch: grant.epoch, indexes: vec![0] })
    });
    assert!(matches!(outcomes, [Ok(_), Err(MdsError::NoSpace(_))]), "{outcomes:?}");
}

#[test]
fn a_recovery_names_the_files_of_a_pack_that_is_gone_unless_they_have_moved() {
    let (mut world, session) = current_world();
    let record = take(&mut world, session);
    let moved = packed(&mut world, session, "moved", record);
    let lost = packed(&mut world, session, "lost", next(record));
    let Pointer { pack, stamp_ns, .. } = record.pointer;
    let found = |file, stamp_ns, pack| FoundRecord { file, stamp_ns: Timestamp::from_nanos(stamp_ns), pack, offset: 0 };
    let new = VolumeId(pack.0 + 100);
    let records = vec![found(moved, stamp_ns, new), found(lost, stamp_ns - 1, new), found(lost, stamp_ns, pack)];
    let listings = Vec::from_iter((1025..1028).map(CsId).map(listing));
    let (_, report) = recover(&Options { records, ..options() }, &listings, Some(world.meta.into_kv())).unwrap();
    assert_eq!(report.gone, [(VolumeId::of_inode(lost), "/lost".to_owned(), 0)]);
}
