//! Load shapes, and the loop that drives a volume with one through the client library.

use super::interrupt;
use super::report::Figures;
use anyhow::{Context, Result};
use cairn_client::{LocalClient, LocalVolume, SizeRule};
use cairn_env::block::{BlockDevice, BlockError, BlockOp};
use cairn_env::{Buf, BufMut};
use cairn_stdx::Rng;
use cairn_wire::mds::LeaseMode;
use futures::{StreamExt, TryStreamExt};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Reads, writes or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Read,
    Write,
    /// This many reads in a hundred.
    Mixed(u8),
}

/// What to do to a device.
#[derive(Clone, Debug)]
pub struct Shape {
    pub direction: Direction,
    /// Uniformly random offsets, or one after the other.
    pub random: bool,
    pub block_size: usize,
    /// Operations in flight, of all jobs together.
    pub depth: u32,
    /// Jobs, each with a part of the device for itself.
    pub jobs: u32,
    pub duration: Duration,
    /// Flushes after this many writes; 0 never flushes.
    pub fsync_every: u32,
}

impl Shape {
    /// Random operations of 4 KiB.
    pub fn random(direction: Direction, depth: u32) -> Self {
        Self {
            direction,
            random: true,
            block_size: 4096,
            depth,
            jobs: 1,
            duration: Duration::from_secs(3),
            fsync_every: 0,
        }
    }

    pub fn sequential(direction: Direction, block_size: usize, depth: u32) -> Self {
        Self { direction, random: false, block_size, depth, jobs: 1, duration: Duration::from_secs(3), fsync_every: 0 }
    }

    /// The offsets of a run over a device of `size` bytes.
    pub fn offsets(&self, size: u64, seed: u64) -> Offsets {
        let jobs = self.jobs.max(1) as usize;
        let count = (size / self.block_size as u64 / jobs as u64).max(1);
        let random = self.random.then(|| Rng::new(seed));
        Offsets { random, count, next: vec![0; jobs], job: 0, block_size: self.block_size as u64 }
    }

    /// Whether the next operation writes.
    pub fn is_write(&self, rng: &mut Rng) -> bool {
        match self.direction {
            Direction::Read => false,
            Direction::Write => true,
            Direction::Mixed(reads) => !rng.chance(u64::from(reads), 100),
        }
    }
}

pub struct Offsets {
    random: Option<Rng>,
    /// Blocks of one job.
    count: u64,
    /// Where each job is.
    next: Vec<u64>,
    /// Whose turn it is.
    job: usize,
    block_size: u64,
}

impl Offsets {
    /// The next offset in bytes.
    pub fn next_offset(&mut self) -> u64 {
        self.job = (self.job + 1) % self.next.len();
        let next = &mut self.next[self.job];
        *next = match &mut self.random {
            Some(rng) => rng.below(self.count),
            None => (*next + 1) % self.count,
        };
        (self.job as u64 * self.count + *next) * self.block_size
    }
}

struct Run {
    volume: Rc<dyn BlockDevice>,
    shape: Shape,
    offsets: Offsets,
    rng: Rng,
    data: Buf,
    latency: hdrhistogram::Histogram<u64>,
    begun: Instant,
    done: u64,
    seconds: Seconds,
    in_flight: u32,
    error: Option<BlockError>,
    over: Rc<Cell<bool>>,
    finished: Rc<Notify>,
}

