//! An owner that crashes at each operation of its volumes in turn, and the owners that follow it.
//!
//! One client changes keys, and space is returned after each change. So the history is linearizable if the keys are as
//! the last answer left them, or as the interrupted change would, and stay so.

mod split;

use super::contents::Contents;
use super::segments::Volumes;
use crate::index::tests::Memory;
use crate::index::{Device, Worker};
use crate::model::{Condition, Grantee, Object, Part, Usage, Versioning, Which};
use crate::protocol::{BLOCK_SIZE, Blob, Call, KeyRequest, PIECE_SIZE, Piece, Reply, Request, Target, block_sums};
use crate::{Error, keys, lock};
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_stdx::Rng;
use futures::executor::block_on;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

const INDEX: u64 = 0;
/// The key of a bucket with versioning. Other keys are in one without.
const VERSIONED: &str = "v";

/// The volumes of a shard, which fail together.
struct Disks {
    volumes: BTreeMap<u64, Memory>,
    /// Operations until the crash.
    remaining: Option<u64>,
    /// A planted fault: this volume, or with `u64::MAX` each segment, acknowledges writes that are not durable.
    ignores_fua: Option<u64>,
    /// Operations until the crash of a process that has the volumes of another shard too.
    clock: Option<Arc<Mutex<Option<u64>>>>,
}

impl Disks {
    fn new(ignores_fua: Option<u64>, clock: Option<Arc<Mutex<Option<u64>>>>) -> Arc<Mutex<Self>> {
        let volumes = BTreeMap::from([(INDEX, Memory::default())]);
        Arc::new(Mutex::new(Self { volumes, remaining: None, ignores_fua, clock }))
    }

    /// Counts the operations of `work` on the shared clock, if there is one.
    fn timed<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let Some(clock) = self.clock.clone().filter(|_| self.remaining != Some(0)) else { return work(self) };
        let mut clock = lock(&clock);
        self.remaining = *clock;
        let outcome = work(self);
        *clock = self.remaining;
        outcome
    }

    fn apply(&mut self, volume: u64, mut op: BlockOp) -> Result<BlockReply, BlockError> {
        if let BlockOp::Write { fua, .. } = &mut op {
            *fua &= self.ignores_fua.is_none_or(|it| (it == INDEX) != (volume == INDEX));
        }
        let memory = self.volumes.get_mut(&volume).ok_or_else(|| BlockError::Other("it was deleted".into()))?;
        if matches!(op, BlockOp::Read { .. }) && self.remaining != Some(0) {
            return memory.apply(op);
        }
        memory.remaining = self.remaining;
        let outcome = memory.apply(op);
        self.remaining = memory.remaining.take();
        outcome
    }

    /// Creates or deletes a volume. The answer to the last operation is lost.
    fn change(&mut self, change: impl FnOnce(&mut BTreeMap<u64, Memory>)) -> Result<(), Error> {
        if self.remaining != Some(0) {
            change(&mut self.volumes);
            self.remaining = self.remaining.map(|it| it - 1);
        }
        if self.remaining == Some(0) { Err(BlockError::Fenced.into()) } else { Ok(()) }
    }
}

impl Device for Mutex<Disks> {
    fn run(&self, ops: Vec<BlockOp>) -> Result<Vec<BlockReply>, BlockError> {
        ops.into_iter().map(|op| lock(self).timed(|it| it.apply(INDEX, op))).collect()
    }
}

impl Volumes for Arc<Mutex<Disks>> {
    async fn create(&self, segment: u64) -> Result<(cairn_types::VolumeId, u64), Error> {
        lock(self).timed(|it| it.change(|all| assert!(all.insert(segment, Memory::default()).is_none())))?;
        Ok((cairn_types::VolumeId(segment), 0))
    }

    async fn run(&self, segment: u64, op: BlockOp) -> Result<BlockReply, Error> {
        Ok(lock(self).timed(|it| it.apply(segment, op))?)
    }

