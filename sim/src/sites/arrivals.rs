//! A volume is used while it arrives. Design: `docs/design/arrivals.md`.
//!
//! Guests work on the blocks of the ledger, which are zeros in the source. An inspector checks the other blocks.

use super::ledger::{STRIDE, VOLUME_SIZE};
use super::users::Guest;
use super::{Role, Shared, Sites, VOLUME, Verdict, below, connect, pause};
use crate::checkers::shadow::Invariant;
use crate::world::SECOND;
use cairn_access::OnLoss;
use cairn_admin::arrivals::{self, Opening, Origin, Place, Source};
use cairn_admin::{Error, Result};
use cairn_client::ClientConfig;
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply, Extent};
use cairn_env_real::runtime::{sleep, timeout};
use cairn_export::{Cluster, Volume};
use cairn_stdx::Rng;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Duration, LayerId};
use cairn_wire::mds::ask;
use cairn_wire::mds::layers::ChainOf;
use futures::future::LocalBoxFuture;
use std::cell::Cell;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::rc::Rc;

/// The source is made of regions, of which some hold data. The base has data of its own in others too.
const REGION_SIZE: u64 = 128 << 10;
const REGIONS: u64 = VOLUME_SIZE / REGION_SIZE;
const DATA_REGIONS: usize = 24;
const BASE_REGIONS: usize = 12;
/// The copy then lasts about as long as the faults.
const COPY_LIMIT: u64 = 24 << 10;
const MOVE_LIMIT: u64 = 64 << 10;
const INSPECTION_TIME_MAX: Duration = Duration::from_secs(40);

/// The source, as all its connections see it.
struct Far {
    /// Ascending. The first of them are overwritten in the base too.
    data: Vec<u64>,
    base: Vec<u64>,
    /// A connection works only in the life of the server in which it was made.
    life: Cell<u64>,
    /// The true time at which the server is back.
    down_until: Cell<u64>,
    /// Until then it serves another disk.
    wrong_until: Cell<u64>,
    has_given_data: Cell<bool>,
}

impl Far {
    fn new(rng: &mut Rng) -> Self {
        let mut draw = |count: usize| Vec::from_iter((0..count).map(|_| rng.below(REGIONS)));
        let mut data = draw(DATA_REGIONS);
        let base = [draw(BASE_REGIONS), data[..BASE_REGIONS].to_vec()].concat();
        data.sort_unstable();
        data.dedup();
        let [life, down_until, wrong_until] = [0; 3].map(Cell::new);
        Self { data, base, life, down_until, wrong_until, has_given_data: Cell::new(false) }
    }

    /// The byte that fills the block at `offset`. Every fifth block of a region with data is zeros too.
    fn byte(&self, offset: u64) -> u8 {
        let block = offset / BLOCK_SIZE_U64;
        let has_data = self.data.contains(&(offset / REGION_SIZE)) && !block.is_multiple_of(5);
        if has_data && !offset.is_multiple_of(STRIDE) { (block % 200) as u8 + 1 } else { 0 }
    }
}

fn blocks(bytes: Range<u64>) -> impl Iterator<Item = u64> {
    bytes.step_by(BLOCK_SIZE)
}

fn region(number: u64) -> Range<u64> {
    number * REGION_SIZE..(number + 1) * REGION_SIZE
}

struct Connection {
    far: Rc<Far>,
    life: u64,
    is_wrong: bool,
}

impl Connection {
    async fn round_trip(&self) -> Result<(), cairn_export::Error> {
        pause(20).await;
        if self.life == self.far.life.get() { Ok(()) } else { Err(cairn_export::Error::Failed("it has ended".into())) }
    }
}

impl Source for Connection {
    fn size(&self) -> u64 {
        VOLUME_SIZE
    }