/// Drives `volume` with `shape`: each completion starts the next operation, no task hop between.
pub async fn drive(volume: &(impl BlockDevice + Clone + 'static), shape: &Shape, span: u64) -> Result<Figures> {
    drive_until(volume, shape, span, &Rc::default()).await
}

/// The same until it is `over`, if that comes before the end of the shape's duration.
pub async fn drive_until(
    volume: &(impl BlockDevice + Clone + 'static),
    shape: &Shape,
    span: u64,
    over: &Rc<Cell<bool>>,
) -> Result<Figures> {
    let Samples { latency, operations, elapsed, seconds } = sample(volume, shape, span, over).await?;
    let figures = Figures::new(&latency, operations, elapsed, shape.block_size);
    Ok(Figures { slowest_second: seconds.slowest_share(), ..figures })
}

/// What one run recorded, in a form that can be added to that of others.
pub(super) struct Samples {
    /// Latencies are recorded in nanoseconds.
    pub latency: hdrhistogram::Histogram<u64>,
    pub operations: u64,
    pub elapsed: Duration,
    pub seconds: Seconds,
}

/// The operations that ended in each second of a run.
#[derive(Clone, Default)]
pub(super) struct Seconds(Vec<u64>);

impl Seconds {
    pub fn count(&mut self, elapsed: Duration) {
        let second = elapsed.as_secs() as usize;
        if self.0.len() <= second {
            self.0.resize(second + 1, 0);
        }
        self.0[second] += 1;
    }

    /// The rate in the slowest whole second, as a share of the median. It takes three of them.
    pub fn slowest_share(&self) -> Option<f64> {
        let mut whole = self.0.split_last().filter(|(_, whole)| whole.len() >= 3)?.1.to_vec();
        whole.sort_unstable();
        Some(whole[0] as f64 / whole[whole.len() / 2].max(1) as f64)
    }
}

pub(super) async fn sample(
    volume: &(impl BlockDevice + Clone + 'static),
    shape: &Shape,
    span: u64,
    over: &Rc<Cell<bool>>,
) -> Result<Samples> {
    let mut data = BufMut::zeroed(shape.block_size);
    Rng::new(3).fill(&mut data);
    let finished = Rc::new(Notify::new());
    let run = Rc::new(RefCell::new(Run {
        volume: Rc::new(volume.clone()),
        offsets: shape.offsets(span.min(volume.size()), 23),
        shape: shape.clone(),
        rng: Rng::new(29),
        data: data.freeze(),
        latency: super::report::histogram()?,
        begun: Instant::now(),
        done: 0,
        seconds: Seconds::default(),
        in_flight: 0,
        error: None,
        over: over.clone(),
        finished: finished.clone(),
    }));
    for _ in 0..shape.depth {
        start_one(&run);
    }
    finished.notified().await;
    interrupt::check()?;
    let run = run.borrow();
    if let Some(error) = &run.error {
        return Err(error.clone()).context("an operation of the benchmark failed");
    }
    Ok(Samples {
        latency: run.latency.clone(),
        operations: run.done,
        elapsed: run.begun.elapsed(),
        seconds: run.seconds.clone(),
    })
}

fn start_one(run: &Rc<RefCell<Run>>) {
    let (volume, op, flush) = {
        let mut state = run.borrow_mut();
        let is_stopped = state.over.get() || state.error.is_some() || interrupt::check().is_err();
        if state.begun.elapsed() >= state.shape.duration || is_stopped {
            if state.in_flight == 0 {
                state.finished.notify_one();
            }
            return;
        }
        state.in_flight += 1;
        let offset = state.offsets.next_offset();
        let Run { shape, rng, data, .. } = &mut *state;
        let write = shape.is_write(rng);
        let op = if write {
            BlockOp::Write { offset, data: data.clone(), fua: false }
        } else {
            BlockOp::Read { offset, len: shape.block_size as u32 }
        };
        let every = u64::from(state.shape.fsync_every);
        let flush = write && every > 0 && (state.done + 1).is_multiple_of(every);
        (state.volume.clone(), op, flush)
    };
    let start = Instant::now();
    let again = run.clone();
    let device = volume.clone();
    volume.submit(
        op,
        Box::new(move |result| match result {
            Ok(_) if flush => {
                let inner = again.clone();
                device.submit(BlockOp::Flush, Box::new(move |result| finish_one(&inner, start, result.err())));
            }
            result => finish_one(&again, start, result.err()),
        }),
    );
}

fn finish_one(run: &Rc<RefCell<Run>>, start: Instant, error: Option<BlockError>) {
    {
        let mut state = run.borrow_mut();
        state.in_flight -= 1;
        state.done += 1;
        let now = Instant::now();
        let elapsed = now - state.begun;
        state.seconds.count(elapsed);
        state.latency.saturating_record((now - start).as_nanos() as u64);
        if error.is_some() {
            state.error = error;
        }
    }
    start_one(run);
}

/// Writes every byte of the first `span` bytes, so that reads find data and writes overwrite.
pub async fn fill(volume: &impl BlockDevice, span: u64) -> Result<()> {
    let mut data = BufMut::zeroed(1 << 20);
    Rng::new(11).fill(&mut data);
    let data = data.freeze();
    for offset in (0..span).step_by(1 << 20) {
        interrupt::check()?;
        run(volume, BlockOp::Write { offset, data: data.clone(), fua: false }).await?;
    }
    run(volume, BlockOp::Flush).await?;
    Ok(())
}

/// Writes each block of 4 KiB in the first `span` bytes once, in a random order.
pub async fn overwrite_at_random(volume: &impl BlockDevice, span: u64) -> Result<()> {
    let shape = Shape::random(Direction::Write, 32);
    let mut rng = Rng::new(13);
    let mut data = BufMut::zeroed(shape.block_size);
    rng.fill(&mut data);
    let data = data.freeze();
    let mut offsets: Vec<u64> = (0..span).step_by(shape.block_size).collect();
    rng.shuffle(&mut offsets);
    let writes = futures::stream::iter(offsets)
        .map(|offset| run(volume, BlockOp::Write { offset, data: data.clone(), fua: false }));
    writes.buffer_unordered(shape.depth as usize).try_for_each(async |()| interrupt::check()).await?;
    run(volume, BlockOp::Flush).await
}

async fn run(device: &impl BlockDevice, op: BlockOp) -> Result<()> {
    let (done, ended) = tokio::sync::oneshot::channel();
    device.submit(op, Box::new(move |result| drop(done.send(result))));
    ended.await??;
    Ok(())
}

/// Opens the volume called `name`.
pub async fn open(client: &LocalClient, name: &str) -> Result<LocalVolume> {
    let info = cairn_command::context::volume(client, name).await?;
    Ok(client.open(info.volume, LeaseMode::Exclusive, SizeRule::Fixed).await?)
}

/// Gives a volume back, and waits until it is.
pub async fn release(volume: LocalVolume) {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    volume.release_with(move || sender.send(()).unwrap_or(()));
    let _ = receiver.await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_job_goes_through_a_part_of_its_own() {
        let shape = Shape { jobs: 2, ..Shape::sequential(Direction::Write, 4096, 2) };
        let mut offsets = shape.offsets(6 * 4096, 1);
        let blocks: Vec<u64> = (0..8).map(|_| offsets.next_offset() / 4096).collect();
        assert_eq!(blocks, [4, 1, 5, 2, 3, 0, 4, 1]);
    }
}
