//! Which objects have a piece in a lost range of a segment. Only the shards know.

use crate::catalog::VOLUME_PREFIX;
use crate::index::Index;
use crate::model::Object;
use crate::protocol::{PIECE_SIZE, Place, Reply, Request, StoredPiece};
use crate::{Error, Objects, keys};
use cairn_admin::damage::{Damaged, DamagedKind};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Entries of the index that one request examines, and bodies that it carries.
const EXAMINED_MAX: usize = 4096;

pub(crate) fn bodies_in(index: &Index, segment: u64, range: Range<u64>) -> Result<Reply, Error> {
    let prefix = keys::extents(segment);
    let mut bodies = Vec::new();
    let first = keys::extent(segment, range.start.saturating_sub(PIECE_SIZE as u64));
    for entry in index.scan::<Vec<u8>>(&prefix, &first)? {
        let key = entry?.1;
        let Some(StoredPiece { place: Place::Segment(extent), .. }) = index.get(&key)? else { continue };
        if extent.offset >= range.end {
            break;
        }
        if bodies.len() == EXAMINED_MAX {
            return Ok(Reply::Bodies(bodies, Some(extent.offset)));
        }
        if extent.offset + u64::from(extent.len) > range.start {
            bodies.push(keys::blob_of(&key)?.body);
        }
    }
    Ok(Reply::Bodies(bodies, None))
}

pub(crate) fn keys_with(index: &Index, bodies: &[u128], from: &[u8]) -> Result<Reply, Error> {
    let table = if from.first() == Some(&keys::UPLOADS) { keys::UPLOADS } else { keys::VERSIONS };
    let mut found = Vec::new();
    for (examined, entry) in index.scan::<Object>(&[table], from)?.enumerate() {
        let (position, object) = entry?;
        if examined == EXAMINED_MAX {
            return Ok(Reply::Keys(found, Some(position)));
        }
        if bodies.binary_search(&object.body).is_ok() {
            found.push((keys::number_of(&position)?, keys::key_of(&position)?));
        }
    }
    Ok(Reply::Keys(found, (table == keys::VERSIONS).then(|| vec![keys::UPLOADS])))
}

/// The shard of a volume of the store, and its number if it is a segment and not the index.
fn parse(name: &str) -> Option<(u16, Option<u64>)> {
    let mut words = name.split('@').next()?.strip_prefix(VOLUME_PREFIX)?.split('-').skip(1);
    Some((words.next()?.parse().ok()?, words.nth(1).and_then(|hex| u64::from_str_radix(hex, 16).ok())))
}

impl Objects {
    /// Adds the affected objects to the entries that are segments, as `s3://BUCKET/KEY`, or why they are not known.
    pub async fn name_damaged(&self, all: &mut [Damaged]) {
        let mut failures: BTreeMap<u16, String> = BTreeMap::new();
        for damaged in all.iter_mut().filter(|it| it.kind == DamagedKind::Objects) {
            let Some((shard, segment)) = parse(&damaged.name) else { continue };
            let names = match (segment, failures.get(&shard)) {
                (None, _) => Ok(vec![format!("any object of shard {shard}, whose index this is")]),
                (_, Some(why)) => Err(why.clone()),
                (Some(segment), None) => self.names_in(shard, segment, damaged).await.map_err(|why| why.to_string()),
            };
            damaged.dependents = names.unwrap_or_else(|why| {
                let why = failures.entry(shard).or_insert(why);
                vec![format!("objects that only a running gateway can name: {why}")]
            });
        }
    }

    async fn names_in(&self, shard: u16, segment: u64, damaged: &Damaged) -> Result<Vec<String>, Error> {
        if self.catalog().gateways().await?.is_empty() {
            return Err(Error::NotOwner("no gateway is running".into()));
        }
        let whole = (damaged.lacks_shards || damaged.lacks_header).then_some(0..u64::MAX);
        let mut bodies = BTreeSet::new();
        for range in damaged.ranges.iter().map(|it| it.offset..it.offset + it.length).chain(whole) {
            let mut next = Some(range.start);
            while let Some(start) = next {
                let reply = self.ask(shard, Request::BodiesIn { segment, start, end: range.end }).await?;
                let Reply::Bodies(more, end) = reply else { return Err(Error::unexpected_reply()) };
                bodies.extend(more);
                next = end;
            }
        }
        let mut found = BTreeSet::new();
        for bodies in Vec::from_iter(bodies).chunks(EXAMINED_MAX) {
            let mut next = Some(Vec::new());
            while let Some(from) = next {
                let reply = self.ask(shard, Request::KeysWith { bodies: bodies.to_vec(), from }).await?;
                let Reply::Keys(more, end) = reply else { return Err(Error::unexpected_reply()) };
                found.extend(more);
                next = end;
            }
        }
        let buckets = self.catalog().refresh().await?.buckets().await?;
        let url = |(id, key)| Some(format!("s3://{}/{key}", buckets.iter().find(|bucket| bucket.id == id)?.name));
        Ok(found.into_iter().filter_map(url).collect())
    }
}
