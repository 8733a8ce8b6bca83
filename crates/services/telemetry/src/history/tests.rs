//! Recording, storing and querying history, on a device in memory.

use super::archive::{Archive, CHUNK_SIZE, Limit, RING_SIZE, Ring, VOLUME_SIZE};
use super::query::Reading;
use super::recorder::Recorder;
use super::sample::{Key, UNKNOWN};
use super::segment::{Segment, Tier};
use super::{Graph, Query, Settings};
use crate::{Item, Rates, Scope, Snapshot};
use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp, BlockReply};
use futures::executor::block_on;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

const BLOCK: u64 = 4096;
const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
/// A midnight in 2027.
const START: u64 = 21_000 * DAY;
const UNLIMITED: [Limit; 3] = [Limit { bytes: u64::MAX, segments: u64::MAX }; 3];

#[derive(Clone, Default)]
struct Memory {
    blocks: RefCell<BTreeMap<u64, Vec<u8>>>,
    /// Blocks that are still written before every write fails.
    writes_left: Cell<Option<usize>>,
}

/// The block, the range within it, and the range within the request, for each block of a request.
fn pieces(offset: u64, len: u64) -> impl Iterator<Item = (u64, Range<usize>, Range<usize>)> {
    (offset / BLOCK..(offset + len).div_ceil(BLOCK)).map(move |block| {
        let start = offset.max(block * BLOCK);
        let end = (offset + len).min((block + 1) * BLOCK);
        let from = |base: u64| (start - base) as usize..(end - base) as usize;
        (block, from(block * BLOCK), from(offset))
    })
}

impl BlockDevice for Memory {
    fn size(&self) -> u64 {
        VOLUME_SIZE
    }

    fn read_only(&self) -> bool {
        false
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        let mut blocks = self.blocks.borrow_mut();
        match op {
            BlockOp::Read { offset, len } => {
                let mut bytes = vec![0; len as usize];
                for (block, within, part) in pieces(offset, len.into()) {
                    blocks.get(&block).iter().for_each(|it| bytes[part.clone()].copy_from_slice(&it[within.clone()]));
                }
                return done(Ok(BlockReply::Data([Buf::copy_from(&bytes)].into())));
            }
            BlockOp::Write { offset, data, .. } => {
                for (block, within, part) in pieces(offset, data.len() as u64) {
                    if self.writes_left.replace(self.writes_left.get().map(|left| left.saturating_sub(1))) == Some(0) {
                        return done(Err(BlockError::Fenced));
                    }
                    blocks.entry(block).or_insert_with(|| vec![0; BLOCK as usize])[within]
                        .copy_from_slice(&data[..][part]);
                }
            }
            BlockOp::Discard { offset, len } => {
                blocks.retain(|block, _| !(offset..offset + len).contains(&(block * BLOCK)))
            }
            other => panic!("{other:?}"),
        }
        done(Ok(BlockReply::Done));
    }
}

impl Memory {
    fn update(&self, now: u64, segments: &[Arc<Segment>], limits: [Limit; 3]) -> Result<(), BlockError> {
        block_on(async { Archive::open(self).await?.update(now, segments, limits).await })
    }

    fn graph(&self, scope: Scope, id: &str, times: Range<u64>, points: u64) -> Graph {
        let query = Query { scope, id: id.to_owned(), from: times.start, to: times.end - 1, points };
        let mut reading = Reading::new(&query, &[]);
        block_on(async { reading.read(&Archive::open(self).await?).await }).unwrap();
        reading.graph(true)
    }

    fn iops(&self, times: Range<u64>, points: u64) -> (u64, Vec<Option<f32>>) {
        let graph = self.graph(Scope::Cluster, "", times, points);
        (graph.step, graph.series.read_iops)
    }

    /// Stores one sample in each of these minutes: the number of its hour since the start.
    fn fill(&self, minutes: impl Iterator<Item = u64>, limits: [Limit; 3]) {
        for minute in minutes {
            let time = START + minute * 60;
            self.update(time, &recorded(time..time + 1, |_| (minute / 60) as f64), limits).unwrap();
        }
    }
}

fn item(scope: Scope, id: impl ToString, iops: f64) -> Item {
    // A read takes as many microseconds as there are reads.
    let rates = Rates { read_iops: iops, read_us_per_s: iops * iops, ..Rates::default() };
    Item { age_ms: Some(0), second: rates, window: rates, ..Item::new(scope, id, "") }
}

fn recorded(times: Range<u64>, iops: impl Fn(u64) -> f64) -> Vec<Arc<Segment>> {
    let mut recorder = Recorder::default();
    for time in times {
        recorder.record(&Snapshot { time, cluster: item(Scope::Cluster, "", iops(time)), ..Snapshot::default() });
    }
    recorder.segments(None)
}

