//! An owner that crashes at each write of a split, while a client changes keys of both halves.

use super::*;
use crate::listing::Kind;
use crate::objects::new_body;
use crate::protocol::Scan;
use crate::shard::split::{self, Split};
use crate::shard_map::ShardMap;

const BEFORE: ShardMap = ShardMap { first: 1, count: 1 };
const AFTER: ShardMap = ShardMap { first: 1, count: 2 };
const CLOSED_BUCKET: u64 = 9;

/// The sizes of the bodies by key. A body is made of the low byte of its size.
type Sizes = BTreeMap<String, usize>;

/// The `n`th key of bucket 1 that a split leaves in this shard.
fn key(shard: u16, n: usize) -> String {
    (0..).map(|it| format!("k{it}")).filter(|key| AFTER.shard_of(1, key) == shard).nth(n).unwrap()
}

fn body(size: usize) -> Vec<u8> {
    vec![size as u8; size]
}

impl Owner {
    /// Writes or deletes a key. `sizes` follows once that is answered.
    fn change(&self, sizes: &mut Sizes, key: &str, size: Option<usize>) -> Result<(), Error> {
        let Some(size) = size else { return self.delete(key, Which::Latest).map(|_| _ = sizes.remove(key)) };
        let object = Box::new(Object { body: new_body(), size: size as u64, ..Object::default() });
        let blob = Blob { body: object.body, nonce: 0 };
        self.send(key, KeyRequest::Put { object, condition: Condition::default() }, blob, &body(size))?;
        sizes.insert(key.to_owned(), size);
        Ok(())
    }

    fn call(&self, request: Request) -> Result<Reply, Error> {
        block_on(self.0.execute(Call { shard: self.1, request, piece: None }, Buf::default())).map(|it| it.0)
    }

    /// What a listing shows. Every body is read.
    fn listed(&self) -> Result<Sizes, Error> {
        let (prefix, delimiter) = Default::default();
        let scan = Scan { bucket: 1, kind: Kind::Latest, prefix, delimiter, from: Vec::new(), limit: 100 };
        let Reply::Entries(entries, None) = self.call(Request::Scan(scan))? else { panic!() };
        let mut sizes = Sizes::new();
        for (_, entry) in entries {
            let object = entry.object.unwrap();
            require(*self.read(&entry.key, &object)? == body(object.size as usize), "a body is wrong")?;
            sizes.insert(entry.key, object.size as usize);
        }
        Ok(sizes)
    }

    fn usage(&self) -> Result<Usage, Error> {
        Ok(block_on(self.0.index.run(|index| index.get(&keys::numbered(keys::USAGE, 1))))?.unwrap_or_default())
    }

    fn prune(&self) -> Result<(), Error> {
        while !block_on(self.0.index.run(split::prune))? {}
        Ok(())
    }
}

/// Fills a shard, and returns the id of an upload that is left with one part of 5,000 bytes.
fn fill(owner: &Owner, sizes: &mut Sizes) -> Result<u64, Error> {
    for (shard, n, size) in [(0, 0, 9000), (0, 1, 10), (1, 0, PIECE_SIZE + 7), (1, 1, 100), (1, 2, 0), (1, 3, 8000)] {
        owner.change(sizes, &key(shard, n), Some(size))?;
    }
    let content = body(9000);
    let (first, second) = content.split_at(8900);
    owner.upload(&key(1, 4), new_body(), first, second)?;
    sizes.insert(key(1, 4), 9000);
    owner.call(Request::Close { bucket: CLOSED_BUCKET, epoch: 1 })?;
    let object = Box::new(Object { body: new_body(), ..Object::default() });
    let Reply::Object(upload, ..) = owner.ask(&key(1, 5), KeyRequest::CreateUpload { object })? else { panic!() };
    let part = Part { number: 1, nonce: 1, size: 5000, ..Part::default() };
    let request = KeyRequest::PutPart { upload: upload.sequence, part };
    owner.send(&key(1, 5), request, Blob { body: upload.body, nonce: 1 }, &body(5000))?;
    Ok(upload.sequence)
}

