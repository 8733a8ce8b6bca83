//! Splits a shard while it is in use. It knows no lease. Design: `docs/design/s3.md`.
//!
//! The parent serves all its keys until one commit of its index gives half of them to the child. Before that commit the
//! child is only a copy: nobody reads it, and after a crash it is compared with the parent again. After it, the child
//! is never touched from here.

use super::blobs::StoredPiece;
use super::contents::Contents;
use super::entries::{self, Name};
use super::log;
use super::segments::Volumes;
use super::versions::{account, next_sequence};
use crate::index::{Index, Worker};
use crate::model::Usage;
use crate::protocol::{BLOCK_SIZE, Blob, Call, PIECE_SIZE, Piece, Reply, Request};
use crate::shard_map::Share;
use crate::{Error, keys};
use cairn_env::Buf;
use cairn_stdx::planted;
use futures::{StreamExt, TryStreamExt};
use std::cell::Cell;
use std::collections::BTreeSet;

/// Keys that are copied at a time. They share their commits.
const COPIED_MAX: usize = 16;
/// Changed keys at which requests wait while those with small bodies are copied.
const BEHIND_MAX: usize = 4096;
/// Rounds of catching up before requests are held up for the last one, and the changed keys that need no further round.
const ROUNDS_MAX: usize = 4;
const FEW: usize = 64;
/// Pieces that are copied while requests wait. If that is not enough, they go on, and twice as many are allowed.
const HELD_PIECES: u64 = 64;

/// The keys of a child that have changed in its parent since they were copied.
#[derive(Default)]
pub struct Watch {
    child: Option<Share>,
    changed: BTreeSet<Name>,
}

impl Watch {
    pub fn note(&mut self, bucket: u64, key: &str) {
        if self.child.is_some_and(|child| child.has(bucket, key)) {
            self.changed.insert((bucket, key.to_owned()));
        }
    }
}

/// True once the parent has given its keys to this child.
pub async fn is_switched(parent: &Worker, child: Share) -> Result<bool, Error> {
    parent.run(move |index| Ok(index.get::<Share>(keys::SHARE)?.is_some_and(|it| it.modulus >= child.modulus))).await
}

pub struct Split<'a, V> {
    parent: &'a Contents<V>,
    child: &'a Contents<V>,
    share: Share,
    /// Pieces that may still be copied.
    budget: Cell<u64>,
}

impl<'a, V: Volumes> Split<'a, V> {
    /// A split into a `child` that is open already, and is to have `share`.
    pub fn new(parent: &'a Contents<V>, child: &'a Contents<V>, share: Share) -> Self {
        Self { parent, child, share, budget: Cell::new(u64::MAX) }
    }

    pub async fn run(&self) -> Result<(), Error> {
        let outcome = async {
            self.copy_all().await?;
            self.switch().await
        };
        let outcome = outcome.await;
        let unwatch = self.parent.index.run(|index| Ok(std::mem::take(&mut index.watch)));
        outcome.and(unwatch.await.map(drop))
    }

    /// Makes the child equal to its half of the parent, but for what changes meanwhile.
    pub(super) async fn copy_all(&self) -> Result<(), Error> {
        let share = self.share;
        // This commit fails if the parent has another owner, who may have finished the split before the child was
        // opened here. A later owner must take the child's lease first, which fences what follows.
        let begin = self.parent.index.run(move |index| {
            index.watch = Watch { child: Some(share), changed: BTreeSet::new() };
            assert!(index.get::<Share>(keys::SHARE)?.is_none_or(|it| it.modulus * 2 == share.modulus));
            index.raise_format().and_then(|()| next_sequence(index))
        });
        begin.await?;
        let begin = self.child.index.run(move |index| {
            index.put(keys::SHARE.to_vec(), &share);
            index.raise_format()
        });
        begin.await?;
        // The child may have keys from an earlier attempt that were deleted since.
        for side in [self.child, self.parent].into_iter().skip(planted!("s3_split_trusts_old_copy").into()) {
            let mut next = Some(Vec::new());
            while let Some(from) = next {
                let names: Vec<Name>;
                (names, next) = side.index.run(move |index| entries::walk(index, &from)).await?;
                self.copy(names.into_iter().filter(|(bucket, key)| share.has(*bucket, key))).await?;
                let is_behind = self.parent.index.run(|index| Ok(index.watch.changed.len() > BEHIND_MAX)).await?;
                if is_behind {
                    let _held = self.parent.gate.write().await;
                    self.budget.set(HELD_PIECES);
                    self.catch_up().await?;
                    self.budget.set(u64::MAX);
                }
                self.catch_up().await?;
            }
        }
        Ok(())
    }

    /// Copies the keys that have changed, and returns their number.
    async fn catch_up(&self) -> Result<usize, Error> {
        let changed = self.parent.index.run(|index| Ok(std::mem::take(&mut index.watch.changed))).await?;
        let count = changed.len();
        self.copy(changed.into_iter().skip(planted!("s3_split_misses_changes").into())).await.map(|()| count)
    }

    async fn copy(&self, names: impl Iterator<Item = Name>) -> Result<(), Error> {
        futures::stream::iter(names).map(|name| self.copy_key(name)).buffered(COPIED_MAX).try_collect().await
    }

