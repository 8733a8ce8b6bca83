//! Catch-ups and verifications of mirrors that share one link with a rate and a delay, in virtual time.

use crate::{Checksums, DirtyMap, Effect, IoId, Log, Mirror, Verified};
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockReply, BlockResult, Extent};
use cairn_types::{Duration, Instant};
use std::collections::VecDeque;
use std::ops::Range;

const BLOCK: usize = 64 << 10;
const STEP: Duration = Duration::from_millis(10);
/// What a frame without data costs on the link.
const FRAME_SIZE: u64 = 100;

struct Pair {
    core: Mirror,
    primary: Vec<u8>,
    secondary: Vec<u8>,
    /// Reads of the primary that begin here fail.
    damage: Option<u64>,
}

enum Answer {
    Done(IoId, BlockResult),
    Alive(Instant),
    HasRound(u64),
}

struct World {
    now: Instant,
    pairs: Vec<Pair>,
    /// The bandwidth in bytes per second.
    rate: u64,
    round_trip: Duration,
    busy_until: Instant,
    answers: VecDeque<(Instant, usize, Answer)>,
    /// The longest time that a frame has waited for the link.
    wait_max: Duration,
}

fn span(offset: u64, len: u64) -> Range<usize> {
    offset as usize..(offset + len) as usize
}

fn apply(volume: &mut [u8], op: BlockOp) -> BlockReply {
    match op {
        BlockOp::Read { offset, len } => {
            return BlockReply::Data([Buf::copy_from(&volume[span(offset, len.into())])].into());
        }
        BlockOp::Extents { offset, len } => {
            let data = volume[span(offset, len)].iter().any(|byte| *byte != 0);
            return BlockReply::Extents(vec![Extent { offset, len, data }]);
        }
        BlockOp::Write { offset, data, .. } => volume[span(offset, data.len() as u64)].copy_from_slice(&data),
        BlockOp::Discard { offset, len } => volume[span(offset, len)].fill(0),
        _ => {}
    }
    BlockReply::Done
}

fn compare(volume: &[u8], offset: u64, data: &[u8]) -> BlockReply {
    let extent = |(offset, block): (u64, &[u8])| {
        let len = block.len() as u64;
        Extent { offset, len, data: volume[span(offset, len)] != *block }
    };
    BlockReply::Extents((offset..).step_by(BLOCK).zip(data.chunks(BLOCK)).map(extent).collect())
}

impl World {
    /// Linked mirrors whose logs say that everything may differ.
    fn new(volumes: Vec<(Vec<u8>, Vec<u8>)>, checksums: Checksums, rate: u64, round_trip: Duration) -> Self {
        let now = Instant(0) + Duration::from_secs(60);
        let pair = |(primary, secondary): (Vec<u8>, Vec<u8>)| {
            let log = Log { dirty: DirtyMap::everything(), ..Log::default() };
            let mut core = Mirror::new(now, primary.len() as u64, 1 << 20, log);
            core.set_turn(now, None);
            core.set_checksums(checksums);
            core.linked(now, &DirtyMap::default(), None);
            Pair { core, primary, secondary, damage: None }
        };
        let pairs = volumes.into_iter().map(pair).collect();
        let answers = VecDeque::new();
        Self { now, pairs, rate, round_trip, busy_until: now, answers, wait_max: Duration::ZERO }
    }

    fn carry_out(&mut self, index: usize) {
        let now = self.now;
        let pair = &mut self.pairs[index];
        while let Some(effect) = pair.core.next_effect() {
            let (size, answer) = match effect {
                Effect::Local(id, op) => {
                    let result = match op {
                        BlockOp::Read { offset, .. } if pair.damage == Some(offset) => {
                            Err(BlockError::Damaged { offset, detail: String::new() })
                        }
                        op => Ok(apply(&mut pair.primary, op)),
                    };
                    pair.core.local_done(now, id, result);
                    continue;
                }
                Effect::Save(_) => {
                    pair.core.saved(now);
                    continue;
                }
                Effect::Remote(id, op) => {
                    let size = if let BlockOp::Write { data, .. } = &op { data.len() as u64 } else { 0 };
                    (size, Answer::Done(id, Ok(apply(&mut pair.secondary, op))))
                }
                Effect::Compare(id, offset, data) => {
                    (256, Answer::Done(id, Ok(compare(&pair.secondary, offset, &data))))
                }
                Effect::Heartbeat(sent) => (0, Answer::Alive(sent)),
                Effect::Announce(round, _) => (0, Answer::HasRound(round)),
                other => panic!("{other:?}"),
            };
            self.wait_max = self.wait_max.max(self.busy_until.saturating_since(now));
            let time = Duration::from_nanos((size + FRAME_SIZE) * 1_000_000_000 / self.rate);
            self.busy_until = self.busy_until.max(now) + time;
            self.answers.push_back((self.busy_until + self.round_trip, index, answer));
        }
    }

