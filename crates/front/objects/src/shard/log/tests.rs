//! The log and its consumers, on an index in memory.

use super::*;
use crate::index::tests::in_memory;
use crate::index::{decode, encode};
use crate::model::{Attributes, Condition, Grantee, Versioning};
use crate::protocol::{KeyRequest, Target};
use crate::shard::versions;
use ChangeKind::*;

const BUCKET: u64 = 1;
const COPY: &str = "copy";
const HOOK: &str = "hook";

struct Shard {
    index: Index,
    wanted: Vec<Subscription>,
    versioning: Versioning,
    now_ms: u64,
    behind_max: u64,
}

impl Shard {
    fn new() -> Self {
        Self { index: in_memory(), wanted: Vec::new(), versioning: Versioning::Off, now_ms: 1, behind_max: BEHIND_MAX }
    }

    /// Its consumers have ended their scans.
    fn with(endpoints: &[&str]) -> Self {
        let mut shard = Self::new();
        shard.subscribe(endpoints);
        endpoints.iter().for_each(|endpoint| assert_eq!(shard.drain(endpoint), []));
        shard
    }

    fn subscribe(&mut self, endpoints: &[&str]) {
        let of = |name: &&str| Subscription {
            bucket: BUCKET,
            endpoint: (*name).into(),
            digest: 0,
            is_replication: *name == COPY,
        };
        self.wanted = endpoints.iter().map(of).collect();
        self.follow();
    }

    fn follow(&mut self) -> Vec<Standing> {
        follow(&mut self.index, &self.wanted, self.now_ms, self.behind_max).unwrap()
    }

    fn on_key(&mut self, key: &str, request: KeyRequest) -> Result<Reply, Error> {
        let at = Target { bucket: BUCKET, epoch: 1, versioning: self.versioning, key: key.into() };
        self.index.atomically(|index| versions::apply(index, &at, request))
    }

    fn put(&mut self, key: &str) -> Object {
        let put = KeyRequest::Put { object: Box::default(), condition: Condition::default() };
        let Ok(Reply::Object(object, ..)) = self.on_key(key, put) else { panic!() };
        *object
    }

    fn delete(&mut self, key: &str, which: Which) {
        let caller = Grantee::BucketOwner;
        let condition = Condition::default();
        self.on_key(key, KeyRequest::Delete { which, caller, condition, bypass_governance: false }).unwrap();
    }

    fn ask(&mut self, endpoint: &str, request: LogRequest) -> Reply {
        apply(&mut self.index, BUCKET, endpoint, request, self.now_ms).unwrap()
    }

    fn take(&mut self, endpoint: &str) -> Batch {
        let Reply::Changes(batch) = self.ask(endpoint, LogRequest::Take { is_released: false }) else { panic!() };
        assert!(batch.changes.len() <= BATCH_MAX);
        *batch
    }

    fn pass(&mut self, endpoint: &str, batch: &Batch, receipt: Receipt) {
        let end = batch.first + batch.changes.len() as u64;
        self.ask(endpoint, LogRequest::Pass(Box::new(Receipt { end, ..receipt })));
    }

    fn drain(&mut self, endpoint: &str) -> Vec<(ChangeKind, String)> {
        let mut all = Vec::new();
        loop {
            let batch = self.take(endpoint);
            let outcomes = batch.changes.iter().map(|change| (change.key.clone(), None)).collect();
            self.pass(endpoint, &batch, Receipt { outcomes, ..Receipt::default() });
            if batch.changes.is_empty() {
                return all;
            }
            all.extend(batch.changes.into_iter().map(|change| (change.kind, change.key)));
        }
    }

    fn rows(&self, table: u8) -> usize {
        self.index.first::<()>(&[table], usize::MAX).unwrap().len()
    }

    fn state(&self, key: &str, object: &Object) -> ReplicationState {
        state(&self.index, BUCKET, key, &[COPY.to_owned()], object.modified_ms).unwrap()
    }
}

fn changes(expected: &[(ChangeKind, &str)]) -> Vec<(ChangeKind, String)> {
    expected.iter().map(|(kind, key)| (*kind, (*key).to_owned())).collect()
}

#[test]
fn each_change_is_logged_in_order_and_a_refused_one_is_not() {
    let mut shard = Shard::with(&[HOOK]);
    shard.put("a");
    let condition = Condition { if_none_match: Some("*".into()), ..Condition::default() };
    assert!(shard.on_key("a", KeyRequest::Put { object: Box::default(), condition }).is_err());
    shard.delete("a", Which::Latest);
    shard.delete("missing", Which::Latest);
    shard.versioning = Versioning::Enabled;
    let sequence = shard.put("v").sequence;
    let tagged = Attributes { tags: vec![("k".into(), "v".into())], ..Attributes::default() };
    let held = Attributes { legal_hold: Some(false), ..tagged.clone() };
    for (attributes, revision) in [tagged, held, Attributes::default()].into_iter().zip(0..) {
        shard.on_key("v", KeyRequest::Update { sequence, revision, attributes: Box::new(attributes) }).unwrap();
    }
    shard.delete("v", Which::Latest);
    shard.delete("v", Which::Id(sequence));
    let expected =
        [(Put, "a"), (Deleted, "a"), (Put, "v"), (Tagged, "v"), (Untagged, "v"), (Marker, "v"), (VersionDeleted, "v")];
    assert_eq!(shard.drain(HOOK), changes(&expected));
}

