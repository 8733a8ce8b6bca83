//! Makes the catalogue of a new backup from that of its base.
//!
//! The work that is left is in rows of the catalogue too. So a checkpoint is little more than a root, and memory does
//! not grow with the number of files.

use super::catalogue::{Catalogue, RowChange};
use super::left_out::Tolerance;
use super::{Journal, malformed};
use crate::format::codec::{Reader, put_number, put_reference};
use crate::format::rows::{BUNDLES, HEADER, INODES, SPARSE, VERSIONS, numbered};
use crate::format::{ArchiveRecord, Content, Manifest, Reference, RowRef, Value};
use crate::tree::Uploader;
use crate::{Error, Result};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// A bundle of which less than one byte in this many is still needed has those bytes sent again.
const SPARSE_RATIO: u64 = 4;
/// After a checkpoint, work goes on for at least so many times as long as that took.
const REST_RATIO: u32 = 4;

/// Each further listing sends only what has changed since the last, so it leaves less time for the next change.
const RELISTINGS_MAX: u32 = 4;
/// A busy bucket loses versions during every listing, so only so many are repeated for that.
const RELISTINGS_FOR_REMOVALS_MAX: u32 = 2;

/// What a backup does next.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    #[default]
    New,
    /// It looks for what has changed, after this position in hexadecimal.
    Comparing(String),
    /// It lists the directories that its base lacks.
    Listing,
    Sending,
    Complete,
}

/// Content whose `root` holds the new bytes below `offset`, and from there on those of the base, or none.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Partial {
    /// The key of its row in hexadecimal.
    pub row: String,
    pub has_base: bool,
    pub root: Reference,
    pub offset: u64,
}

/// The checkpoint of a backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct State {
    pub time_ns: Timestamp,
    pub base_ns: Option<Timestamp>,
    pub increments: u32,
    pub root: Option<Reference>,
    pub stage: Stage,
    /// The inodes or versions of the catalogue, and the sum of their sizes.
    pub entries: u64,
    pub size: u64,
    /// Bytes of the contents that were sent, and of all that are to be.
    pub done: u64,
    pub total: u64,
    /// The bytes stored on the target.
    pub sent: u64,
    pub partial: Option<Partial>,
    pub is_published: bool,
    /// This count and the next are those of [`ArchiveRecord`].
    #[serde(default)]
    pub left_out: u64,
    #[serde(default)]
    pub vanished: u64,
    /// How often a bucket was listed again, because versions had vanished.
    #[serde(default)]
    pub relistings: u32,
    /// A version of the base was missing after the first page of a listing. It may have moved to an earlier page.
    #[serde(default)]
    pub may_have_missed_move: bool,
    /// The bucket's mark of removals when this listing began.
    #[serde(default)]
    pub removal_mark: Option<u64>,
    /// When an agent first lacked the key of an item.
    #[serde(default)]
    pub key_missed_ns: Option<Timestamp>,
}

impl State {
    pub fn new(time: Timestamp, base: Option<&Manifest>) -> Self {
        Self {
            time_ns: time,
            base_ns: base.map(|it| it.id.time_ns),
            root: base.map(|it| it.root),
            entries: base.and_then(|it| it.archive.as_ref()).map_or(0, |it| it.entries),
            size: base.map_or(0, |it| it.size),
            ..Self::default()
        }
    }

    /// True for a listing that may be the last although objects move. It may not see their new keys.
    pub fn keeps_deleted_keys(&self) -> bool {
        self.relistings >= RELISTINGS_FOR_REMOVALS_MAX
    }

    /// Ends a listing. A version that was removed meanwhile may have moved behind it, without ever being seen.
    pub fn end_listing(&mut self, removal_mark: Option<u64>) {
        let has_removals = removal_mark != self.removal_mark;
        self.may_have_missed_move |= has_removals && !self.keeps_deleted_keys();
        self.stage = Stage::Sending;
    }

    /// Starts another comparison if versions have vanished, since they may have moved to other keys. Call it when all
    /// that is queued is sent.
    pub fn list_again(&mut self) -> bool {
        let may_have_missed_move = std::mem::take(&mut self.may_have_missed_move);
        let is_wanted = (self.vanished > 0 || may_have_missed_move) && self.relistings < RELISTINGS_MAX;
        if is_wanted {
            self.relistings += 1;
            self.vanished = 0;
            self.stage = Stage::New;
        }
        is_wanted
    }

    pub fn record(&self, owner: Option<String>) -> ArchiveRecord {
        ArchiveRecord { entries: self.entries, owner, left_out: self.left_out, vanished: self.vanished }
    }
}

pub(crate) struct Builder<'a> {
    /// Inodes and versions are changed only through [`Builder::apply`].
    pub catalogue: Catalogue<'a>,
    pub uploader: &'a Uploader,
    pub journal: &'a dyn Journal,
    pub state: State,
    pub tolerance: Tolerance,
    rest_until: Instant,
}

