//! The index on a device that loses power.

use super::*;
use crate::lock;
use cairn_env::Buf;
use cairn_env::block::BlockReply;
use std::sync::Mutex;

type Pages = BTreeMap<u64, Vec<u8>>;

#[derive(Default)]
pub struct Memory {
    visible: Pages,
    durable: Pages,
    /// Operations until the power fails.
    pub remaining: Option<u64>,
}

impl Memory {
    pub fn lose_cache(&mut self) {
        self.visible.clone_from(&self.durable);
    }

    pub fn apply(&mut self, op: BlockOp) -> Result<BlockReply, BlockError> {
        const SIZE: u64 = PAGE as u64;
        if self.remaining == Some(0) {
            return Err(BlockError::Fenced);
        }
        self.remaining = self.remaining.map(|n| n - 1);
        match op {
            BlockOp::Read { offset, len } => {
                let pages = offset / SIZE..(offset + u64::from(len)).div_ceil(SIZE);
                let all: Vec<_> = pages.map(|n| self.visible.get(&n).cloned().unwrap_or(vec![0; PAGE])).collect();
                let data = Buf::copy_from(&all.concat()).slice((offset % SIZE) as usize, len as usize);
                return Ok(BlockReply::Data([data].into()));
            }
            BlockOp::Write { offset, data, fua } => {
                assert_eq!(offset % SIZE, 0);
                for (bytes, n) in data.chunks(PAGE).zip(offset / SIZE..) {
                    let page = self.visible.entry(n).or_insert_with(|| vec![0; PAGE]);
                    page[..bytes.len()].copy_from_slice(bytes);
                    // Some pages reach the disk early, and the last write is torn.
                    if (fua && self.remaining != Some(0)) || n % 3 == 0 {
                        self.durable.insert(n, page.clone());
                    }
                }
            }
            BlockOp::Discard { offset, len } => {
                self.visible.retain(|n, _| !(offset..offset + len).contains(&(n * SIZE)))
            }
            BlockOp::Flush => self.durable = self.visible.clone(),
            other => panic!("unexpected {other:?}"),
        }
        if self.remaining == Some(0) { Err(BlockError::Fenced) } else { Ok(BlockReply::Done) }
    }
}

impl Device for Mutex<Memory> {
    fn run(&self, ops: Vec<BlockOp>) -> Result<Vec<BlockReply>, BlockError> {
        ops.into_iter().map(|op| lock(self).apply(op)).collect()
    }
}

/// An empty index in memory.
pub fn in_memory() -> Index {
    Index::open(Arc::new(Mutex::new(Memory::default()))).unwrap()
}

type Model = BTreeMap<Vec<u8>, String>;

fn content(index: &Index) -> Model {
    index.first(b"k", usize::MAX).unwrap().into_iter().collect()
}

/// Commits changes until the device fails. `attempted` is ahead of `committed` during a commit.
fn work(device: Arc<dyn Device>, committed: &mut Model, attempted: &mut Model) -> Result<(), Error> {
    let mut index = Index::open(device)?;
    for round in 0..9_u8 {
        let new = vec![b'k', round % 5];
        let old = vec![b'k', (round + 3) % 5];
        let value = round.to_string().repeat(5000);
        index.put(new.clone(), &value);
        index.delete(old.clone());
        attempted.insert(new, value);
        attempted.remove(&old);
        index.commit()?;
        committed.clone_from(attempted);
        if round % 4 == 2 {
            index.checkpoint()?;
        }
    }
    assert_eq!(content(&index), *committed);
    Ok(())
}

#[test]
fn a_power_failure_at_any_operation_keeps_every_commit_and_no_half_of_one() {
    for operations in 1.. {
        let device = Arc::new(Mutex::new(Memory { remaining: Some(operations), ..Memory::default() }));
        let mut committed = Model::new();
        let mut attempted = Model::new();
        let outcome = work(device.clone(), &mut committed, &mut attempted);
        let Memory { durable, remaining, .. } = std::mem::take(&mut *lock(&device));
        let after = Memory { visible: durable.clone(), durable, remaining: None };
        let found = content(&Index::open(Arc::new(Mutex::new(after))).unwrap());
        assert!(found == committed || found == attempted, "after {operations} operations");
        if outcome.is_ok() && remaining != Some(0) {
            break;
        }
    }
}

#[test]
fn a_failed_transaction_changes_nothing() {
    let mut index = in_memory();
    index.put(b"k1".to_vec(), &"kept");
    let outcome = index.atomically(|index| {
        index.delete(b"k1".to_vec());
        index.put(b"k2".to_vec(), &"dropped");
        Err::<(), _>(Error::Conflict)
    });
    assert_eq!(outcome, Err(Error::Conflict));
    assert_eq!(content(&index), Model::from([(b"k1".to_vec(), "kept".to_owned())]));
}

