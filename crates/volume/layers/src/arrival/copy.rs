//! The filler: it copies in the order of the addresses, and commits its cursor behind what is durable.

use super::Source;
use super::content::Content;
use super::pace::Pace;
use crate::blocks::{self, Blocks, PIECE, Stored, WINDOW, marker_block};
use crate::open_layer::{OpenLayer, WriteMode};
use crate::read::{Cancel, FrozenStack, View};
use crate::{Cluster, Error};
use cairn_env::block::{BlockError, BlockOp, BlockReply, BlockResult, Extent};
use cairn_macros::boxed;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE_U64, Duration, Instant};
use cairn_wire::layer_header::{LayerHeader, StripeHeader};
use cairn_wire::mds::LeaseMode;
use cairn_wire::mds::arrivals::{ArrivalInfo, Progress, Remedy, Server};
use cairn_wire::mds::ask;
use cairn_wire::mds::encryption::Encryption;
use cairn_wire::mds::layers::ChainOf;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, TryStreamExt};
use std::cell::Cell;
use std::rc::Rc;

/// The work of at most this long is repeated after a crash.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);
/// The pause of a copy that has met damage, or a full cluster.
const OBSTACLE_PAUSE: Duration = Duration::from_secs(5);
/// A source that is opened again is compared in so many places, each of so many blocks.
const SAMPLES: u64 = 32;
const SAMPLE_BLOCKS: u64 = 16;
/// Most runs in the answer to a question about extents. The rest then counts as data.
const ANSWER_RUNS_MAX: usize = 8192;

/// A position of the copy: all blocks below `block` are written, with `done` bytes of data.
#[derive(Clone, Copy)]
struct Position {
    block: u64,
    done: u64,
}

/// The holder of an arriving layer. The caller has claimed the arrival.
pub struct Filler {
    content: Content,
    target: Rc<OpenLayer>,
    /// What has arrived, over the layer's ancestors.
    view: View,
    header: LayerHeader,
    server: Option<Server>,
    pace: Pace,
    reached: Cell<Position>,
    committed: Cell<Position>,
    /// When the rate was last measured, and the bytes that were done then.
    measured: Cell<(Instant, u64)>,
    total: Cell<Option<u64>>,
}

impl Filler {
    /// Takes the layer, and checks that `source` is the one from which it has arrived so far. Without a source, the
    /// layer will end with zeros, or as its parent if it `keeps_parent`. `server` is where the caller passes reads on
    /// to [`Filler::answer`].
    ///
    /// # Errors
    /// [`Error::Failed`] for another source, and those of the cluster and the source.
    #[boxed]
    pub async fn open(
        cluster: &Cluster,
        info: &ArrivalInfo,
        source: Option<Box<dyn Source>>,
        keeps_parent: bool,
        server: Server,
    ) -> Result<Self, Error> {
        let of = ChainOf::Layer(info.layer);
        let target =
            Rc::new(OpenLayer::open(cluster, cluster.chain(of).await?.layers[0].data, LeaseMode::Exclusive).await?);
        let chain = cluster.chain(of).await?;
        let layer = chain.layers[0].clone();
        let (Some(cursor), Some(marker)) = (layer.state.cursor(), chain.marker) else { return Err(Error::Stale) };
        if let Some(size) = source.as_ref().map(|source| source.size()).filter(|size| *size != layer.size) {
            return Err(Error::Failed(format!("the source has {size} bytes, and had {}", layer.size)));
        }
        let cipher =
            match Encryption::of_marker(&marker).filter(|_| source.as_ref().is_some_and(|it| !it.is_ciphertext())) {
                Some(encryption) => Some(cluster.backend().cipher(encryption).await?),
                None => None,
            };
        let marker_block = marker_block(&marker);
        target.join_chain(layer.parent.and(Some(&marker_block)));
        let frozen = FrozenStack::empty().updated(cluster, &chain.layers[1..], chain.chunk_size, &Cancel::default());
        let plan = &info.arrival.plan;
        let start = Position { block: cursor / BLOCK_SIZE_U64, done: info.arrival.progress.done };
        let filler = Self {
            view: View { open: vec![Rc::clone(&target)], frozen, marker: Some(marker_block) },
            target,
            header: LayerHeader::of(&layer, marker),
            server: source.is_some().then_some(server),
            pace: Pace::new(source.as_ref().map_or(BLOCK_SIZE_U64, |it| it.read_size_min()), plan.bandwidth_limit),
            reached: Cell::new(start),
            committed: Cell::new(start),
            measured: Cell::new((cluster.backend().now(), start.done)),
            total: Cell::new(None),
            content: Content {
                cluster: cluster.clone(),
                source,
                cipher,
                layer,
                keeps_parent,
                salvages: plan.remedy == Remedy::Salvage,
            },
        };
        if filler.server.is_some() && !planted!("changed_source_is_trusted") {
            filler.compare_samples().await?;
        }
        Ok(filler)
    }