    /// Gives the first four mirrors that want it a turn, with `limit` for each. Returns the time until `is_done`.
    fn run(&mut self, limit: u64, is_done: impl Fn(&Mirror) -> bool) -> Duration {
        let begun = self.now;
        while !self.pairs.iter().all(|pair| is_done(&pair.core)) {
            self.now = self.now + STEP;
            assert!(self.now.saturating_since(begun) < Duration::from_secs(300), "it does not end");
            while self.answers.front().is_some_and(|answer| answer.0 <= self.now) {
                let (_, index, answer) = self.answers.pop_front().unwrap();
                let core = &mut self.pairs[index].core;
                match answer {
                    Answer::Done(id, result) => core.remote_done(self.now, id, result),
                    Answer::Alive(sent) => core.heartbeat_answered(self.now, sent),
                    Answer::HasRound(round) => core.announced(round),
                }
            }
            let mut turns = 0;
            for index in 0..self.pairs.len() {
                let core = &mut self.pairs[index].core;
                turns += usize::from(core.wants_turn());
                core.set_turn(self.now, (core.wants_turn() && turns <= 4).then_some(limit));
                core.tick(self.now);
                self.carry_out(index);
            }
        }
        self.now.saturating_since(begun)
    }

    fn are_equal(&self) -> bool {
        self.pairs.iter().all(|pair| pair.primary == pair.secondary)
    }

    /// One mirror of 3 MiB that is in sync. Its last region is a hole.
    fn settled() -> Self {
        let content = [vec![1; 2 << 20], vec![0; 1 << 20]].concat();
        let mut world = Self::new(vec![(content.clone(), content)], Checksums::Always, 10 << 20, STEP);
        world.run(0, Mirror::is_settled);
        world
    }

    fn verify(&mut self) -> Verified {
        self.pairs[0].core.verify(self.now, Some(Verified::default()));
        self.run(0, |core| core.is_settled() && core.verified().is_some_and(|progress| progress.offset == core.size()));
        self.pairs[0].core.verified().unwrap()
    }
}

fn first_copies(count: usize, size: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
    vec![(vec![1; size], vec![0; size]); count]
}

#[test]
fn a_hundred_mirrors_get_in_sync_over_five_megabits_and_leave_the_queue_short() {
    let mut world = World::new(first_copies(100, 256 << 10), Checksums::AfterFirstCopy, 625_000, 2 * STEP);
    // Their data takes 42 s. A link that is dropped ends the test.
    let took = world.run(0, Mirror::is_in_sync);
    assert!(world.are_equal() && took < Duration::from_secs(55), "{took:?}");
    assert!(world.wait_max < Duration::from_secs(1), "{:?}", world.wait_max);
}

#[test]
fn a_long_round_trip_is_not_taken_for_a_queue() {
    for checksums in [Checksums::AfterFirstCopy, Checksums::Always] {
        let mut world = World::new(first_copies(1, 16 << 20), checksums, 10 << 20, Duration::from_secs(1));
        // The smallest window would need 256 s, and a request for each block that differs 64 s.
        let took = world.run(0, Mirror::is_in_sync);
        assert!(world.are_equal() && took < Duration::from_secs(40), "{took:?}");
    }
}

#[test]
fn a_single_region_fills_a_link_with_a_long_round_trip() {
    for checksums in [Checksums::AfterFirstCopy, Checksums::Always] {
        let mut world = World::new(first_copies(1, 1 << 20), checksums, 625_000, Duration::from_secs(1));
        // One piece at a time would need 19 s.
        let took = world.run(0, Mirror::is_in_sync);
        assert!(world.are_equal() && took < Duration::from_secs(15), "{took:?}");
    }
}

#[test]
fn a_catch_up_keeps_to_its_limit() {
    let mut world = World::new(first_copies(1, 2 << 20), Checksums::AfterFirstCopy, 100 << 20, STEP);
    let took = world.run(128 << 10, Mirror::is_in_sync);
    assert!((14..18).contains(&took.as_secs()), "{took:?}");
}

#[test]
fn a_comparison_sends_only_the_blocks_that_differ() {
    let primary = vec![1; 4 << 20];
    let mut secondary = vec![1; 4 << 20];
    secondary[5] = 2;
    secondary[3 << 20] = 0;
    let mut world = World::new(vec![(primary, secondary)], Checksums::Always, 10 << 20, STEP);
    world.run(0, Mirror::is_in_sync);
    assert!(world.are_equal());
    assert_eq!(world.pairs[0].core.copied_size(), 2 * BLOCK as u64);
}

#[test]
fn a_verification_repairs_data_and_holes_without_ending_the_round() {
    let mut world = World::settled();
    assert_eq!(world.verify().differing_size, 0);
    world.pairs[0].secondary[BLOCK] = 9;
    world.pairs[0].secondary[5 << 19] = 9;
    assert_eq!(world.verify().differing_size, 2 * BLOCK as u64);
    assert!(world.are_equal());
    assert_eq!(world.pairs[0].core.round, 1);
}

#[test]
fn a_verification_leaves_the_secondary_alone_where_the_primary_is_damaged() {
    let mut world = World::settled();
    world.pairs[0].damage = Some(0);
    world.pairs[0].primary[0] = 9;
    let verified = world.verify();
    assert_eq!((verified.differing_size, verified.unreadable_size), (0, 512 << 10));
    assert_eq!(world.pairs[0].secondary[0], 1);
}

#[test]
fn a_request_that_is_still_arriving_keeps_its_link() {
    let mut core = super::in_sync(None);
    let mut now = super::NOW;
    core.submit(now, super::write(0));
    core.saved(now);
    for _ in 0..30 {
        now = now + Duration::from_secs(1);
        core.progressed(now);
        core.tick(now);
    }
    assert!(core.is_linked());
    core.tick(now + Duration::from_secs(5));
    assert!(!core.is_linked());
}
