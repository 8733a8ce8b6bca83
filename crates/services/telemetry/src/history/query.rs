//! Reads one series from memory and from the archive, and averages it into the points of a graph.

use super::archive::Archive;
use super::sample::{Key, Mean};
use super::segment::{Segment, Tier, slots};
use crate::Scope;
use cairn_env::block::BlockError;
use futures::{StreamExt, TryStreamExt};
use serde::Serialize;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// Most points of a graph.
pub const POINTS_MAX: u64 = 2000;
/// Longest range of a query: ten years.
const RANGE_MAX: u64 = 3653 * 86_400;
/// Segment numbers have 32 bits.
const TIME_MAX: u64 = 60 << 32;
const READS_AT_ONCE: usize = 32;

/// Asks for the history of one thing.
#[derive(Clone, Debug)]
pub struct Query {
    pub scope: Scope,
    /// The id of the item, as in [`crate::Item::id`].
    pub id: String,
    /// First second, in Unix time.
    pub from: u64,
    /// The last second of the range.
    pub to: u64,
    /// Most points wanted; rounding to whole steps can add one.
    pub points: u64,
}

/// One value for each of the times; null where nothing was recorded, and for the latency of a time without operations.
#[derive(Clone, Debug, Default, PartialEq, Serialize, utoipa::ToSchema)]
#[schema(as = MetricSeries)]
pub struct Columns {
    pub read_iops: Vec<Option<f32>>,
    pub write_iops: Vec<Option<f32>>,
    pub read_bytes_per_s: Vec<Option<f32>>,
    pub write_bytes_per_s: Vec<Option<f32>>,
    pub read_latency_us: Vec<Option<f32>>,
    pub write_latency_us: Vec<Option<f32>>,
    pub queue_depth: Vec<Option<f32>>,
    pub used_bytes: Vec<Option<f32>>,
    pub capacity_bytes: Vec<Option<f32>>,
}

/// The history of one thing, as averages over equal steps.
#[derive(Clone, Debug, Default, PartialEq, Serialize, utoipa::ToSchema)]
#[schema(as = MetricHistory)]
pub struct Graph {
    /// Seconds of each step.
    pub step: u64,
    /// The Unix time at which each step begins.
    pub times: Vec<u64>,
    /// The values.
    pub series: Columns,
    /// False when the stored history could not be read, so that only the last minutes are included.
    pub complete: bool,
}

/// A query in progress.
#[derive(Clone)]
pub(super) struct Reading {
    key: Key,
    wanted: Range<u64>,
    step: u64,
    segments: BTreeMap<(Tier, u64), Segment>,
}

impl Query {
    pub(super) fn key(&self) -> Key {
        Key::new(self.scope, &self.id)
    }
}

impl Reading {
    /// Begins with the minutes that are in memory.
    pub fn new(query: &Query, recent: &[Arc<Segment>]) -> Self {
        let key = query.key();
        let to = query.to.min(TIME_MAX);
        let from = query.from.clamp(to.saturating_sub(RANGE_MAX), to);
        let step = (to - from).div_ceil(query.points.clamp(1, POINTS_MAX)).max(1);
        let only_key = |segment: &Arc<Segment>| {
            let series = segment.series.get(&key).map(|series| (key, series.clone())).into_iter().collect();
            ((segment.tier, segment.number), Segment { series, ..**segment })
        };
        let mut reading = Self { key, wanted: from..to + 1, step, segments: recent.iter().map(only_key).collect() };
        reading.step = step.next_multiple_of(reading.tier().step());
        reading
    }

    fn tier(&self) -> Tier {
        Tier::ALL.into_iter().rfind(|tier| tier.step() <= self.step).unwrap_or(Tier::Seconds)
    }

    /// The times that are read: the first step is a whole one.
    fn range(&self) -> Range<u64> {
        self.wanted.start - self.wanted.start % self.step..self.wanted.end
    }

    /// True when the minutes in memory reach back far enough.
    pub fn is_in_memory(&self) -> bool {
        let first = self.segments.values().next();
        first
            .is_some_and(|it| it.number * it.tier.span() + u64::from(it.present.trailing_zeros()) <= self.range().start)
    }

    /// Widens the step while only a coarser tier still has the start of the range.
    async fn skip_expired_tiers(&mut self, archive: &Archive<'_>) -> Result<(), BlockError> {
        let mut tier = self.tier();
        while let Some(coarser) = tier.coarser().filter(|_| archive.ring(tier).tail > 0) {
            let numbers = self.wanted.start / tier.span()..self.wanted.end.div_ceil(tier.span());
            let first = archive.entries(tier, numbers.clone()).await?.first().map_or(numbers.end, |it| it.number);
            let missing = numbers.start..first;
            if missing.is_empty() {
                break;
            }
            let count = coarser.samples();
            let entries = archive.entries(coarser, missing.start / count..missing.end.div_ceil(count)).await?;
            if entries
                .iter()
                .any(|it| slots(it.present).any(|slot| missing.contains(&(it.number * count + slot as u64))))
            {
                self.step = self.step.next_multiple_of(coarser.step());
            }
            tier = coarser;
        }
        Ok(())
    }

    /// Reads the stored segments: the tier that suits the step, and finer ones for what is not averaged yet.
    pub async fn read(&mut self, archive: &Archive<'_>) -> Result<(), BlockError> {
        self.skip_expired_tiers(archive).await?;
        let key = self.key;
        let Range { mut start, end } = self.range();
        let coarsest = self.tier();
        for tier in Tier::ALL.into_iter().rev().filter(|tier| *tier <= coarsest) {
            let until = if tier == Tier::Seconds { end } else { end.min(archive.ring(tier).built * tier.span()) };
            if until <= start {
                continue;
            }
            let entries = archive.entries(tier, start / tier.span()..until.div_ceil(tier.span())).await?;
            let reads = futures::stream::iter(&entries).map(|entry| archive.segment(tier, entry, Some(key)));
            for stored in reads.buffer_unordered(READS_AT_ONCE).try_collect::<Vec<_>>().await? {
                match self.segments.get_mut(&(tier, stored.number)) {
                    Some(recent) => recent.fill_from(&stored),
                    None => drop(self.segments.insert((tier, stored.number), stored)),
                }
            }
            start = until;
        }
        Ok(())
    }

    pub fn graph(&self, complete: bool) -> Graph {
        let range = self.range();
        let step = self.step;
        let times: Vec<u64> = range.clone().step_by(step as usize).collect();
        let mut means = vec![Mean::default(); times.len()];
        for Segment { tier, number, present, series } in self.segments.values() {
            for slot in slots(*present) {
                let time = number * tier.span() + slot as u64 * tier.step();
                if range.contains(&time) {
                    let sample = series.get(&self.key).map_or(self.key.absent(), |series| series.get(slot));
                    means[((time - range.start) / step) as usize].add(&sample, tier.step());
                }
            }
        }
        let samples: Vec<_> = means.iter().map(Mean::get).collect();
        let column = |at: usize| samples.iter().map(|sample| Some(sample[at]).filter(|it| it.is_finite())).collect();
        let series = Columns {
            read_iops: column(0),
            write_iops: column(1),
            read_bytes_per_s: column(2),
            write_bytes_per_s: column(3),
            read_latency_us: column(4),
            write_latency_us: column(5),
            queue_depth: column(6),
            used_bytes: column(7),
            capacity_bytes: column(8),
        };
        Graph { step, times, series, complete }
    }
}
