//! Reads the data of a finished backup. For a salvage, what is damaged becomes a hole.

use crate::format::{PAGE_SPAN, Page, Part, Root, SEGMENT_SIZE};
use crate::objects::Objects;
use crate::tree::PAGES_AHEAD_MAX;
use crate::{Error, Result};
use cairn_macros::boxed;
use cairn_types::BLOCK_SIZE;
use futures::{Stream, StreamExt};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Ranges that a list of holes keeps apart.
const HOLES_MAX: usize = 256;

/// What a backup has in one segment, or what it has lost with one page of its index.
#[derive(Default)]
pub(crate) struct Content {
    /// The byte at which that ends.
    pub end: u64,
    /// Data with its offset, ascending.
    pub runs: Vec<(u64, Vec<u8>)>,
    /// The ranges are in ascending order.
    pub holes: Vec<Range<u64>>,
    /// Why there are holes.
    pub damage: Option<String>,
}

impl Content {
    /// Reads a segment. Damage is no error.
    #[boxed]
    pub async fn read(objects: &Objects, segment: u64, parts: Vec<Part>) -> Result<Self> {
        let mut content = Self { end: (segment + 1) * SEGMENT_SIZE, ..Self::default() };
        let byte = |block: usize| segment * SEGMENT_SIZE + (block * BLOCK_SIZE) as u64;
        for part in parts {
            match objects.data(segment, part).await {
                Err(Error::Damaged(why)) => {
                    content.holes.extend(part.live.runs().map(|run| byte(run.start)..byte(run.end)));
                    content.damage = Some(why);
                }
                runs => content.runs.extend(runs?),
            }
        }
        content.runs.sort_by_key(|run| run.0);
        content.holes.sort_by_key(|hole| hole.start);
        Ok(content)
    }

    /// Fails for one that has holes, unless they are accepted.
    pub fn checked(self, accepts_holes: bool) -> Result<Self> {
        match &self.damage {
            Some(why) if !accepts_holes => Err(Error::Damaged(why.clone())),
            _ => Ok(self),
        }
    }
}

/// A read for each segment from the byte `start` on, ascending. The caller decides how many of them run at once.
pub(crate) fn reads<'a>(
    objects: &'a Objects,
    root: &'a Root,
    start: u64,
) -> impl Stream<Item = impl Future<Output = Result<Content>> + 'a> + 'a {
    let split = move |(number, page): (u64, Result<Page>)| {
        futures::stream::iter(match page {
            Ok(mut page) => Vec::from_iter(page.0.split_off(&(start / SEGMENT_SIZE)).into_iter().map(Ok)),
            Err(error) => vec![Err((number, error))],
        })
    };
    futures::stream::iter(root.0.range(start / PAGE_SPAN..))
        .map(move |(number, (object, _))| async move { (*number, objects.page(*number, *object).await) })
        .buffered(PAGES_AHEAD_MAX)
        .flat_map(split)
        .map(move |found| async move {
            match found {
                Ok((segment, parts)) => Content::read(objects, segment, parts).await,
                Err((number, Error::Damaged(why))) => {
                    let lost = start.max(number * PAGE_SPAN)..(number + 1) * PAGE_SPAN;
                    Ok(Content { end: lost.end, runs: Vec::new(), holes: Vec::from([lost]), damage: Some(why) })
                }
                Err((_, error)) => Err(error),
            }
        })
}

/// The ranges of a volume that a salvage has filled with zeros.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holes {
    /// In bytes, ascending. If there are more than 256, the last one spans the rest.
    pub ranges: Vec<Range<u64>>,
    /// The bytes that are lost.
    pub size: u64,
}

impl Holes {
    /// Adds those of the next part of a volume of `size` bytes.
    pub(crate) fn add(&mut self, content: &Content, size: u64) {
        for hole in content.holes.iter().map(|hole| hole.start..hole.end.min(size)).filter(|hole| !hole.is_empty()) {
            self.size += hole.end - hole.start;
            let is_full = self.ranges.len() == HOLES_MAX;
            match self.ranges.last_mut() {
                Some(last) if is_full || last.end == hole.start => last.end = hole.end,
                _ => self.ranges.push(hole),
            }
        }
    }
}

impl std::fmt::Display for Holes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ranges = Vec::from_iter(self.ranges.iter().map(|it| format!("{}+{}", it.start, it.end - it.start)));
        write!(f, "{} bytes are lost and read as zeros, within (offset+length) {}", self.size, ranges.join(", "))
    }
}
