//! Takes the contents out of a backup, for a restore or a verification.
//!
//! Rows come in large batches, and each batch is worked off in the order of its bundles, so that those are read once.
//! A backup never changes, so a later attempt gets the same batches, and passes over what is done.

use super::{ALONE_SIZE, GROUP_ITEMS_MAX, GROUPS_MAX, Journal, NoJournal, SHARED_WIDTH, round};
use crate::contents::{self, Holes};
use crate::format::{Content, Reference, Root, Value};
use crate::objects::Objects;
use crate::storage::REQUESTS_MAX;
use crate::{Error, Result};
use cairn_stdx::checksum::crc64;
use futures::stream::LocalBoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeSet;

/// The memory of one batch, and what each item takes beside its key, its value and its names.
pub(super) const BATCH_SIZE_MAX: usize = 24 << 20;
pub(super) const ITEM_OVERHEAD: usize = 300;
/// Entries that a list names, and the characters of each. The agent's log has all.
const NAMED_MAX: usize = 10;
const NAMED_CHARS_MAX: usize = 600;

/// A file or a version.
pub(crate) struct Item {
    pub key: Vec<u8>,
    pub value: Value,
    /// The names of a file, each with the index of its folder.
    pub names: Vec<(usize, Vec<u8>)>,
}

/// Selects what is read.
pub(crate) trait Batches {
    /// None at the end.
    async fn next(&mut self, reading: &Reading<'_>) -> Result<Option<Vec<Item>>>;

    /// Its path or its key, for people.
    fn describe(&self, item: &Item) -> String;
}

/// Takes what is read, durably. After a crash it may get an item again.
pub(crate) trait Destination {
    async fn write_small(&self, items: &[(&Item, &[u8])]) -> Result<()>;

    async fn write_large(&self, item: &Item, feed: &Feed<'_>) -> Result<()>;
}

/// A count of things that went wrong, and the first of them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Losses {
    pub count: u64,
    named: Vec<String>,
}

impl Losses {
    pub fn add(&mut self, text: &str) {
        tracing::warn!("{text}");
        self.count += 1;
        // A key that is truncated must still end in a quote, or `BackupJob::public_error` would show it.
        let end = if text.chars().count() > NAMED_CHARS_MAX { "…\"" } else { "" };
        self.named.extend((self.named.len() < NAMED_MAX).then(|| format!("{text:.NAMED_CHARS_MAX$}{end}")));
    }

    fn join(mut self, other: &Self) -> Self {
        self.count += other.count;
        self.named.extend(other.named.iter().cloned());
        self.named.truncate(NAMED_MAX);
        self
    }
}

impl std::fmt::Display for Losses {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.named.join("; "))?;
        match self.count.saturating_sub(self.named.len() as u64) {
            0 => Ok(()),
            more => write!(f, "; and {more} more, which are in the log of the agent"),
        }
    }
}

/// How far the batches are done.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Position {
    /// The number of the present batch, from 1, and a checksum of it and of all before it.
    batch: u64,
    digest: u64,
    /// Its items that are done, and the bytes of the next one.
    items: usize,
    offset: u64,
    /// The bytes of all items that are done.
    bytes: u64,
}

/// The checkpoint of a restore or a verification.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    position: Position,
    losses: Losses,
    /// The temporary directory with its parent, or the temporary bucket.
    pub temporary: Option<(u64, u64)>,
    /// The inode or the bucket that lacks only its name.
    pub result: Option<u64>,
    /// Objects that exist, and were not overwritten.
    pub spared: Losses,
    /// What objects have lost to the rules of the receiving bucket.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub adjustments: BTreeSet<String>,
    /// What the result lacks because the backup is partial.
    #[serde(default)]
    left_out: Losses,
    /// The depth and the inode of each directory above the result that the restore has made.
    #[serde(default)]
    pub parents: Vec<(usize, u64)>,
}

pub(crate) struct Reading<'a> {
    objects: &'a Objects,
    journal: &'a dyn Journal,
    /// Damage is listed, and is no error.
    salvage: bool,
    total: u64,
    pub checkpoint: RefCell<Checkpoint>,
    /// The damage of the catalogue, which each attempt meets again, and a checksum of each text.
    unlisted: RefCell<(Losses, BTreeSet<u64>)>,
    /// The same for what the backup has left out. None if nobody asks for that.
    left_out: Option<RefCell<(Losses, BTreeSet<u64>)>>,
}

fn bundle_of(item: &Item) -> Option<Reference> {
    if let Content::Bundled { bundle, .. } = item.value.content { Some(bundle) } else { None }
}

fn order_of(item: &Item) -> (u64, u64, u32) {
    match item.value.content {
        Content::Empty | Content::Page(_) => (0, 0, 0),
        Content::Bundled { bundle, offset, .. } => (bundle.time_ns.as_nanos(), bundle.number, offset),
        Content::Indexed { .. } => (u64::MAX, 0, 0),
    }
}