/// Changes versions in an index whose sweeps take several checkpoints, until the device fails.
fn work_deferring(device: Arc<dyn Device>, committed: &mut Model, attempted: &mut Model) -> Result<(), Error> {
    let mut index = Index::open(device)?;
    let mut rng = cairn_stdx::Rng::new(1);
    index.deferred.bytes_max = 500;
    index.deferred.swept_max = 2;
    for round in 0..24 {
        if round == 2 {
            index.raise_format()?;
        }
        for _ in 0..if round % 8 == 2 { 12 } else { 2 } {
            let key = keys::entry(keys::VERSIONS, 1, &rng.below(24).to_string(), 1);
            if rng.chance(1, 4) {
                index.delete(key.clone());
                attempted.remove(&key);
            } else {
                index.put(key.clone(), &round.to_string());
                attempted.insert(key, round.to_string());
            }
        }
        index.commit()?;
        committed.clone_from(attempted);
        index.checkpoint()?;
        assert_eq!(versions(&index), *committed);
    }
    let batches = index.first::<()>(keys::DEFERRED, usize::MAX)?.len();
    assert!((1..16).contains(&batches), "{batches} batches");
    Ok(())
}

fn versions(index: &Index) -> Model {
    index.first(&[keys::VERSIONS], usize::MAX).unwrap().into_iter().collect()
}

/// The first operation at which a power failure loses something.
fn first_loss_of_deferred_changes() -> Option<u64> {
    // Later checkpoints repeat the steps of earlier ones, so the gate tries only some.
    for operations in (1..).step_by(cairn_testkit::size(3, 1) as usize) {
        let device = Arc::new(Mutex::new(Memory { remaining: Some(operations), ..Memory::default() }));
        let mut committed = Model::new();
        let mut attempted = Model::new();
        let outcome = work_deferring(device.clone(), &mut committed, &mut attempted);
        let Memory { durable, remaining, .. } = std::mem::take(&mut *lock(&device));
        let after = Memory { visible: durable.clone(), durable, remaining: None };
        let found = versions(&Index::open(Arc::new(Mutex::new(after))).unwrap());
        if found != committed && found != attempted {
            return Some(operations);
        }
        if outcome.is_ok() && remaining != Some(0) {
            break;
        }
    }
    None
}

#[test]
fn a_power_failure_during_a_sweep_keeps_every_deferred_change() {
    assert_eq!(first_loss_of_deferred_changes(), None);
    cairn_stdx::planted::activate(Some("s3_batches_go_before_their_sweep"));
    assert!(first_loss_of_deferred_changes().is_some());
}

#[test]
fn a_raised_index_has_its_documented_bytes() {
    let device = Arc::new(Mutex::new(Memory::default()));
    let mut index = Index::open(device.clone()).unwrap();
    assert_eq!(device.read(0, 12).unwrap(), b"CairnS3I\x01\0\0\0");
    index.raise_format().unwrap();
    index.put(b"ok".to_vec(), &7_u8);
    index.put(keys::SHARE.to_vec(), &crate::shard_map::Share { modulus: 16, shard: 9 });
    index.commit().and_then(|()| index.checkpoint()).unwrap();
    let stored = |key: &[u8]| index.table().unwrap().get(key).unwrap().map(|value| value.value().to_vec());
    assert_eq!(device.read(0, 12).unwrap(), b"CairnS3I\x02\0\0\0");
    assert_eq!(stored(b"#deferred\0\0\0\0\0\0\0\0").unwrap(), b"\x01\x02ok\x01\x01\x07");
    assert_eq!((stored(b"#share"), stored(b"ok")), (Some(vec![16, 9]), None));
}

#[test]
fn the_filter_never_hides_a_key_and_learns_the_stored_ones() {
    let device = Arc::new(Mutex::new(Memory::default()));
    let name = |n: u64| keys::name(keys::VERSIONS, 1, &n.to_string());
    let put = |index: &mut Index, n: u64| index.put(keys::entry(keys::VERSIONS, 1, &(n % 1000).to_string(), n), &n);
    let mut index = Index::open(device.clone()).unwrap();
    // One key has more versions than are learned at a time.
    (0..300).chain((1..100).map(|n| n * 1000 + 150)).for_each(|n| put(&mut index, n));
    index.commit().unwrap();
    drop(index);
    let mut index = Index::open(device).unwrap();
    for new in 300..310 {
        put(&mut index, new);
        index.commit().and_then(|()| index.keep_up()).unwrap();
        assert!((0..=new).all(|n| index.may_have(&name(n))));
    }
    assert!((310..1000).all(|n| !index.may_have(&name(n))));
}
