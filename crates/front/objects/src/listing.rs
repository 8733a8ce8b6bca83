//! Listings: the scan of one shard, and the merge of all shards in the order of their keys.

use crate::catalog::{Bucket, SHARDS_MAX};
use crate::index::Index;
use crate::model::{Object, Which};
use crate::protocol::{Reply, Request, Scan};
use crate::shard::versions;
use crate::shard_map::{ShardMap, Share};
use crate::{Error, Objects, keys};
use serde::{Deserialize, Serialize};

/// Index entries that one scan examines at most, so that many delete markers do not hold up other requests.
const EXAMINED_MAX: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Kind")]
pub enum Kind {
    /// The latest version of each key, unless that is a delete marker.
    Latest,
    /// All versions and delete markers.
    Versions,
    /// Multipart uploads that are neither completed nor aborted.
    Uploads,
}

impl Kind {
    fn table(self) -> u8 {
        if self == Self::Uploads { keys::UPLOADS } else { keys::VERSIONS }
    }
}

/// An entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Entry")]
pub struct Entry {
    /// The key, or a common prefix.
    pub key: String,
    /// None for a common prefix. Of the attributes only the owner is set.
    pub object: Option<Object>,
    /// It is the latest version of its key.
    pub is_latest: bool,
}

/// The entry after which a page starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct After {
    /// Its key or common prefix.
    pub key: String,
    /// Its sequence number; without one the page starts after all entries of the key.
    pub sequence: Option<u64>,
}

/// Selects a page of a listing.
#[derive(Clone, Debug)]
pub struct Listing {
    pub kind: Kind,
    /// Only keys that start with this.
    pub prefix: String,
    /// Unless it is empty, keys that contain it after the prefix are rolled up into common prefixes.
    pub delimiter: String,
    /// Where the page starts.
    pub after: Option<After>,
    /// The maximum number of entries to return.
    pub limit: usize,
}

/// A page of a listing.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// In the order of their keys.
    pub entries: Vec<Entry>,
    pub is_truncated: bool,
}

pub(crate) fn scan(index: &Index, scan: &Scan, share: Option<Share>) -> Result<Reply, Error> {
    let table = scan.kind.table();
    let bucket = scan.bucket;
    let prefix = keys::prefix(table, bucket, &scan.prefix);
    let mut entries = Vec::new();
    let mut previous = None::<String>;
    let mut cursor = index.scan::<Object>(&prefix, &scan.from)?;
    for examined in 0.. {
        let Some((position, object)) = cursor.next().transpose()? else { break };
        let key = keys::key_of(&position)?;
        let is_older = previous.as_ref() == Some(&key);
        if is_older && scan.kind == Kind::Latest {
            cursor = index.scan(&prefix, &keys::after_name(table, bucket, &key))?;
            continue;
        }
        if entries.len() >= scan.limit as usize || examined >= EXAMINED_MAX {
            return Ok(Reply::Entries(entries, Some(position)));
        }
        // A split has moved it, and it has not been removed here yet.
        if share.is_some_and(|share| !share.has(bucket, &key)) {
            continue;
        }
        let is_latest = match (scan.kind, previous.replace(key.clone())) {
            (Kind::Versions, None) => {
                versions::find(index, bucket, &key, Which::Latest)?.is_some_and(|it| it.sequence == object.sequence)
            }
            _ => !is_older,
        };
        if object.is_delete_marker && scan.kind == Kind::Latest {
            continue;
        }
        match key[scan.prefix.len()..].find(&scan.delimiter).filter(|_| !scan.delimiter.is_empty()) {
            Some(at) => {
                let common = key[..scan.prefix.len() + at + scan.delimiter.len()].to_owned();
                cursor = index.scan(&prefix, &keys::after_prefix(table, bucket, &common))?;
                entries.push((keys::prefix(table, bucket, &common), Entry { key: common, object: None, is_latest }));
            }
            None => {
                let attributes = object.attributes.listed();
                entries.push((position, Entry { key, object: Some(Object { attributes, ..object }), is_latest }));
            }
        }
    }
    Ok(Reply::Entries(entries, None))
}

impl Objects {
    /// A page of a bucket. It reflects every change that was acknowledged before the call.
    pub async fn list(&self, bucket: &Bucket, listing: &Listing) -> Result<Page, Error> {
        self.list_current(bucket, listing, None).await
    }

    /// A page of the keys of a bucket that these shards have.
    pub async fn list_shards(&self, bucket: &Bucket, listing: &Listing, shards: &[u16]) -> Result<Page, Error> {
        self.list_current(bucket, listing, Some(shards)).await
    }

    /// Starts the page again when a shard has been split.
    async fn list_current(&self, bucket: &Bucket, listing: &Listing, only: Option<&[u16]>) -> Result<Page, Error> {
        for _ in 0..SHARDS_MAX {
            let map = self.map().await?;
            let shards = only.map_or_else(|| (0..map.count).collect(), <[u16]>::to_vec);
            match self.page(bucket, listing, map, &shards).await {
                Err(Error::Split) => self.await_split(map).await?,
                outcome => return outcome,
            }
        }
        Err(Error::Split)
    }

    async fn page(&self, bucket: &Bucket, listing: &Listing, map: ShardMap, shards: &[u16]) -> Result<Page, Error> {
        let Listing { kind, prefix, delimiter, after, limit } = listing.clone();
        let start = match after {
            None => Vec::new(),
            Some(After { key, sequence: None }) => keys::after_name(kind.table(), bucket.id, &key),
            Some(After { key, sequence: Some(it) }) => {
                [keys::entry(kind.table(), bucket.id, &key, it), vec![0]].concat()
            }
        };
        let mut entries = Vec::<Entry>::new();
        let mut next = Some(start.clone()).filter(|_| limit > 0);
        while entries.len() <= limit
            && let Some(from) = next.take()
        {
            // Keys spread evenly, so a little more than its share from each shard usually fills the page.
            let share = ((limit + 1 - entries.len()) * 5 / 4 / shards.len().max(1) + 8) as u32;
            let scan = Scan {
                bucket: bucket.id,
                kind,
                prefix: prefix.clone(),
                delimiter: delimiter.clone(),
                from,
                limit: share,
            };
            let calls: Vec<_> =
                shards.iter().map(|shard| self.ask(map.address(*shard), Request::Scan(scan.clone()))).collect();
            let mut found = Vec::new();
            for reply in futures::future::try_join_all(calls).await? {
                let Reply::Entries(more, end) = reply else { return Err(Error::unexpected_reply()) };
                found.extend(more);
                next = next.into_iter().chain(end).min();
            }
            // Beyond the first position that some shard has not examined, entries may be missing.
            found.retain(|(position, _)| *position >= start && next.as_ref().is_none_or(|next| position < next));
            found.sort_by(|a, b| a.0.cmp(&b.0));
            for (_, entry) in found {
                if entry.object.is_some() || entries.last().is_none_or(|last| last.key != entry.key) {
                    entries.push(entry);
                }
            }
        }
        let is_truncated = entries.len() > limit;
        entries.truncate(limit);
        Ok(Page { entries, is_truncated })
    }
}