    async fn copy_key(&self, name: Name) -> Result<(), Error> {
        let wanted = name.clone();
        let found = self.parent.index.run(move |index| entries::read(index, &wanted)).await?;
        for (blob, size) in found.iter().flat_map(entries::Entry::blobs) {
            if !self.copy_blob(&name, blob, size).await? {
                let again = self.parent.index.run(move |index| Ok(index.watch.changed.insert(name)));
                return again.await.map(drop);
            }
        }
        self.child.index.run(move |index| entries::replace(index, &name, found)).await
    }

    /// Copies the pieces that the child lacks. Returns false if the key needs another turn.
    async fn copy_blob(&self, name: &Name, blob: Blob, size: u64) -> Result<bool, Error> {
        let missing = self.child.index.run(move |index| {
            let mut missing = Vec::new();
            for number in 0..size.div_ceil(PIECE_SIZE as u64) as u32 {
                missing.extend(index.get::<StoredPiece>(&keys::piece(blob, number))?.is_none().then_some(number));
            }
            Ok(missing)
        });
        for number in missing.await? {
            let Some(left) = self.budget.get().checked_sub(1) else { return Ok(false) };
            self.budget.set(left);
            let len = (size - u64::from(number) * PIECE_SIZE as u64).min(PIECE_SIZE as u64);
            let request = Request::Read { blob, number, first: 0, count: len.div_ceil(BLOCK_SIZE as u64) as u32 };
            let (sums, data) = match self.parent.execute(Call { shard: 0, request, piece: None }, Buf::default()).await
            {
                Ok((Reply::Data(sums), data)) => (sums, data),
                Ok(_) => return Err(Error::unexpected_reply()),
                Err(Error::BodyExpired) => return self.check_deleted(name.clone(), blob).await.map(|()| false),
                Err(error) => return Err(error),
            };
            let piece = Some(Piece { blob, number, sums });
            self.child.execute(Call { shard: 0, request: Request::Append, piece }, data).await?;
        }
        Ok(true)
    }

    /// A blob lacks a piece. That is right only if it was deleted and collected meanwhile.
    async fn check_deleted(&self, name: Name, blob: Blob) -> Result<(), Error> {
        let check = self.parent.index.run(move |index| {
            if entries::read(index, &name)?.iter().flat_map(entries::Entry::blobs).any(|it| it.0 == blob) {
                Err(Error::Damaged(format!("a piece of `{}` is missing; delete that object", name.1)))
            } else {
                Ok(())
            }
        });
        check.await
    }

    /// Copies the last changes while requests wait, and gives the child its keys.
    pub(super) async fn switch(&self) -> Result<(), Error> {
        let mut allowed = HELD_PIECES;
        let _held = loop {
            self.budget.set(u64::MAX);
            for _ in 0..ROUNDS_MAX {
                if self.catch_up().await? <= FEW {
                    break;
                }
            }
            let held = self.parent.gate.write().await;
            self.budget.set(allowed);
            self.catch_up().await?;
            if self.parent.index.run(|index| Ok(index.watch.changed.is_empty())).await? {
                break held;
            }
            allowed = allowed.saturating_mul(2);
        };
        let read = |index: &mut Index| Ok((next_sequence(index)?, index.first::<u64>(&[keys::CLOSED], usize::MAX)?));
        let (sequence, closed) = self.parent.index.run(read).await?;
        let kept = self.share.other_half();
        let logs = self.parent.index.run(move |index| log::bequeath(index, kept.shard)).await?;
        let fill = move |index: &mut Index| log::inherit(index, logs).and_then(|()| complete(index, sequence, closed));
        let moved = self.child.index.run(fill).await?;
        let commit = self.parent.index.run(move |index| {
            assert!(index.watch.changed.is_empty(), "nothing changes while requests wait");
            for (bucket, usage) in moved {
                account(index, bucket, -usage.objects.cast_signed(), -usage.bytes.cast_signed())?;
            }
            index.put(keys::SHARE.to_vec(), &kept);
            index.put(keys::PRUNED.to_vec(), &Vec::<u8>::new());
            Ok(())
        });
        commit.await
    }
}

/// Gives a child what belongs to no key, and returns its usage by bucket.
fn complete(child: &mut Index, sequence: u64, closed: Vec<(Vec<u8>, u64)>) -> Result<Vec<(u64, Usage)>, Error> {
    let own = next_sequence(child)?;
    child.put(keys::SEQUENCE.to_vec(), &own.max(sequence));
    closed.into_iter().for_each(|(key, epoch)| child.put(key, &epoch));
    let mut moved = Vec::new();
    for (key, usage) in child.first::<Usage>(&[keys::USAGE], usize::MAX)? {
        // Its bucket may be gone, and then nobody would delete the record.
        if usage == Usage::default() {
            child.delete(key);
        } else {
            moved.push((keys::number_of(&key)?, usage));
        }
    }
    Ok(moved)
}

/// Removes some of the keys that a split has moved. Returns true when none is left.
pub fn prune(index: &mut Index) -> Result<bool, Error> {
    let Some((from, share)) = index.get::<Vec<u8>>(keys::PRUNED)?.zip(index.get::<Share>(keys::SHARE)?) else {
        return Ok(true);
    };
    let (names, next) = entries::walk(index, &from)?;
    for name in names.iter().filter(|(bucket, key)| !share.has(*bucket, key)) {
        let moved = entries::read(index, name)?;
        entries::remove(index, &moved);
    }
    match &next {
        Some(next) => index.put(keys::PRUNED.to_vec(), next),
        None => index.delete(keys::PRUNED.to_vec()),
    }
    Ok(next.is_none())
}