    fn extents(&self, bytes: Range<u64>) -> LocalBoxFuture<'_, Result<Vec<Extent>, cairn_export::Error>> {
        let extent = |number: u64| {
            let offset = region(number).start.max(bytes.start);
            Extent { offset, len: region(number).end.min(bytes.end) - offset, data: self.far.data.contains(&number) }
        };
        let extents = (bytes.start / REGION_SIZE..bytes.end.div_ceil(REGION_SIZE)).map(extent).collect();
        Box::pin(async move { self.round_trip().await.map(|()| extents) })
    }

    fn read(&self, bytes: Range<u64>) -> LocalBoxFuture<'_, Result<Buf, cairn_export::Error>> {
        let byte = |offset| self.far.byte(offset).wrapping_mul(if self.is_wrong { 2 } else { 1 });
        let content = Vec::from_iter(blocks(bytes).map(|offset| [byte(offset); BLOCK_SIZE]));
        Box::pin(async move { self.round_trip().await.map(|()| Buf::copy_from(content.as_flattened())) })
    }
}

fn origin() -> Origin {
    Origin::Nbd { uri: "nbd://far".to_owned(), host: None }
}

async fn serve_agent(shared: Rc<Shared>, far: Rc<Far>, config: ClientConfig) {
    let local = connect(&config).await;
    let open = |_| {
        let now = shared.time.get();
        let connection =
            Connection { far: Rc::clone(&far), life: far.life.get(), is_wrong: now < far.wrong_until.get() };
        let is_up = now >= far.down_until.get();
        let opened =
            if is_up { Ok(Box::new(connection) as Box<dyn Source>) } else { Err(Error::Refused("down".into())) };
        Some(Box::pin(std::future::ready(opened)) as Opening)
    };
    let route = || Some(Ipv4Addr::LOCALHOST.into());
    cairn_env_real::runtime::spawn(cairn_layers::jobs::run_agent(local.cluster.clone()));
    arrivals::run(&local, &route, &open).await
}

/// Reads a region. Returns what is wrong with it, or with the list of its extents.
async fn inspect(far: &Far, volume: &Volume, number: u64) -> Result<Option<String>> {
    let offset = region(number).start;
    let BlockReply::Extents(extents) = volume.run(BlockOp::Extents { offset, len: REGION_SIZE }).await? else {
        unreachable!("extents were asked for")
    };
    let BlockReply::Data(pieces) = volume.run(BlockOp::Read { offset, len: REGION_SIZE as u32 }).await? else {
        unreachable!("a read was asked for")
    };
    let found = blocks(region(number)).zip(pieces.iter().flat_map(|piece| piece.chunks(BLOCK_SIZE)));
    Ok(found.filter(|(offset, _)| !offset.is_multiple_of(STRIDE)).find_map(|(offset, block)| {
        let wanted = far.byte(offset);
        let is_hole = extents.iter().any(|it| !it.data && (it.offset..it.offset + it.len).contains(&offset));
        let is_wrong = block != [wanted; BLOCK_SIZE] || (is_hole && wanted != 0);
        is_wrong.then(|| format!("byte {offset} is {}, and {wanted} in the source; it is a hole: {is_hole}", block[0]))
    }))
}

/// Checks some regions in a new snapshot, or all that ever had data.
async fn inspect_snapshot(shared: &Shared, far: &Far, cluster: &Cluster, is_whole: bool) -> Result<()> {
    let volume = cluster.volume(VOLUME).await?.volume;
    let snapshot = cluster.create_snapshots(&[volume], &format!("s{}", below(u64::MAX))).await?.remove(0);
    let opened = cluster.open(ChainOf::Layer(snapshot.layer), true).await?;
    for number in far.data.iter().chain(&far.base).filter(|_| is_whole || below(4) == 0) {
        if let Some(why) = inspect(far, &opened, *number).await? {
            shared.ledger.fail_as(Invariant::I13, why);
        }
    }
    Ok(cluster.delete_snapshot(snapshot.layer).await?)
}

async fn run_inspector(shared: Rc<Shared>, far: Rc<Far>, config: ClientConfig) {
    let cluster = connect(&config).await.cluster;
    loop {
        pause(10_000).await;
        // The first piece of a region may be zeros, which prove nothing about a source.
        if cluster.arrivals().await.is_ok_and(|all| all.iter().any(|it| it.arrival.progress.done >= REGION_SIZE)) {
            far.has_given_data.set(true);
        }
        let outcome = timeout(INSPECTION_TIME_MAX, inspect_snapshot(&shared, &far, &cluster, false)).await;
        tracing::info!("the inspection ends with {outcome:?}");
    }
}