fn digest_of(before: u64, item: &Item) -> u64 {
    let mix = |digest: u64, bytes: &[u8]| digest.rotate_left(1) ^ crc64(bytes);
    item.names.iter().fold(mix(before, &item.key), |digest, (_, name)| mix(digest, name))
}

impl<'a> Reading<'a> {
    /// `total` is the bytes to read, or 0 if they are unknown.
    pub fn new(
        objects: &'a Objects,
        journal: &'a dyn Journal,
        checkpoint: Checkpoint,
        salvage: bool,
        total: u64,
    ) -> Self {
        Self {
            objects,
            journal,
            salvage,
            total,
            checkpoint: RefCell::new(checkpoint),
            unlisted: RefCell::default(),
            left_out: Some(RefCell::default()),
        }
    }

    /// For a look at the rows alone.
    pub fn survey(objects: &'a Objects, salvage: bool) -> Self {
        Self { left_out: None, ..Self::new(objects, &NoJournal, Checkpoint::default(), salvage, 0) }
    }

    /// Notes an item that the backup could not read. That is no damage of the backup.
    pub fn note_left_out(&self, name: &str, reason: &str) {
        let Some(left_out) = &self.left_out else { return };
        let (items, seen) = &mut *left_out.borrow_mut();
        if seen.insert(crc64(name.as_bytes())) {
            items.add(&format!("{name} was left out ({reason})"));
        }
    }

    pub fn left_out(&self) -> Losses {
        match &self.left_out {
            Some(left_out) if self.result().is_none() => left_out.borrow().0.clone(),
            _ => self.checkpoint.borrow().left_out.clone(),
        }
    }

    fn check_salvage(&self, why: &str) -> Result<()> {
        if self.salvage { Ok(()) } else { Err(Error::Damaged(format!("{why}; --salvage restores the rest"))) }
    }

    /// Notes damage of the catalogue. It fails unless this is a salvage.
    pub fn pass_over(&self, why: &str) -> Result<()> {
        self.check_salvage(why)?;
        let (losses, seen) = &mut *self.unlisted.borrow_mut();
        if seen.insert(crc64(why.as_bytes())) {
            losses.add(why);
        }
        Ok(())
    }

    fn lose(&self, name: &str, why: &str) -> Result<()> {
        let text = format!("{name}: {why}");
        self.check_salvage(&text).map(|()| self.checkpoint.borrow_mut().losses.add(&text))
    }

    /// All that was lost, if anything.
    pub fn losses(&self) -> Option<Losses> {
        let checkpoint = self.checkpoint.borrow();
        let unlisted = self.unlisted.borrow();
        let is_counted = checkpoint.result.is_some() && checkpoint.losses.count > 0;
        let all = checkpoint.losses.clone();
        Some(if is_counted { all } else { all.join(&unlisted.0) }).filter(|all| all.count > 0)
    }

    pub fn result(&self) -> Option<u64> {
        self.checkpoint.borrow().result
    }

    /// Records that all is written.
    pub async fn complete(&self, result: u64) -> Result<()> {
        let losses = self.losses().unwrap_or_default();
        let left_out = self.left_out();
        self.checkpoint.replace_with(|old| Checkpoint { losses, left_out, result: Some(result), ..old.clone() });
        self.save().await
    }

    pub async fn save(&self) -> Result<()> {
        let checkpoint = self.checkpoint.borrow().clone();
        let done = checkpoint.position.bytes.saturating_add(checkpoint.position.offset);
        let value = serde_json::to_value(checkpoint).expect("a checkpoint is JSON");
        self.journal.record((done, self.total.max(done)), value).await
    }

    fn position(&self) -> Position {
        self.checkpoint.borrow().position
    }

    fn move_to(&self, position: Position) {
        self.checkpoint.borrow_mut().position = position;
    }

    /// Gives all items to `destination`, from the checkpoint on.
    pub async fn copy(&self, batches: &mut impl Batches, destination: &impl Destination) -> Result<()> {
        let mut batch = 0;
        let mut digest = 0;
        while let Some(mut items) = batches.next(self).await? {
            items.sort_by_key(order_of);
            batch += 1;
            digest = items.iter().fold(digest, digest_of);
            let at = self.position();
            if batch > at.batch {
                self.move_to(Position { batch, digest, items: 0, offset: 0, bytes: at.bytes });
            } else if batch < at.batch {
                continue;
            } else if digest != at.digest {
                break;
            }
            self.copy_batch(items.get(self.position().items..).unwrap_or_default(), &*batches, destination).await?;
        }
        if (batch, digest) == (self.position().batch, self.position().digest) {
            return self.save().await;
        }
        self.move_to(Position::default());
        self.checkpoint.borrow_mut().losses = Losses::default();
        self.save().await?;
        Err(Error::Waiting("the catalogue does not read as it did before; starting again".to_owned()))
    }