fn bundle_key(table: u8, bundle: Reference) -> Vec<u8> {
    [&numbered(table, bundle.time_ns.as_nanos())[..], &bundle.number.to_be_bytes()[..]].concat()
}

impl<'a> Builder<'a> {
    pub fn new(uploader: &'a Uploader, journal: &'a dyn Journal, state: State) -> Self {
        let catalogue = Catalogue::new(&uploader.objects, state.root);
        Self { catalogue, uploader, journal, state, tolerance: Tolerance::Damage, rest_until: Instant::now() }
    }

    pub async fn set_header(&mut self, header: &impl Serialize) -> Result<()> {
        let value = Value::plain(serde_json::to_vec(header).expect("a header is JSON"));
        self.apply(vec![(HEADER.to_vec(), Some(value))]).await
    }

    /// Changes rows, and keeps the account of them and of their bundles. All rows of a new bundle come in one call.
    pub async fn apply(&mut self, changes: Vec<RowChange>) -> Result<()> {
        let (keys, values): (Vec<_>, Vec<_>) = BTreeMap::from_iter(changes).into_iter().unzip();
        let mut bundles = BTreeMap::<Vec<u8>, (Reference, i64)>::new();
        let olds = self.catalogue.get_many(&keys).await?;
        for ((key, new), old) in keys.into_iter().zip(values).zip(olds).filter(|((_, new), old)| new != old) {
            if new.as_ref().is_some_and(|new| new.with_key(&key).size() > RowRef::SIZE_MAX) {
                let key = key.escape_ascii();
                let limit = RowRef::SIZE_MAX;
                return Err(Error::refused(format!("the attributes of \"{key}\" have more than {limit} bytes")));
            }
            for (value, sign) in [(&old, -1_i64), (&new, 1)] {
                let Some(Value { content, .. }) = value else { continue };
                let is_counted = matches!(key[..], [INODES | VERSIONS, ..]);
                // Sparse files can add up to more than 64 bits.
                self.state.entries = self.state.entries.wrapping_add_signed(sign * i64::from(is_counted));
                self.state.size = self.state.size.wrapping_add_signed(sign * content.size().cast_signed());
                if let Content::Bundled { bundle, size, .. } = *content {
                    bundles.entry(bundle_key(BUNDLES, bundle)).or_insert((bundle, 0)).1 += sign * i64::from(size);
                }
            }
            self.catalogue.set(key, new);
        }
        bundles.retain(|_, (_, change)| *change != 0);
        self.count_live_bytes(bundles).await
    }

    async fn count_live_bytes(&mut self, bundles: BTreeMap<Vec<u8>, (Reference, i64)>) -> Result<()> {
        let olds = self.catalogue.get_many(&Vec::from_iter(bundles.keys().cloned())).await?;
        for ((key, (bundle, change)), old) in bundles.into_iter().zip(olds) {
            let (size, live) = match old {
                Some(old) => {
                    let mut reader = Reader(&old.bytes);
                    reader.short().zip(reader.short()).map(|(size, live)| (u64::from(size), u64::from(live)))
                }
                None => u64::try_from(change).ok().map(|size| (size, 0)),
            }
            .ok_or_else(|| malformed(&key))?;
            let live = live.checked_add_signed(change).ok_or_else(|| malformed(&key))?;
            let mut counts = Vec::new();
            let mut reference = Vec::new();
            put_number(&mut counts, size);
            put_number(&mut counts, live);
            put_reference(&mut reference, bundle);
            if live * SPARSE_RATIO < size {
                self.catalogue.set(bundle_key(SPARSE, bundle), (live > 0).then(|| Value::plain(reference)));
            }
            self.catalogue.set(key, (live > 0).then(|| Value::plain(counts)));
        }
        Ok(())
    }

    /// Call it wherever the rows and the state fit each other.
    pub async fn checkpoint_if_due(&mut self) -> Result<()> {
        if self.catalogue.is_full() || (self.journal.is_due() && Instant::now() >= self.rest_until) {
            self.checkpoint().await?;
        }
        Ok(())
    }

    pub async fn checkpoint(&mut self) -> Result<()> {
        let begun = Instant::now();
        self.state.root = self.catalogue.flush(self.uploader).await?;
        self.state.sent = self.uploader.sent.get();
        let State { done, total, partial, .. } = &self.state;
        let done = done.saturating_add(partial.as_ref().map_or(0, |it| it.offset)).min(*total);
        self.journal.record((done, *total), serde_json::to_value(&self.state).expect("a checkpoint is JSON")).await?;
        self.catalogue.tidy().await;
        self.rest_until = Instant::now() + begun.elapsed() * REST_RATIO;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_listed_again_only_if_it_has_lost_a_version_meanwhile() {
        let mut state = State { removal_mark: Some(1), ..State::default() };
        let lists_again = [1, 2, 3, 4].map(|mark| {
            state.end_listing(Some(mark));
            state.list_again()
        });
        assert_eq!(lists_again, [false, true, true, false]);
        assert!(state.keeps_deleted_keys());
    }
}
