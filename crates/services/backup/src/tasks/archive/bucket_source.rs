//! Compares the listing of a bucket with the catalogue, and reads the versions that are new.

use super::unencryptable;
use crate::access::of_store;
use crate::archive::builder::{Builder, Stage, State};
use crate::archive::catalogue::{RowChange, Scan};
use crate::archive::sending::{self, Opened, Pending, Source};
use crate::archive::{left_out, malformed, versions};
use crate::format::rows::{VERSIONS, object_of};
use crate::format::{Content, Row, Value, version_key};
use crate::{Error, Result};
use cairn_objects::Error::{Damaged, NoSuchKey, NoSuchVersion, Unavailable};
use cairn_objects::catalog::Bucket;
use cairn_objects::encryption::KeySource;
use cairn_objects::model::{Object, Which};
use cairn_objects::{After, Export, Kind, Listing, Objects, Version};
use cairn_types::hex;
use cairn_wire::mds::MdsError;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::ops::Range;

/// Versions in one page of the listing, and those whose attributes are asked for at once.
const PAGE_MAX: usize = 4096;
const QUESTIONS_MAX: usize = 128;

pub(super) struct BucketSource {
    pub objects: Objects,
    pub bucket: Bucket,
    /// The backup is encrypted.
    pub has_key: bool,
}

fn which(is_null: bool, sequence: u64) -> Which {
    if is_null { Which::Null } else { Which::Id(sequence) }
}

fn has_same_body(one: &Object, other: &Object) -> bool {
    (one.sequence, one.body, one.size) == (other.sequence, other.body, other.size)
}

fn has_key(listed: &BTreeMap<Vec<u8>, Object>, key: &str) -> bool {
    listed.range(version_key(key, u64::MAX)..=version_key(key, 0)).next().is_some()
}

/// The version that has taken over the body of `old`, as after a copy onto itself.
fn renewal(listed: &BTreeMap<Vec<u8>, Object>, key: &str, old: &Object) -> Option<Object> {
    let mut newer = listed.range(version_key(key, u64::MAX)..version_key(key, old.sequence)).map(|(_, it)| it);
    newer.find(|it| old.size > 0 && it.is_null && (it.body, it.size) == (old.body, old.size)).cloned()
}

impl BucketSource {
    fn failed(&self, key: &str, error: cairn_objects::Error) -> Error {
        of_store(error, &format!("object {key:?} of bucket {}", self.bucket.name))
    }

    /// Tells what concerns only this version from a failure of the store.
    async fn open_failed(&self, key: &str, wanted: Which, error: cairn_objects::Error) -> Error {
        if matches!(error, Unavailable(_))
            && let Ok(found) = self.objects.get(&self.bucket, key, wanted, false).await
            && let Ok(Some(KeySource::Named(id, _))) =
                (Version { object: found.object, parts: Vec::new() }).key_source()
            && let Err(missing) = self.objects.catalog().handle().master_key(id).await
            && matches!(missing.mds(), Some(MdsError::Refused(_)))
        {
            return Error::NoItemKey(missing.to_string());
        }
        self.read_failed(key, error)
    }

    fn read_failed(&self, key: &str, error: cairn_objects::Error) -> Error {
        match error {
            Damaged(_) => Error::BadItem(format!("object {key:?}: {error}")),
            other => self.failed(key, other),
        }
    }

    async fn removal_mark(&self) -> Result<u64> {
        let mark = self.objects.removal_mark(&self.bucket).await;
        mark.map_err(|error| of_store(error, &format!("list bucket {}", self.bucket.name)))
    }

    /// Removes and updates rows, and queues the versions that have none.
    pub async fn compare(&self, builder: &mut Builder<'_>) -> Result<()> {
        if builder.state.stage == Stage::New {
            // The listing queues these versions again, since they have no rows.
            let mut marks = left_out::scan();
            while left_out::take(builder, &mut marks).await?.is_some() {
                builder.checkpoint_if_due().await?;
            }
            builder.set_header(&self.bucket).await?;
            builder.state.removal_mark = Some(self.removal_mark().await?);
            builder.state.stage = Stage::Comparing(String::new());
        }
        while let Stage::Comparing(after) = builder.state.stage.clone() {
            let after = hex::decode(&after).unwrap_or_default();
            let start = object_of(&after).map(|(key, sequence)| After { key, sequence: Some(sequence) });
            let (prefix, delimiter) = Default::default();
            let listing = Listing { kind: Kind::Versions, prefix, delimiter, after: start, limit: PAGE_MAX };
            let page = self.objects.list(&self.bucket, &listing).await;
            let page = page.map_err(|error| of_store(error, &format!("list bucket {}", self.bucket.name)))?;
            let versions = page.entries.into_iter().filter_map(|entry| Some((entry.object?, entry.key)));
            let mut listed = BTreeMap::from_iter(versions.map(|(it, key)| (version_key(&key, it.sequence), it)));
            let last = listed.keys().next_back().filter(|_| page.is_truncated).cloned();
            let final_mark = if last.is_none() { Some(self.removal_mark().await?) } else { None };
            let end = last.as_ref().map_or(vec![VERSIONS + 1], |last| [&last[..], &[0][..]].concat());
            let mut scan = Scan::range(vec![VERSIONS], end).after(&after);
            while let Some(rows) = scan.rows(&builder.catalogue).await? {
                let changes = self.reconcile(rows, &mut listed, &builder.state).await?;
                builder.state.may_have_missed_move |= !after.is_empty() && changes.iter().any(|(_, row)| row.is_none());
                builder.apply(changes).await?;
                builder.checkpoint_if_due().await?;
            }
            for (key, object) in listed {
                let size = object.size;
                let hint = vec![u8::from(object.is_null)];
                Pending { key: key.clone(), size, hint, ..Pending::default() }.queue(builder, &key);
            }
            match last {
                Some(last) => builder.state.stage = Stage::Comparing(hex::encode(&last)),
                None => builder.state.end_listing(final_mark),
            }
            // Short-lived objects would not outlast the rest of a long listing.
            if builder.state.relistings > 0 {
                Box::pin(sending::send_pending(builder, self)).await?;
            }
            builder.checkpoint_if_due().await?;
        }
        Ok(())
    }