    async fn delete(&self, segment: u64) -> Result<(), Error> {
        lock(self).timed(|it| it.change(|all| drop(all.remove(&segment))))
    }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Holds the key and the object's size.
    Put(&'static str, usize),
    /// Two parts of this size. The first is sent twice, and a third is left out.
    Upload(&'static str, usize),
    Delete(&'static str),
    /// Deletes the latest version of [`VERSIONED`].
    Undo,
    /// Leaves the current segment to compaction.
    Seal,
}

/// No segment is compacted with more than one live piece, so the order of the operations is always the same.
const STEPS: [Step; 14] = {
    use Step::*;
    [
        Put("a", 100),
        Put("b", 9000),
        Put("a", PIECE_SIZE + 5000),
        Seal,
        Put("a", 20_000),
        Put(VERSIONED, 13_000),
        Put(VERSIONED, 50),
        Delete(VERSIONED),
        Undo,
        Undo,
        Upload("b", 9000),
        Delete("a"),
        Put("b", 0),
        Undo,
    ]
};

/// The bodies of each key's versions, oldest first; none for a delete marker.
type Model = BTreeMap<&'static str, Vec<Option<Arc<Vec<u8>>>>>;

/// The model before each step and after the last.
fn models() -> Vec<Model> {
    let mut all = vec![Model::from(["a", "b", VERSIONED].map(|key| (key, Vec::new())))];
    for (step, seed) in STEPS.into_iter().zip(1..) {
        let mut model = all.last().unwrap().clone();
        let mut set = |key, size: Option<usize>| {
            let versions = model.get_mut(key).unwrap();
            versions.retain(|_| key == VERSIONED);
            let mut body = vec![0; size.unwrap_or(0)];
            Rng::new(seed).fill(&mut body);
            versions.extend(Some(size.map(|_| Arc::new(body))).filter(|it| it.is_some() || key == VERSIONED));
        };
        match step {
            Step::Put(key, size) => set(key, Some(size)),
            Step::Upload(key, size) => set(key, Some(2 * size)),
            Step::Delete(key) => set(key, None),
            Step::Undo => drop(model.get_mut(VERSIONED).unwrap().pop()),
            Step::Seal => {}
        }
        all.push(model);
    }
    all
}

fn target(key: &str) -> Target {
    let (bucket, versioning) = if key == VERSIONED { (2, Versioning::Enabled) } else { (1, Versioning::Off) };
    Target { bucket, epoch: 1, versioning, key: key.into() }
}

/// With the address under which it is called.
struct Owner(Contents<Arc<Mutex<Disks>>>, u16);

/// It ends as in a crash: nothing more is written.
impl Drop for Owner {
    fn drop(&mut self) {
        lock(&self.0.segments.volumes).remaining = Some(0);
        block_on(self.0.index.stop());
    }
}

impl Owner {
    fn open(disks: &Arc<Mutex<Disks>>, operations: Option<u64>) -> Result<Self, Error> {
        lock(disks).remaining = operations;
        Ok(Self(Contents::new(block_on(Worker::start(Arc::clone(disks) as _))?, Arc::clone(disks)), 0))
    }

    /// Sends a request with the last piece of `data`, as a gateway does.
    fn send(&self, key: &str, request: KeyRequest, blob: Blob, data: &[u8]) -> Result<Reply, Error> {
        let call = |request, piece: Option<(&[u8], u32)>| {
            let data = piece.map(|it| Buf::copy_from(it.0)).unwrap_or_default();
            let piece = piece.map(|(data, number)| Piece { blob, number, sums: block_sums(data) });
            block_on(self.0.execute(Call { shard: self.1, request, piece }, data)).map(|it| it.0)
        };
        let mut pieces: Vec<_> = data.chunks(PIECE_SIZE).zip(0..).collect();
        let last = pieces.pop();
        pieces.into_iter().try_for_each(|piece| call(Request::Append, Some(piece)).map(drop))?;
        call(Request::Key(target(key), request), last)
    }

    fn ask(&self, key: &str, request: KeyRequest) -> Result<Reply, Error> {
        self.send(key, request, Blob { body: 0, nonce: 0 }, &[])
    }

    fn delete(&self, key: &str, which: Which) -> Result<Reply, Error> {
        let caller = Grantee::BucketOwner;
        let condition = Condition::default();
        self.ask(key, KeyRequest::Delete { which, caller, condition, bypass_governance: false })
    }

    fn upload(&self, key: &str, body: u128, first: &[u8], second: &[u8]) -> Result<Reply, Error> {
        let object = Box::new(Object { body, ..Object::default() });
        let Reply::Object(created, ..) = self.ask(key, KeyRequest::CreateUpload { object })? else { panic!() };
        let upload = created.sequence;
        for ((number, data), nonce) in [(1, second), (1, first), (2, second), (3, first)].into_iter().zip(1..) {
            let part = Part { number, nonce, size: data.len() as u64, ..Part::default() };
            self.send(key, KeyRequest::PutPart { upload, part }, Blob { body, nonce }, data)?;
            self.return_space()?;
        }
        let parts = vec![(1, 2), (2, 3)];
        let etag = String::new();
        let condition = Condition::default();
        self.ask(key, KeyRequest::Complete { upload, parts, etag, checksum: None, default_retention: None, condition })
    }

    /// Carries out the step that leads to `next`.
    fn take(&self, step: Step, body: u128, next: &Model) -> Result<(), Error> {
        let data = |key: &str| next[key].last().cloned().flatten().unwrap();
        match step {
            Step::Put(key, size) => {
                let object = Box::new(Object { body, size: size as u64, ..Object::default() });
                let put = KeyRequest::Put { object, condition: Condition::default() };
                self.send(key, put, Blob { body, nonce: 0 }, &data(key))?
            }
            Step::Upload(key, size) => {
                let content = data(key);
                let (first, second) = content.split_at(size);
                self.upload(key, body, first, second)?
            }
            Step::Delete(key) => self.delete(key, Which::Latest)?,
            Step::Undo => self.delete(VERSIONED, Which::Id(self.list(keys::VERSIONS, VERSIONED)?[0].sequence))?,
            Step::Seal => {
                self.0.segments.current().inspect(|segment| self.0.segments.seal(*segment));
                Reply::Done
            }
        };
        Ok(())
    }

    /// As if the grace period of all garbage had passed.
    fn return_space(&self) -> Result<(), Error> {
        block_on(self.0.collect(u64::MAX))?;
        block_on(self.0.compact()).map(drop)
    }

    /// The versions or uploads of a key, newest first.
    fn list(&self, table: u8, key: &str) -> Result<Vec<Object>, Error> {
        let name = keys::name(table, target(key).bucket, key);
        let entries = block_on(self.0.index.run(move |index| index.first::<Object>(&name, usize::MAX)))?;
        Ok(entries.into_iter().map(|(_, object)| object).collect())
    }

    fn read(&self, key: &str, version: &Object) -> Result<Arc<Vec<u8>>, Error> {
        let which = if version.is_null { Which::Null } else { Which::Id(version.sequence) };
        let Reply::Object(_, parts, _) = self.ask(key, KeyRequest::Get { which, with_body: true })? else { panic!() };
        let mut body = Vec::new();
        let whole = parts.is_empty().then_some((0, version.size));
        for (nonce, size) in parts.iter().map(|part| (part.nonce, part.size)).chain(whole) {
            for (start, number) in (0..size as usize).step_by(PIECE_SIZE).zip(0..) {
                let count = (size as usize - start).min(PIECE_SIZE).div_ceil(BLOCK_SIZE) as u32;
                let request = Request::Read { blob: Blob { body: version.body, nonce }, number, first: 0, count };
                let (_, data) = block_on(self.0.execute(Call { shard: 0, request, piece: None }, Buf::default()))?;
                body.extend_from_slice(&data);
            }
        }
        Ok(Arc::new(body))
    }

    fn has(&self, model: &Model) -> Result<bool, Error> {
        let mut found = Model::new();
        for key in model.keys() {
            let read = |it: &Object| (!it.is_delete_marker).then(|| self.read(key, it)).transpose();
            found.insert(*key, self.list(keys::VERSIONS, key)?.iter().rev().map(read).collect::<Result<_, _>>()?);
        }
        Ok(found == *model)
    }
}

fn require(holds: bool, what: &str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::Damaged(what.into())) }
}

/// Returns whether the first owner has crashed before its end.
fn crash(models: &[Model], operations: u64, loses_cache: bool, ignores_fua: Option<u64>) -> Result<bool, Error> {
    let disks = Disks::new(ignores_fua, None);
    let cut_power = || lock(&disks).volumes.values_mut().for_each(Memory::lose_cache);
    let mut answered = 0;
    let mut begun = 0;
    let outcome = Owner::open(&disks, Some(operations)).and_then(|owner| {
        STEPS.into_iter().try_for_each(|step| {
            begun += 1;
            owner.take(step, begun as u128, &models[begun])?;
            answered = begun;
            owner.return_space()
        })
    });
    loses_cache.then(cut_power);

    let second = Owner::open(&disks, None)?;
    let seen = if second.has(&models[begun])? { begun } else { answered };
    require(second.has(&models[seen])?, "the keys are in no state that the history allows")?;
    drop(second);
    cut_power();

    let third = Owner::open(&disks, None)?;
    for upload in third.list(keys::UPLOADS, "b")? {
        third.ask("b", KeyRequest::Abort { upload: upload.sequence })?;
    }
    for at in seen..models.len() {
        third.return_space()?;
        require(third.has(&models[at])?, "a key has changed by itself")?;
        STEPS.get(at).map_or(Ok(()), |step| third.take(*step, 100 + at as u128, &models[at + 1]))?;
    }
    let usage = block_on(third.0.index.run(|index| index.first::<Usage>(&[keys::USAGE], usize::MAX)))?;
    require(usage.into_iter().map(|it| it.1).sum::<Usage>() == Usage { objects: 1, bytes: 0 }, "the usage is wrong")?;
    require(lock(&disks).volumes.len() == 1, "a segment is left without an object")?;
    Ok(outcome.is_err())
}

/// The number of operations at which an owner was crashed, or the first at which something was lost.
fn crash_everywhere(loses_cache: bool, ignores_fua: Option<u64>) -> Result<u64, (u64, Error)> {
    let models = models();
    for operations in 1..1000 {
        if !crash(&models, operations, loses_cache, ignores_fua).map_err(|error| (operations, error))? {
            return Ok(operations);
        }
    }
    panic!("the owner fails without a crash");
}

#[test]
fn a_crash_at_any_write_keeps_keys_linearizable_and_collects_exactly_the_dead_bodies() {
    for loses_cache in [false, true] {
        let operations = crash_everywhere(loses_cache, None).unwrap();
        assert!(operations > 3 * STEPS.len() as u64, "only {operations} writes");
    }
}

#[test]
fn the_crashes_find_a_piece_or_a_commit_that_was_not_durable() {
    for volume in [INDEX, u64::MAX] {
        let found = crash_everywhere(true, Some(volume));
        assert!(matches!(found, Err((_, Error::Damaged(_)))), "{found:?}");
    }
}

#[test]
fn an_idle_shard_does_not_read_its_segment_records() {
    let owner = Owner::open(&Disks::new(None, None), None).unwrap();
    let models = models();
    let looks =
        || [(); 4].map(|()| block_on(owner.0.collect(u64::MAX)).and_then(|()| block_on(owner.0.compact())).unwrap());
    owner.take(STEPS[1], 1, &models[2]).unwrap();
    assert_eq!(looks(), [true, false, false, false]);
    owner.delete("b", Which::Latest).unwrap();
    assert_eq!(looks(), [true, true, false, false]);
    assert_eq!(lock(&owner.0.segments.volumes).volumes.len(), 1, "the segment is freed");
}