#[test]
fn two_writers_of_one_minute_both_keep_their_seconds_and_the_gap_stays() {
    let device = Memory::default();
    device.update(START, &recorded(START + 57..START + 61, |_| 1.0), UNLIMITED).unwrap();
    device.update(START, &recorded(START + 62..START + 64, |_| 3.0), UNLIMITED).unwrap();
    let one = Some(1.0);
    let three = Some(3.0);
    assert_eq!(device.iops(START + 56..START + 64, 100), (1, vec![None, one, one, one, one, None, three, three]));
    let graph = device.graph(Scope::Cluster, "", START + 60..START + 65, 1);
    assert_eq!((graph.step, graph.series.read_iops[0]), (4, Some(7.0 / 3.0)));
    assert_eq!(graph.series.read_latency_us[0], Some(19.0 / 7.0), "weighted by operations");
    assert_eq!(graph.series.write_latency_us[0], None);
}

#[test]
fn the_hundred_busiest_volumes_have_seconds_and_the_others_a_minute() {
    let device = Memory::default();
    let mut recorder = Recorder::default();
    for second in 0..4 {
        let volumes = (0..102).filter(|_| second < 2).map(|id| item(Scope::Volume, id, f64::from(200 - id)));
        let cluster = item(Scope::Cluster, "", 0.0);
        recorder.record(&Snapshot { time: START + second, cluster, volumes: volumes.collect(), ..Snapshot::default() });
    }
    device.update(START, &recorder.segments(None), UNLIMITED).unwrap();
    let iops = |scope, id| device.graph(scope, id, START + 1..START + 5, 10).series.read_iops;
    assert_eq!(iops(Scope::Volume, "99"), [Some(101.0), Some(0.0), Some(0.0), None]);
    assert_eq!(iops(Scope::Volume, "100"), [Some(50.0), Some(50.0), Some(50.0), None]);
    assert_eq!(iops(Scope::Volume, "500"), [Some(0.0), Some(0.0), Some(0.0), None], "an idle volume");
    assert_eq!(iops(Scope::Disk, "99"), [None; 4]);
}

#[test]
fn expired_seconds_and_minutes_are_answered_from_the_coarser_tiers() {
    let device = Memory::default();
    let mut limits = UNLIMITED;
    limits[0].bytes = 8 * BLOCK;
    limits[1].bytes = 26 * BLOCK;
    device.fill((0..=50 * 60).step_by(30), limits);
    let hours: Vec<_> = (0..=50u8).map(|hour| Some(f32::from(hour))).collect();
    assert_eq!(device.iops(START..START + 50 * HOUR + 1, 50), (HOUR, hours), "from all three tiers");
    let hour = |number: u64| START + number * HOUR..START + number * HOUR + 120;
    assert_eq!(device.iops(hour(2), 1000), (HOUR, vec![Some(2.0)]));
    assert_eq!(device.iops(hour(30), 1000), (60, vec![Some(30.0), None]));
    let (step, seconds) = device.iops(hour(49), 1000);
    assert_eq!((step, seconds.len(), &seconds[..2]), (1, 120, &[Some(49.0), None][..]));
    let in_rings = device.blocks.borrow().range(CHUNK_SIZE / BLOCK..).count();
    assert_eq!(in_rings, 8 + 26 + 2, "the space limits hold");
}

#[test]
fn retention_counts_segments_so_that_a_wrong_clock_deletes_nothing() {
    let device = Memory::default();
    let mut limits = UNLIMITED;
    limits[0].segments = 5;
    device.fill([0, 1, 2, 3, 70].into_iter(), limits);
    device.update(START + 3000 * DAY, &[], limits).unwrap();
    assert_eq!(device.iops(START..START + 1, 1), (1, vec![Some(0.0)]));
    device.fill([71, 130, 190].into_iter(), limits);
    assert_eq!(device.iops(START + 120..START + 121, 1), (60, vec![Some(0.0)]), "it has expired");
    assert_eq!(device.iops(START + 180..START + 181, 1), (1, vec![Some(0.0)]));
    assert_eq!(device.iops(START + 2 * HOUR..START + 3 * HOUR + 1, 6).1[1], Some(2.0), "averaging goes on");
}

#[test]
fn a_crash_at_any_block_loses_at_most_the_minute_that_was_being_written() {
    let minute = |seconds: u64| {
        let mut segment = Segment::new(Tier::Seconds, START / 60 + 1);
        for second in 0..seconds {
            let sample = |id: u64| (Key::new(Scope::Disk, &id.to_string()), [(second + id) as f32; 9]);
            segment.record(second as usize, &(0..seconds).map(sample).collect());
        }
        [Arc::new(segment)]
    };
    let before = Memory::default();
    before.fill(0..1, UNLIMITED);
    before.update(START, &minute(3), UNLIMITED).unwrap();
    for blocks in 0.. {
        let device = Memory { writes_left: Some(blocks).into(), ..before.clone() };
        let outcome = device.update(START, &minute(6), UNLIMITED);
        assert_eq!(device.iops(START..START + 1, 1).1, [Some(0.0)]);
        let found = || device.graph(Scope::Disk, "2", START + 60..START + 66, 10).series.read_iops;
        assert!(found().iter().zip(2u8..).all(|(value, right)| value.is_none_or(|it| it == f32::from(right))));
        device.writes_left.set(None);
        device.update(START, &minute(6), UNLIMITED).unwrap();
        assert_eq!(found().iter().flatten().count(), 6);
        if outcome.is_ok() {
            return assert!(blocks > 3);
        }
    }
}