#[test]
fn an_entry_stays_until_all_have_passed_it_and_a_bucket_without_rules_has_no_rows() {
    let mut shard = Shard::with(&[COPY, HOOK]);
    shard.put("a");
    shard.drain(HOOK);
    shard.follow();
    assert_eq!(shard.rows(CHANGES), 1);
    let batch = shard.take(COPY);
    let outcomes = vec![("a".into(), Some("no".into()))];
    shard.pass(COPY, &batch, Receipt { outcomes, doubted: vec!["a".into()], ..Receipt::default() });
    shard.follow();
    assert_eq!([CHANGES, REFUSED, DOUBTED].map(|table| shard.rows(table)), [0, 1, 1]);
    shard.subscribe(&[]);
    shard.follow();
    shard.follow();
    shard.put("b");
    assert_eq!([CHANGES, HEADS, CONSUMERS, REFUSED, DOUBTED].map(|table| shard.rows(table)), [0; 5]);
}

#[test]
fn existing_objects_enter_the_log_a_batch_at_a_time_and_count_as_pending() {
    let mut shard = Shard::new();
    let names: Vec<String> = (0..3 * BATCH_MAX + 7).map(|n| format!("{n:04}")).collect();
    let objects: Vec<Object> = names.iter().map(|name| shard.put(name)).collect();
    shard.subscribe(&[COPY]);
    for _ in 0..4 {
        shard.take(COPY);
    }
    assert_eq!(shard.rows(CHANGES), 2 * BATCH_MAX, "the scan waits for the consumer");
    assert_eq!(shard.state(&names[0], &objects[0]), ReplicationState::Pending);
    assert_eq!(shard.drain(COPY), Vec::from_iter(names.iter().map(|name| (Compare, name.clone()))));
    assert_eq!(shard.state(&names[0], &objects[0]), ReplicationState::Completed);
    let new = shard.put("new");
    assert_eq!(shard.state("new", &new), ReplicationState::Pending);
    shard.drain(COPY);
    shard.wanted[0].digest = 1;
    assert!(shard.follow()[0].backlog.is_comparing, "other rules select other objects");
}

#[test]
fn a_batch_that_was_not_confirmed_comes_again_and_its_keys_are_compared_later() {
    let mut shard = Shard::with(&[COPY]);
    shard.put("a");
    let first = shard.take(COPY);
    let second = shard.take(COPY);
    assert_eq!((second.first, second.changes.len()), (first.first, 1));
    assert_eq!(shard.drain(COPY), changes(&[(Put, "a")]));
    shard.now_ms += DOUBT_MS - 1;
    assert!(!shard.follow()[0].is_due);
    shard.now_ms += 1;
    assert!(shard.follow()[0].is_due);
    assert_eq!(shard.drain(COPY), changes(&[(Compare, "a")]));
}

#[test]
fn a_refused_key_holds_up_no_other_and_is_tried_again() {
    let mut shard = Shard::with(&[COPY]);
    let object = shard.put("bad");
    let batch = shard.take(COPY);
    shard.pass(COPY, &batch, Receipt { outcomes: vec![("bad".into(), Some("no".into()))], ..Receipt::default() });
    shard.put("good");
    assert_eq!(shard.drain(COPY), changes(&[(Put, "good")]));
    assert_eq!(shard.state("bad", &object), ReplicationState::Failed);
    assert_eq!(shard.follow()[0].backlog.refusal.as_deref(), Some("bad: no"));
    shard.now_ms += RETRY_MS;
    assert_eq!(shard.drain(COPY), changes(&[(Compare, "bad")]));
    assert_eq!(shard.state("bad", &object), ReplicationState::Completed);
    assert_eq!(shard.follow()[0].backlog.refused, 0);
}