/// Returns whether the first owner has crashed before its end.
fn crash(operations: u64, loses_cache: bool) -> Result<bool, Error> {
    let clock = Arc::new(Mutex::new(None));
    let share = BEFORE.next();
    let disks = [(); 2].map(|()| Disks::new(None, Some(Arc::clone(&clock))));
    let cut_power = || disks.iter().for_each(|it| lock(it).volumes.values_mut().for_each(Memory::lose_cache));
    let mut sizes = Sizes::new();
    let parent = Owner::open(&disks[0], None)?;
    let upload = fill(&parent, &mut sizes)?;
    let mut attempted = sizes.clone();
    *lock(&clock) = Some(operations);
    let outcome = Owner::open(&disks[1], None).and_then(|child| {
        let split = Split::new(&parent.0, &child.0, share);
        block_on(split.copy_all())?;
        for (shard, n, size) in [(1, 1, Some(7000)), (1, 3, None), (1, 6, Some(20)), (0, 1, None)] {
            attempted.extend(size.map(|size| (key(shard, n), size)));
            attempted.retain(|other, _| size.is_some() || *other != key(shard, n));
            parent.change(&mut sizes, &key(shard, n), size)?;
        }
        block_on(split.switch())?;
        parent.prune()
    });
    drop(parent);
    loses_cache.then(cut_power);
    *lock(&clock) = None;

    let mut parent = Owner::open(&disks[0], None)?;
    let mut child = Owner::open(&disks[1], None)?;
    if !block_on(split::is_switched(&parent.0.index, share))? {
        let found = parent.listed()?;
        require(found == sizes || found == attempted, "the keys are in no state that the history allows")?;
        sizes = found;
        // The child may have it, and no walk of the parent finds it.
        parent.change(&mut sizes, &key(1, 2), None)?;
        block_on(Split::new(&parent.0, &child.0, share).run())?;
    }
    require(parent.listed() == Err(Error::Split), "a caller with the old map is served")?;
    drop((parent, child));
    cut_power();

    parent = Owner::open(&disks[0], None)?;
    child = Owner::open(&disks[1], None)?;
    parent.1 = AFTER.address(0);
    child.1 = AFTER.address(1);
    let parts = vec![(1, 1)];
    let etag = String::new();
    let condition = Condition::default();
    let complete = KeyRequest::Complete { upload, parts, etag, checksum: None, default_retention: None, condition };
    child.ask(&key(1, 5), complete)?;
    sizes.insert(key(1, 5), 5000);
    let closed = block_on(child.0.index.run(|index| index.get::<u64>(&keys::closed(CLOSED_BUCKET))))?;
    require(closed == Some(1), "a closed bucket is open in the child")?;
    for (shard, owner) in [(0, &parent), (1, &child)] {
        check_half(owner, sizes.clone().into_iter().filter(|(key, _)| AFTER.shard_of(1, key) == shard).collect())?;
    }
    Ok(outcome.is_err())
}

/// A shard has exactly these keys, before and after it is pruned, and nothing is left when they are deleted.
fn check_half(owner: &Owner, mut sizes: Sizes) -> Result<(), Error> {
    let usage = Usage { objects: sizes.len() as u64, bytes: sizes.values().sum::<usize>() as u64 };
    require(owner.listed()? == sizes && owner.usage()? == usage, "a half has other keys than its own")?;
    owner.prune()?;
    owner.return_space()?;
    require(owner.listed()? == sizes && owner.usage()? == usage, "pruning has changed a half")?;
    sizes.clone().keys().try_for_each(|key| owner.change(&mut sizes, key, None))?;
    owner.return_space()?;
    let left = block_on(owner.0.index.run(|index| index.first::<()>(&[], usize::MAX)))?;
    require(left.iter().all(|(key, ())| b"#bc".contains(&key[0])), "a record is left without an object")?;
    require(lock(&owner.0.segments.volumes).volumes.len() == 1, "a segment is left without an object")
}

fn crash_everywhere(loses_cache: bool, step: usize) -> Result<u64, (u64, Error)> {
    for operations in (1..1000).step_by(step) {
        if !crash(operations, loses_cache).map_err(|error| (operations, error))? {
            return Ok(operations);
        }
    }
    panic!("the owner fails without a crash");
}

#[test]
fn a_crash_at_any_write_of_a_split_leaves_each_key_in_exactly_one_shard() {
    for loses_cache in [false, true] {
        let operations = crash_everywhere(loses_cache, 1).unwrap();
        assert!(operations > 30, "only {operations} writes");
    }
}

#[test]
fn the_crashes_find_a_split_that_misses_a_change_or_trusts_an_old_copy() {
    for bug in ["s3_split_misses_changes", "s3_split_trusts_old_copy"] {
        cairn_stdx::planted::activate(Some(bug));
        let found = crash_everywhere(true, 5);
        assert!(matches!(found, Err((_, Error::Damaged(_)))), "{bug}: {found:?}");
    }
}

#[test]
fn an_owner_that_was_fenced_leaves_the_child_alone() {
    let disks = [(); 2].map(|()| Disks::new(None, None));
    let [parent, child] = [0, 1].map(|n| Owner::open(&disks[n], None).unwrap());
    child.change(&mut Sizes::new(), &key(1, 0), Some(5)).unwrap();
    lock(&disks[0]).remaining = Some(0);
    assert!(block_on(Split::new(&parent.0, &child.0, BEFORE.next()).run()).is_err());
    assert_eq!(child.listed(), Ok(Sizes::from([(key(1, 0), 5)])));
}

#[test]
fn a_bucket_is_empty_although_moved_keys_are_not_pruned_yet() {
    let [mut parent, child] = [(); 2].map(|()| Owner::open(&Disks::new(None, None), None).unwrap());
    parent.change(&mut Sizes::new(), &key(1, 0), Some(5)).unwrap();
    block_on(Split::new(&parent.0, &child.0, BEFORE.next()).run()).unwrap();
    parent.1 = AFTER.address(0);
    assert!(parent.call(Request::Close { bucket: 1, epoch: 1 }).is_ok());
}
