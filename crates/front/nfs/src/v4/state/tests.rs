//! The rules of sessions, leases and the grace period.

use super::*;
use crate::records::{Keys, Share};
use cairn_types::InodeId;
use cairn_vfs::locks::Span;
use std::net::{IpAddr, Ipv4Addr};

const FILE: InodeId = InodeId(12);
const BOTH: Share = Share { access: SHARE_READ | SHARE_WRITE, deny: 0 };
const OPENER: Opener<'_> =
    Opener { owner: b"open", uid: 0, export: Route::new(7, SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 700)) };
const CHANNEL: Channel = Channel { request_size: 999, reply_size: 999, cached_size: 8, operations: 4, slots: 2 };

fn identity(host: u8, verifier: u64) -> Identity {
    Identity {
        record: ClientRecord { name: "localhost".into(), address: [10, 0, 0, host].into(), since: 0 },
        verifier,
        uid: 0,
    }
}

/// Returns the client and its first request.
fn connect(registry: &mut Registry, host: u8, verifier: u64) -> (Holder, Request) {
    let (id, sequence, _) = registry.exchange_id(identity(host, verifier), false).unwrap();
    let session = registry.create_session(id, sequence, 0, CHANNEL).unwrap().session;
    (registry.sessions[&session].holder, Request { session, slot: 0, sequence: 1, size: 99, operations: 2, uid: 0 })
}

fn span(exclusive: bool, start: u64, end: u64) -> Span {
    Span { flock: false, exclusive, start, end }
}

fn claim(registry: &mut Registry, holder: Holder, span: Span) -> locks::Claim {
    let open = registry.files.open(holder, FILE, OPENER, BOTH).unwrap().id;
    registry.files.claim(holder, FILE, Locker::New { open, owner: b"lock" }, span).unwrap()
}

fn lock(registry: &mut Registry, holder: Holder, span: Span) -> StateId {
    let claim = claim(registry, holder, span);
    registry.files.grant(&claim).unwrap()
}

fn held(registry: &Registry, holder: Holder) -> Vec<Span> {
    registry.files.holdings(FILE, holder.key).locks
}

fn pass(registry: &mut Registry, seconds: u32) {
    (0..seconds).for_each(|_| registry.tick());
}

fn successor(old: &Registry, Holder { key, .. }: Holder) -> Registry {
    let holdings = old.files.holdings(FILE, key);
    let held = StoredHoldings { server: Keys("files".into()), client: key, inode: FILE, holdings };
    Registry::succeeding(old.identity, [1; 16], [(key, old.record(key).unwrap())].into(), vec![held])
}

#[test]
fn a_request_runs_once_and_only_its_user_gets_the_reply_again() {
    let mut registry = Registry::default();
    let (holder, first) = connect(&mut registry, 1, 1);
    let turn = |registry: &mut Registry, request| registry.begin(&request).map(|begun| begun.2);
    assert_eq!(turn(&mut registry, Request { sequence: 0, ..first }), Err(Status::SEQ_MISORDERED));
    assert_eq!(turn(&mut registry, Request { slot: 2, ..first }), Err(Status::BADSLOT));
    assert_eq!(turn(&mut registry, Request { operations: 5, ..first }), Err(Status::TOO_MANY_OPS));
    assert_eq!(turn(&mut registry, first), Ok(Turn::Run));
    assert_eq!(turn(&mut registry, first), Err(Status::DELAY));
    registry.finish(holder, &first, b"reply");
    assert_eq!(turn(&mut registry, first), Ok(Turn::Repeat(Some(b"reply".to_vec()))));
    assert_eq!(turn(&mut registry, Request { uid: 5, ..first }), Err(Status::SEQ_FALSE_RETRY));
    let second = Request { sequence: 2, ..first };
    assert_eq!(turn(&mut registry, second), Ok(Turn::Run));
    registry.finish(holder, &second, b"a long reply");
    assert_eq!(turn(&mut registry, second), Ok(Turn::Repeat(None)));
}

#[test]
fn locks_end_with_the_lease_or_an_eviction_but_outlast_a_request_in_progress() {
    for end in [End::Expired, End::Evicted] {
        let mut registry = Registry::default();
        let (holder, request) = connect(&mut registry, 1, 1);
        lock(&mut registry, holder, span(true, 0, 9));
        registry.begin(&request).unwrap();
        pass(&mut registry, 3 * LEASE_SECONDS);
        assert!(end == End::Expired || !registry.evict(holder.key));
        assert_eq!(held(&registry, holder).len(), 1);
        registry.finish(holder, &request, &[]);
        pass(&mut registry, LEASE_SECONDS);
        registry.renew_all();
        pass(&mut registry, LEASE_SECONDS + LATE_SECONDS_MAX);
        assert_eq!(held(&registry, holder).is_empty(), end == End::Evicted);
        pass(&mut registry, 1);
        assert!(registry.files.files.is_empty() && !registry.has_session(&request.session));
        let departure = Departure { end, record: identity(1, 1).record, had_locks: true };
        assert_eq!((&registry.unsaved[&holder.key], registry.record(holder.key)), (&Some(departure), None));
    }
}