async fn begin(far: &Far, cluster: &Cluster, has_base: bool) -> Result<LayerId> {
    let volume = cluster.volume(VOLUME).await?.volume;
    let mut base = None;
    if has_base {
        let head = cluster.open(ChainOf::Volume(volume), false).await?;
        for number in &far.base {
            let data = Buf::copy_from(&vec![0xee; REGION_SIZE as usize]);
            head.run(BlockOp::Write { offset: region(*number).start, data, fua: false }).await?;
        }
        head.close().await?;
        base = Some(cluster.create_snapshots(&[volume], "base").await?.remove(0).layer);
    }
    let place = base.map_or(Place::Root, Place::Over);
    let layer = cluster.begin_arrival(volume, place, VOLUME_SIZE, origin().plan(COPY_LIMIT)).await?;
    if let Some(base) = base {
        cluster.delete_snapshot(base).await?;
    }
    Ok(layer)
}

/// Names the source again, which a recovery may have lost.
async fn direct(cluster: &Cluster, layer: LayerId, limit: u64) -> Result<()> {
    match cluster.ask(ask::layers::arrivals::Direct { layer, plan: origin().plan(limit) }).await {
        Err(error) if error.is_not_found() => Ok(()),
        outcome => Ok(outcome?),
    }
}

impl Sites {
    pub(super) fn run_arrival(&mut self, has_faults: bool) -> Verdict {
        self.set_up(Duration::ZERO)?;
        let far = Rc::new(Far::new(&mut self.rng));
        let early_backup = self.back_up()?;
        let has_base = self.rng.chance(1, 2);
        for name in ["agent", "other-agent"] {
            let shared = Rc::clone(&self.shared);
            let far = Rc::clone(&far);
            self.add((name, Some(0), Role::Service), move |_, config| {
                serve_agent(Rc::clone(&shared), Rc::clone(&far), config)
            });
        }
        let theirs = Rc::clone(&far);
        let layer = self.check("the start of the arrival", async move |sites| {
            let layer = begin(&theirs, &sites[0].cluster, has_base).await?;
            arrivals::wait_until_served(&sites[0].cluster, layer).await.map(|()| layer)
        })?;
        let backup = if self.rng.chance(1, 2) { early_backup } else { self.back_up()? };
        let shared = Rc::clone(&self.shared);
        let theirs = Rc::clone(&far);
        self.add(("inspector", Some(0), Role::Operator), move |_, config| {
            run_inspector(Rc::clone(&shared), Rc::clone(&theirs), config)
        });
        self.add_guest("guest", 0, Guest { on_loss: OnLoss::Resume, busy_ms: 300_000, idle_ms: 500 });
        self.disturb_users(has_faults, |sites| sites.break_arrival(&far))?;
        if has_faults && self.rng.chance(1, 2) {
            self.shared.ledger.note_power_cut();
            self.recover(backup)?;
        }
        let shared = Rc::clone(&self.shared);
        self.check("the end of the arrival", async move |sites| {
            let cluster = &sites[0].cluster;
            direct(cluster, layer, COPY_LIMIT).await?;
            inspect_snapshot(&shared, &far, cluster, true).await?;
            direct(cluster, layer, 0).await?;
            arrivals::wait(cluster, &sites[0].store, layer, |_| ()).await?;
            far.life.set(far.life.get() + 1);
            far.down_until.set(u64::MAX);
            // The merges run meanwhile.
            sleep(Duration::from_millis(below(3000))).await;
            inspect_snapshot(&shared, &far, cluster, true).await
        })?;
        self.finish()
    }

    fn break_arrival(&mut self, far: &Far) {
        if self.rng.chance(2, 3) {
            return self.inject_fault();
        }
        let until = self.shared.time.get() + self.rng.range(SECOND, 15 * SECOND);
        far.life.set(far.life.get() + 1);
        if far.has_given_data.get() && self.rng.chance(1, 2) {
            far.wrong_until.set(until)
        } else {
            far.down_until.set(until)
        }
    }

    /// Moves that are too slow for their guests, and so switch before their last difference is copied.
    pub(super) fn run_slow_moves(&mut self, has_faults: bool) -> Verdict {
        cairn_stdx::planted::set_small_limits(cairn_stdx::planted::available());
        self.shared.move_limit.set(MOVE_LIMIT);
        self.run(has_faults)
    }
}