#[test]
fn a_ring_wraps_around_at_its_end() {
    let device = Memory::default();
    let near_end = Ring { head: RING_SIZE - BLOCK, tail: RING_SIZE - BLOCK, built: 0 };
    let mut header = postcard::to_vec(&(*b"CAIRNMH1", [near_end; 3])).unwrap();
    header.resize(BLOCK as usize, 0);
    device.blocks.borrow_mut().insert(0, header);
    device.fill(0..4, [Limit { bytes: 2 * BLOCK, segments: 9 }; 3]);
    assert_eq!(device.iops(START..START + 240, 4).1, [None, None, Some(0.0), Some(0.0)]);
    let used: Vec<u64> = device.blocks.borrow().range(CHUNK_SIZE / BLOCK..).map(|(block, _)| *block).collect();
    assert_eq!(used, [CHUNK_SIZE / BLOCK + 1, CHUNK_SIZE / BLOCK + 2]);
}

#[test]
fn a_volume_with_other_content_is_left_alone() {
    let device = Memory::default();
    device.blocks.borrow_mut().insert(0, vec![7; BLOCK as usize]);
    let error = device.update(START, &recorded(START..START + 1, |_| 1.0), UNLIMITED).unwrap_err();
    assert!(error.to_string().contains("does not hold a history") && device.blocks.borrow().len() == 1);
}

#[test]
fn any_range_gives_a_bounded_graph() {
    let device = Memory::default();
    device.fill(0..1, UNLIMITED);
    for (times, points) in [(0..u64::MAX, u64::MAX), (0..1, 0), (u64::MAX - 1..u64::MAX, 5), (0..START + 1, 2000)] {
        assert!((1..=2002).contains(&device.iops(times, points).1.len()));
    }
}

#[test]
fn the_stored_forms_do_not_change() {
    let mut segment = Segment::new(Tier::Seconds, 1);
    let mut sample = UNKNOWN;
    sample[0] = 1.0;
    segment.record(2, &[(Key::new(Scope::Disk, "1025"), sample)].into());
    let device = Memory::default();
    device.update(60, &[Arc::new(segment)], UNLIMITED).unwrap();
    let hex = |(block, bytes): (&u64, &Vec<u8>)| {
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        bytes[..=end].iter().fold(format!("{block}:"), |text, byte| format!("{text}{byte:02x}"))
    };
    let blocks = [
        "0:434149524e4d48318020".to_owned(),
        format!("512:{}010000003d000000100000009d9e7186000000000000000004", "00".repeat(32)),
        format!("4096:01c5c195fb8387fa8d022d9ef1a9c20e010000803f{}", "010000c07f".repeat(8)),
    ];
    assert_eq!(device.blocks.borrow().iter().map(hex).collect::<Vec<_>>(), blocks);
    let stored = r#"{"space_bytes":16777216,"per_second_seconds":null,"per_minute_seconds":172800}"#;
    let settings: Settings = serde_json::from_str(stored).unwrap();
    assert_eq!((settings.space(0), settings.retention(), settings.validate()), (16 << 20, (7 * DAY, 2 * DAY), Ok(())));
}

#[test]
fn a_damaged_byte_anywhere_causes_no_panic_and_no_invented_value() {
    let intact = Memory::default();
    intact.fill([60, 61, 130].into_iter(), UNLIMITED);
    let used = |(block, bytes): (&u64, &Vec<u8>)| {
        let first = bytes.iter().position(|it| *it != 0);
        let last = bytes.iter().rposition(|it| *it != 0);
        (*block, first.unwrap_or(0)..=last.unwrap_or(0))
    };
    let places: Vec<_> = intact.blocks.borrow().iter().map(used).collect();
    for (block, at) in places.into_iter().flat_map(|(block, range)| range.take(96).map(move |at| (block, at))) {
        let device = intact.clone();
        device.blocks.borrow_mut().get_mut(&block).unwrap()[at] ^= 0xd5;
        let query =
            Query { scope: Scope::Cluster, id: String::new(), from: START + HOUR, to: START + 3 * HOUR, points: 9 };
        let mut reading = Reading::new(&query, &[]);
        let _ = block_on(async { reading.read(&Archive::open(&device).await?).await });
        assert!(reading.graph(true).series.read_iops.iter().flatten().all(|iops| (1.0..=2.0).contains(iops)));
        let _ = device.update(START + 131 * 60, &recorded(START + 131 * 60..START + 131 * 60 + 1, |_| 2.0), UNLIMITED);
    }
}