    async fn copy_batch(&self, items: &[Item], batches: &impl Batches, destination: &impl Destination) -> Result<()> {
        let is_small = |item: &Item| !matches!(item.value.content, Content::Indexed { .. });
        let runs = items.chunk_by(|one, other| is_small(one) && is_small(other) && bundle_of(one) == bundle_of(other));
        let mut groups = runs.flat_map(|run| run.chunks(GROUP_ITEMS_MAX)).peekable();
        let is_alone = |group: &&[Item]| !is_small(&group[0]) && group[0].value.content.size() >= ALONE_SIZE;
        while groups.peek().is_some() {
            let done: Vec<&[Item]> = match groups.next_if(is_alone) {
                Some(group) => vec![self.copy_group(group, true, batches, destination).await?],
                None => {
                    let copies =
                        round(&mut groups, is_alone).map(|it| self.copy_group(it, false, batches, destination));
                    stream::iter(copies).buffer_unordered(GROUPS_MAX).try_collect().await?
                }
            };
            let at = self.position();
            let sizes = done.iter().copied().flatten().map(|item| item.value.content.size());
            let items = at.items + sizes.clone().count();
            let bytes = sizes.fold(at.bytes, u64::saturating_add);
            self.move_to(Position { items, offset: 0, bytes, ..at });
            if self.journal.is_due() {
                self.save().await?;
            }
        }
        Ok(())
    }

    /// Returns the group, which is one large item, or small ones of one bundle or of none.
    async fn copy_group<'g>(
        &self,
        group: &'g [Item],
        is_alone: bool,
        batches: &impl Batches,
        destination: &impl Destination,
    ) -> Result<&'g [Item]> {
        let copy = async {
            if let Content::Indexed { root, size } = group[0].value.content {
                let root = self.objects.root(root).await?;
                let name = batches.describe(&group[0]);
                let start = if is_alone { self.position().offset } else { 0 };
                let feed = Feed { reading: self, root, name, is_alone, size, start };
                return destination.write_large(&group[0], &feed).await;
            }
            let Some(object) = bundle_of(&group[0]) else {
                return destination.write_small(&Vec::from_iter(group.iter().map(|item| (item, &b""[..])))).await;
            };
            let bundle = self.objects.bundle(object).await?;
            let mut items = Vec::new();
            for item in group {
                let content = bundle.content(order_of(item).2, item.value.content.size() as u32);
                items.push((item, content.ok_or_else(|| self.objects.misfit(object))?));
            }
            destination.write_small(&items).await
        };
        match Box::pin(copy).await {
            Err(Error::Damaged(why)) => group.iter().try_for_each(|item| self.lose(&batches.describe(item), &why))?,
            copied => copied?,
        }
        Ok(group)
    }
}

/// The content with this root from the segment at `start` on, with nothing beyond its size.
pub(crate) fn pieces<'a>(
    objects: &'a Objects,
    root: &'a Root,
    size: u64,
    start: u64,
    width: usize,
) -> LocalBoxStream<'a, Result<contents::Content>> {
    let clip = move |mut piece: contents::Content| {
        piece.runs.retain(|(offset, _)| *offset < size);
        piece
            .runs
            .iter_mut()
            .for_each(|(offset, bytes)| bytes.truncate((size - *offset).min(u32::MAX.into()) as usize));
        piece
    };
    contents::reads(objects, root, start).buffered(width).map_ok(clip).boxed_local()
}

/// The content of a large item.
pub(crate) struct Feed<'a> {
    reading: &'a Reading<'a>,
    root: Root,
    name: String,
    is_alone: bool,
    pub size: u64,
    /// An earlier attempt has saved this offset.
    pub start: u64,
}

impl Feed<'_> {
    /// What is not zeros from `start` on, ascending. With `accepts_holes`, a salvage goes on after damage.
    pub fn pieces(&self, start: u64, accepts_holes: bool) -> LocalBoxStream<'_, Result<contents::Content>> {
        let check = move |piece: Result<contents::Content>| {
            let piece = piece?.checked(accepts_holes && self.reading.salvage)?;
            if let Some(why) = &piece.damage {
                let mut holes = Holes::default();
                holes.add(&piece, self.size);
                self.reading.lose(&self.name, &format!("{why}; {holes}"))?;
            }
            Ok::<_, Error>(piece)
        };
        pieces(self.reading.objects, &self.root, self.size, start, self.width()).map(check).boxed_local()
    }

    /// Segments that should be in flight.
    pub fn width(&self) -> usize {
        if self.is_alone { REQUESTS_MAX } else { SHARED_WIDTH }
    }

    pub fn is_checkpoint_due(&self) -> bool {
        self.is_alone && self.reading.journal.is_due()
    }

    /// Call it when a checkpoint is due, and all below `offset` is durable.
    pub async fn save(&self, offset: u64) -> Result<()> {
        self.reading.move_to(Position { offset, ..self.reading.position() });
        self.reading.save().await
    }
}