    /// Returns how these rows change, and takes the versions that need no content out of `listed`.
    async fn reconcile(
        &self,
        rows: Vec<Row>,
        listed: &mut BTreeMap<Vec<u8>, Object>,
        state: &State,
    ) -> Result<Vec<RowChange>> {
        let mut changes = Vec::<RowChange>::new();
        let mut revised = Vec::new();
        for (position, value) in rows {
            let (key, stored) = versions::decode(&position, &value)?;
            match listed.get(&position).filter(|now| has_same_body(now, &stored.object)).map(|now| now.revision) {
                Some(revision) if revision == stored.object.revision => drop(listed.remove(&position)),
                Some(_) => revised.push(self.revise(key, stored, value.content)),
                None if state.keeps_deleted_keys() && !has_key(listed, &key) => {}
                None => {
                    if let Some(object) = renewal(listed, &key, &stored.object) {
                        revised.push(self.revise(key, Version { object, ..stored }, value.content));
                    }
                    changes.push((position, None));
                }
            }
        }
        let revised: Vec<RowChange> = stream::iter(revised).buffered(QUESTIONS_MAX).try_collect().await?;
        for (position, value) in revised {
            if value.is_some() {
                listed.remove(&position);
            } else if state.keeps_deleted_keys() {
                continue;
            }
            changes.push((position, value));
        }
        Ok(changes)
    }

    /// The row of a version with its present attributes. It has no value if the version is gone by now.
    async fn revise(&self, key: String, stored: Version, content: Content) -> Result<RowChange> {
        let Version { object: old, parts } = stored;
        let now = match self.objects.get(&self.bucket, &key, which(old.is_null, old.sequence), false).await {
            Err(NoSuchKey | NoSuchVersion) => None,
            found => Some(found.map_err(|error| self.failed(&key, error))?.object),
        };
        let version = now.filter(|now| has_same_body(now, &old)).map(|object| Version { object, parts });
        Ok((version_key(&key, old.sequence), version.map(|it| Value { bytes: it.encode(), content })))
    }
}

impl Source for BucketSource {
    type Reader = (String, Export);

    async fn open(&self, pending: &Pending) -> Result<Option<Opened<Self::Reader>>> {
        let (key, sequence) = object_of(&pending.key).ok_or_else(|| malformed(&pending.key))?;
        // A key that was overwritten since it was listed must not be missing.
        for wanted in [which(pending.hint == [1], sequence), Which::Latest] {
            let export = match self.objects.export(&self.bucket, &key, wanted).await {
                Err(NoSuchKey | NoSuchVersion) => continue,
                Err(error) => return Err(Box::pin(self.open_failed(&key, wanted, error)).await),
                Ok(export) => export,
            };
            let version = &export.version;
            if !self.has_key && !version.has_customer_key() && version.key_source() != Ok(None) {
                return Err(unencryptable(&format!("object {key:?}")));
            }
            let position = version_key(&key, version.object.sequence);
            let bytes = version.encode();
            let size = version.portable_size();
            let is_overwritten = version.object.sequence > sequence && !version.object.is_delete_marker;
            let is_substitute = version.object.sequence != sequence && !is_overwritten;
            return Ok(Some(Opened { key: position, bytes, size, is_substitute, reader: (key, export) }));
        }
        Ok(None)
    }

    async fn read(&self, reader: &Self::Reader, range: Range<u64>) -> Result<Vec<u8>> {
        let (key, export) = reader;
        export.read(range).await.map_err(|error| self.read_failed(key, error))
    }

    async fn data_from(&self, reader: &Self::Reader, offset: u64) -> Result<Option<Range<u64>>> {
        let (_, export) = reader;
        Ok(Some(offset..export.version.portable_size()))
    }
}