    /// Gives the layer back, although answers may still be under way.
    pub fn stop(&self) {
        self.target.lease.release(Box::new(|| ()));
    }

    fn cluster(&self) -> &Cluster {
        &self.content.cluster
    }

    fn end(&self) -> u64 {
        self.header.span / BLOCK_SIZE_U64
    }

    /// Compares the first data after evenly spaced addresses.
    async fn compare_samples(&self) -> Result<(), Error> {
        let arrived = self.committed.get().block;
        let mut start = 0;
        for sample in 0..SAMPLES {
            start = start.max(arrived / SAMPLES * sample);
            start = self.target.hole_end(start.min(arrived)..arrived).await?;
            let Some(run) = blocks::split(start..arrived, SAMPLE_BLOCKS).next() else { break };
            start = run.end;
            let ours = blocks::concat(&self.view.read(run.clone()).await?);
            match self.content.read(run.clone()).await {
                Ok(theirs) if theirs[..] != ours[..] => {
                    let offset = run.start * BLOCK_SIZE_U64;
                    return Err(Error::Failed(format!("the source has changed: it differs near byte {offset}")));
                }
                Err(error) if !error.is_damaged() => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Answers a reader of the layer. In a list of extents, `data` marks where the layer may differ from its parent.
    #[boxed]
    pub async fn answer(&self, op: BlockOp) -> BlockResult {
        let (offset, len, len_max) = match op {
            BlockOp::Read { offset, len } => (offset, u64::from(len), PIECE),
            BlockOp::Extents { offset, len } => (offset, len, WINDOW),
            _ => return Err(BlockError::ReadOnly),
        };
        let run = offset / BLOCK_SIZE_U64..offset / BLOCK_SIZE_U64 + len / BLOCK_SIZE_U64;
        if !(offset | len).is_multiple_of(BLOCK_SIZE_U64) || blocks::split(run.clone(), len_max).take(2).count() != 1 {
            return Err(BlockError::OutOfRange { offset, len, size: self.header.span });
        }
        if matches!(op, BlockOp::Read { .. }) {
            self.pace.note_guest(self.cluster().backend().now());
            return Ok(BlockReply::Data([self.content.read(run).await?].into()));
        }
        let touched = self.content.footprint(run.clone()).await?.touched();
        let gap = |run: Blocks| Extent { offset: run.start * BLOCK_SIZE_U64, len: blocks::bytes(&run), data: false };
        Ok(BlockReply::Extents(touched.gaps(&run).take(ANSWER_RUNS_MAX).map(gap).collect()))
    }

    /// Copies the rest, and makes the layer a frozen one. Damage and a lack of space are reported and waited out,
    /// because the other blocks can still be read meanwhile. `last_error` stays until the copy has got past it.
    ///
    /// # Errors
    /// Any other of the source or the cluster.
    #[boxed]
    pub async fn run(&self, last_error: Option<String>) -> Result<(), Error> {
        self.checkpoint(last_error).await?;
        loop {
            let outcome = futures::select_biased! {
                outcome = Box::pin(self.copy()).fuse() => outcome,
                Err(error) = Box::pin(self.keep_books()).fuse() => Err(error),
            };
            // What precedes a damaged block is kept.
            let outcome = match outcome {
                Err(error) if !error.is_damaged() => Err(error),
                outcome => self.checkpoint(outcome.as_ref().err().map(Error::to_string)).await.and(outcome),
            };
            match outcome {
                Ok(()) => break,
                Err(error) if error.is_damaged() || error.lacks_space() => {
                    self.reached.set(self.committed.get());
                    self.report(Some(error.to_string())).await?;
                    self.cluster().backend().sleep(OBSTACLE_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
        self.target.write_header_block(&self.header.encode()).await?;
        let epoch = self.target.lease.epoch();
        self.target.release().await;
        self.cluster().ask(ask::layers::arrivals::Finish { layer: self.header.layer, epoch }).await
    }

    async fn keep_books(&self) -> Result<!, Error> {
        futures::try_join!(self.checkpoint_regularly(), self.count())?.0
    }

    async fn checkpoint_regularly(&self) -> Result<!, Error> {
        loop {
            self.cluster().backend().sleep(CHECKPOINT_EVERY).await;
            self.checkpoint(None).await?;
        }
    }

    /// Counts the data of the source, for the share and the time left.
    async fn count(&self) -> Result<(), Error> {
        let Position { block, done: mut total } = self.committed.get();
        if self.total.get().is_none() {
            for window in blocks::split(block..self.end(), WINDOW) {
                total += blocks::bytes_in(&self.content.footprint(window).await?.data);
            }
            self.total.set(Some(total));
        }
        Ok(())
    }

    async fn copy(&self) -> Result<(), Error> {
        let backend = self.cluster().backend();
        let mut in_flight = FuturesOrdered::new();
        for window in blocks::split(self.reached.get().block..self.end(), WINDOW) {
            let footprint = self.content.footprint(window.clone()).await?;
            if !footprint.whiteouts.is_empty() {
                let hidden = match self.view.frozen.allocated(window.clone()).await {
                    // The ancestors were merged. A new filler would make guests wait.
                    Err(Error::Stale) => footprint.whiteouts,
                    allocated => &footprint.whiteouts & &allocated?,
                };
                for run in hidden {
                    self.target.zero_within(run, u64::MAX, WriteMode::COPY, false).await?;
                }
            }
            for mut rest in footprint.data {
                while !rest.is_empty() {
                    let (size, depth) = self.pace.next(backend.now());
                    if in_flight.len() >= depth {
                        self.advance(in_flight.try_next().await?.expect("it is not empty"));
                        continue;
                    }
                    let piece = blocks::split(rest.clone(), size).next().expect("it is not empty");
                    rest.start = piece.end;
                    if planted!("cursor_passes_unwritten_blocks") {
                        self.advance(piece.end..piece.end);
                    }
                    in_flight.push_back(self.copy_piece(piece));
                }
            }
            while let Some(piece) = in_flight.try_next().await? {
                self.advance(piece);
            }
            self.advance(window.end..window.end);
            // A source that answers at once would keep the thread.
            crate::cluster::yield_now().await;
        }
        Ok(())
    }

    fn advance(&self, piece: Blocks) {
        self.reached.set(Position { block: piece.end, done: self.reached.get().done + blocks::bytes(&piece) });
    }

    async fn copy_piece(&self, piece: Blocks) -> Result<Blocks, Error> {
        let backend = self.cluster().backend();
        let wait = self.pace.charge(backend.now(), blocks::bytes(&piece));
        if !wait.is_zero() {
            backend.sleep(wait).await;
        }
        let begun = backend.now();
        let content = self.content.read(piece.clone()).await?;
        for (kind, run, data) in blocks::runs(piece.start, &content, None) {
            if kind == Stored::Data {
                self.target.write(run.start, data, WriteMode::COPY).await?;
            } else if self.target.has_parent() {
                self.target.zero_within(run, u64::MAX, WriteMode::COPY, false).await?;
            }
        }
        self.pace.note_piece(blocks::bytes(&piece), backend.now().saturating_since(begun));
        Ok(piece)
    }

    async fn checkpoint(&self, error: Option<String>) -> Result<(), Error> {
        let position = self.reached.get();
        self.target.run(BlockOp::Flush).await?;
        let cursor = position.block * BLOCK_SIZE_U64;
        self.target.write_header_block(&StripeHeader::Arriving { cursor }.encode(Some(&self.header))).await?;
        self.committed.set(position);
        let now = self.cluster().backend().now();
        let (then, done) = self.measured.replace((now, position.done));
        let seconds = now.saturating_since(then).as_secs_f64();
        self.pace.rate.set((position.done.saturating_sub(done) as f64 / seconds.max(1e-3)) as u64);
        self.report(error).await
    }

    async fn report(&self, error: Option<String>) -> Result<(), Error> {
        let Position { block, done } = self.committed.get();
        let report = ask::layers::arrivals::Report {
            layer: self.header.layer,
            epoch: self.target.lease.epoch(),
            cursor: block * BLOCK_SIZE_U64,
            server: self.server,
            progress: Progress { done, total: self.total.get(), rate: self.pace.rate.get() },
            error,
        };
        self.cluster().ask(report).await
    }
}