#[test]
fn a_webhook_that_is_too_far_behind_stops_the_changes_of_its_bucket_and_loses_none() {
    let mut shard = Shard { behind_max: 1, ..Shard::with(&[HOOK]) };
    let put_as = |kind| KeyRequest::PutAs { object: Box::default(), condition: Condition::default(), kind };
    for _ in 0..WEBHOOK_RATIO {
        assert!(!shard.follow()[0].backlog.is_overrun);
        shard.on_key("a", put_as(Copied)).unwrap();
    }
    assert!(shard.follow()[0].backlog.is_overrun);
    assert_eq!(shard.on_key("b", put_as(Posted)).err(), Some(Error::LogFull));
    assert_eq!(find(&shard.index, BUCKET, "b", Which::Latest), Ok(None));
    assert_eq!(shard.drain(HOOK), changes(&[(Copied, "a"); WEBHOOK_RATIO as usize]));
    shard.follow();
    shard.on_key("b", put_as(Posted)).unwrap();
    assert_eq!(shard.drain(HOOK), changes(&[(Posted, "b")]));
}

#[test]
fn the_mark_of_a_bucket_changes_whenever_it_loses_content() {
    let mut shard = Shard::new();
    let mut last = shard.index.removals.mark(BUCKET);
    let mut has_changed = |shard: &Shard| {
        let mark = shard.index.removals.mark(BUCKET);
        std::mem::replace(&mut last, mark) != mark
    };
    shard.put("a");
    assert!(!has_changed(&shard));
    shard.put("a");
    assert!(has_changed(&shard));
    shard.delete("a", Which::Latest);
    assert!(has_changed(&shard));
    assert!(has_changed(&Shard::new()), "the next owner of a shard knows nothing of the last");
}

#[test]
fn a_replication_that_is_too_far_behind_loses_entries_and_makes_up_for_them() {
    let mut shard = Shard { behind_max: 2, ..Shard::with(&[COPY, HOOK]) };
    for key in ["gone", "a", "b"] {
        shard.put(key);
    }
    shard.delete("gone", Which::Latest);
    assert_eq!(Vec::from_iter(shard.follow().iter().map(|standing| standing.backlog.is_overrun)), [true, false]);
    assert_eq!(shard.drain(HOOK), changes(&[(Put, "gone"), (Put, "a"), (Put, "b"), (Deleted, "gone")]));
    assert_eq!(shard.drain(COPY), changes(&[(Compare, "a"), (Compare, "b")]));
    let batch = shard.take(COPY);
    assert_eq!(batch.sweep.as_deref(), Some(""));
    let swept = Some(Swept { keys: vec!["a".into(), "gone".into()], is_truncated: false });
    shard.pass(COPY, &batch, Receipt { swept, ..Receipt::default() });
    assert_eq!(shard.drain(COPY), changes(&[(Compare, "gone")]));
    shard.drain(HOOK);
    assert!(shard.follow().iter().all(|standing| !standing.is_due && !standing.backlog.is_overrun));
}

#[test]
fn the_consumer_of_a_new_shard_starts_when_that_of_its_parent_has_passed_the_split() {
    let mut parent = Shard::with(&[HOOK]);
    let mut child = Shard { wanted: parent.wanted.clone(), ..Shard::new() };
    let kept = Share { modulus: 2, shard: 0 };
    let key = (0..).map(|n| format!("k{n}")).find(|key| !kept.has(BUCKET, key)).unwrap();
    parent.put(&key);
    inherit(&mut child.index, bequeath(&parent.index, 0).unwrap()).unwrap();
    parent.index.put(keys::SHARE.to_vec(), &kept);
    child.follow();
    child.put(&key);
    let Reply::Waits(0, number) = child.ask(HOOK, LogRequest::Take { is_released: false }) else { panic!() };
    assert!(matches!(child.ask(HOOK, LogRequest::HasPassed(number)), Reply::Waits(..)), "nor does a grandchild start");
    let older = parent.take(HOOK);
    assert_eq!(older.moved, [key]);
    assert!(matches!(parent.ask(HOOK, LogRequest::HasPassed(number)), Reply::Waits(..)));
    parent.pass(HOOK, &older, Receipt::default());
    assert!(matches!(parent.ask(HOOK, LogRequest::HasPassed(number)), Reply::Done));
    let Reply::Changes(newer) = child.ask(HOOK, LogRequest::Take { is_released: true }) else { panic!() };
    assert_eq!((newer.first, newer.changes.len()), (older.first + 1, 1));
}

#[test]
fn records_have_their_documented_bytes() {
    let change =
        Change { kind: Marker, key: "k".into(), time_ms: 1, sequence: 2, is_null: true, size: 3, etag: "e".into() };
    let stored = b"\x03\x01k\x01\x02\x01\x03\x01e";
    assert_eq!((encode(&change), decode(stored)), (stored.to_vec(), Ok(change)));
    let consumer = Consumer { id: 2, endpoint: "e".into(), cursor: 3, parent: Some((4, 5)), ..Consumer::default() };
    let log = Log { first: 1, consumers: vec![consumer], retired: vec![6] };
    assert_eq!(decode(b"\x01\x01\x02\x01e\0\0\x03\0\x01\x04\x05\0\0\0\0\0\0\0\x01\x06"), Ok(log));
}
