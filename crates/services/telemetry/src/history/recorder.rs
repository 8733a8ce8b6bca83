//! The last minutes of history, in memory.

use super::sample::{Key, Mean, Sample, sample_of};
use super::segment::{Segment, Series, Tier};
use crate::{Item, Snapshot};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Finished minutes that are kept: enough for an instance to fill the gap that a dead writer left.
const MINUTES_KEPT: usize = 5;
/// Volumes, and clients, with a sample for each second.
const DETAILED_MAX: usize = 100;
/// Further volumes and clients, with one sample for the minute.
const AVERAGED_MAX: usize = 5000;

struct Minute {
    detailed: Segment,
    volumes: usize,
    clients: usize,
    /// Averages, and how many seconds each has.
    averaged: BTreeMap<Key, (Mean, u64)>,
}

impl Minute {
    fn record(&mut self, snapshot: &Snapshot) {
        let slot = (snapshot.time % Tier::Seconds.span()) as usize;
        if (self.detailed.present >> slot) & 1 == 1 {
            return;
        }
        let pair = |item: &Item| (Key::new(item.scope, &item.id), sample_of(item));
        let servers = [&snapshot.hosts, &snapshot.disks, &snapshot.mds].into_iter().flatten();
        let mut samples: BTreeMap<Key, Sample> = servers.chain([&snapshot.cluster]).map(pair).collect();
        let mut clients: Vec<&Item> = snapshot.clients.iter().filter(|client| client.age_ms.is_some()).collect();
        clients.sort_by(|a, b| b.window.iops().total_cmp(&a.window.iops()));
        let volumes = snapshot.volumes.iter().filter(|it| it.window.iops() > 0.0 || it.window.queue_depth > 0.0);
        for (items, detailed) in [(clients, &mut self.clients), (volumes.collect(), &mut self.volumes)] {
            for (key, sample) in items.into_iter().map(pair) {
                let is_new = !self.detailed.series.contains_key(&key);
                if !is_new || *detailed < DETAILED_MAX {
                    *detailed += usize::from(is_new);
                    samples.insert(key, sample);
                } else if self.averaged.len() < AVERAGED_MAX || self.averaged.contains_key(&key) {
                    let (mean, seconds) = self.averaged.entry(key).or_default();
                    mean.add(&sample, 1);
                    *seconds += 1;
                }
            }
        }
        self.detailed.record(slot, &samples);
    }

    fn segment(&self, only: Option<Key>) -> Segment {
        let keys = only.map_or(Key(0)..=Key(u64::MAX), |key| key..=key);
        let Segment { tier, number, present, series } = &self.detailed;
        let averaged = self.averaged.range(keys.clone()).map(|(key, (mean, seconds))| {
            let mut mean = mean.clone();
            mean.add(&key.absent(), u64::from(present.count_ones()).saturating_sub(*seconds));
            (*key, Series::constant(&mean.get()))
        });
        let series = series.range(keys).map(|(key, series)| (*key, series.clone())).chain(averaged).collect();
        Segment { tier: *tier, number: *number, present: *present, series }
    }
}

#[derive(Default)]
pub struct Recorder {
    finished: VecDeque<Arc<Segment>>,
    current: Option<Minute>,
}

impl Recorder {
    /// Records a snapshot, unless no process has reported.
    pub fn record(&mut self, snapshot: &Snapshot) {
        if snapshot.cluster.age_ms.is_none() {
            return;
        }
        let number = snapshot.time / Tier::Seconds.span();
        if let Some(minute) = self.current.take_if(|minute| minute.detailed.number != number) {
            self.finished.push_back(Arc::new(minute.segment(None)));
            // Later minutes are from before the clock was set back.
            self.finished.retain(|segment| segment.number < number);
            self.finished.drain(..self.finished.len().saturating_sub(MINUTES_KEPT));
        }
        let detailed = Segment::new(Tier::Seconds, number);
        self.current
            .get_or_insert(Minute { detailed, volumes: 0, clients: 0, averaged: BTreeMap::new() })
            .record(snapshot);
    }

    /// The minutes in memory, oldest first. The present one has only the series `only`, if that is given.
    pub fn segments(&self, only: Option<Key>) -> Vec<Arc<Segment>> {
        self.finished.iter().cloned().chain(self.current.iter().map(|minute| Arc::new(minute.segment(only)))).collect()
    }
}