#[test]
fn a_reboot_ends_the_locks_of_a_host_and_another_host_of_its_name_does_not() {
    let mut first = Registry::default();
    let (holder, _) = connect(&mut first, 1, 1);
    lock(&mut first, holder, span(true, 0, 9));
    for mut registry in [successor(&first, holder), first] {
        connect(&mut registry, 2, 2);
        assert_eq!(held(&registry, holder).len(), 1);
        connect(&mut registry, 1, 3);
        assert!(held(&registry, holder).is_empty() && !registry.is_in_grace());
    }
}

#[test]
fn a_successor_keeps_what_was_held_until_it_is_reclaimed_or_grace_ends() {
    let mut first = Registry::default();
    let (old, _) = connect(&mut first, 1, 1);
    let old_id = lock(&mut first, old, span(true, 0, 9));
    first.files.open(old, FILE, OPENER, Share { deny: SHARE_WRITE, ..BOTH }).unwrap();

    let mut registry = successor(&first, old);
    let (holder, _) = connect(&mut registry, 1, 1);
    let (stranger, _) = connect(&mut registry, 2, 2);
    assert_eq!(registry.admit(stranger, true), Err(Status::NO_GRACE));
    assert_eq!(registry.files.open(stranger, FILE, OPENER, BOTH), Err(Status::SHARE_DENIED));
    assert_eq!([true, false].map(|is_reclaim| registry.admit(holder, is_reclaim)), [Ok(()), Err(Status::GRACE)]);
    assert_eq!(
        [9, 10].map(|end| registry.files.has_inherited_lock(holder.key, FILE, span(true, 0, end))),
        [true, false]
    );
    lock(&mut registry, holder, span(true, 0, 4));
    assert_eq!(registry.files.locate(holder, old_id), Err(Status::BAD_STATEID));
    assert_eq!([holder, stranger].map(|client| registry.files.inherited_access(client.key, FILE)), [BOTH.access, 0]);
    registry.reclaim_complete(holder).unwrap();
    assert!(registry.unsaved[&holder.key].as_ref().is_some_and(|entry| entry.had_locks));
    assert_eq!(held(&registry, holder), [span(true, 0, 4)]);
    assert_eq!(registry.admit(holder, true), Err(Status::NO_GRACE));

    let mut registry = successor(&first, old);
    pass(&mut registry, GRACE_SECONDS_MAX);
    assert_eq!(held(&registry, old).len(), 1);
    pass(&mut registry, 1);
    assert!(held(&registry, old).is_empty() && registry.files.unsaved.contains(&(FILE, old.key)));
}

#[test]
fn a_plan_gives_up_nothing_and_a_lock_of_the_whole_file_is_also_a_flock() {
    let mut registry = Registry::default();
    let (holder, _) = connect(&mut registry, 1, 1);
    lock(&mut registry, holder, span(true, 0, 9));
    let downgrade = claim(&mut registry, holder, span(false, 0, 9));
    assert_eq!(registry.files.plan(&downgrade), Ok(None));
    let whole = span(false, 0, u64::MAX);
    let wider = claim(&mut registry, holder, whole);
    let (record, added) = registry.files.plan(&wider).unwrap().unwrap();
    assert_eq!(added, [whole, Span { flock: true, ..whole }]);
    assert!(record.locks.contains(&span(true, 0, 9)));
    registry.files.grant(&wider).unwrap();
    assert_eq!(held(&registry, holder), added);
}

#[test]
fn one_client_cannot_use_up_the_sessions_or_the_opens() {
    let mut registry = Registry::default();
    let (holder, _) = connect(&mut registry, 1, 1);
    let more = (2..).map_while(|sequence| registry.create_session(holder.id, sequence, 0, CHANNEL).ok());
    assert_eq!(1 + more.count(), CLIENT_SESSIONS_MAX);
    let opens = (1..).map_while(|inode| registry.files.open(holder, InodeId(inode), OPENER, BOTH).ok());
    assert_eq!(opens.count(), files::CLIENT_STATES_MAX);
    let (other, _) = connect(&mut registry, 2, 2);
    assert!(registry.files.open(other, FILE, OPENER, BOTH).is_ok());
}

#[test]
fn a_client_loses_only_what_it_has_in_an_export_that_shuts_it_out() {
    let mut registry = Registry::default();
    let (holder, _) = connect(&mut registry, 1, 1);
    let locked = lock(&mut registry, holder, span(true, 0, 9));
    let other =
        registry.files.open(holder, FILE, Opener { export: Route(8, OPENER.export.1), ..OPENER }, BOTH).unwrap().id;
    registry.close_unreachable(|export, _| export == 8);
    assert_eq!([locked, other].map(|id| registry.files.locate(holder, id)), [Err(Status::BAD_STATEID), Ok(FILE)]);
    assert!(held(&registry, holder).is_empty());
    assert_eq!(registry.unsaved[&holder.key].as_ref().map(|entry| entry.end), Some(End::ShutOut));
}
