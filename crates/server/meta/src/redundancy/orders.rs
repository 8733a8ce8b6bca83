//! Selects which outstanding orders are sent to a chunk server.
//!
//! A server may have hundreds of thousands of replicas to delete, and it is enough to send a few deletions at a time.
//! Rebuilds, most urgent first, and version raises take precedence, because chunks wait for them. Orders to verify a
//! replica take a long time, so only a few are sent at once and they do not delay deletions.

use crate::damage::{losses, witness};
use crate::nodes::fleet::Fleet;
use crate::redundancy::damaged;
use crate::redundancy::repair::{self, priority_of};
use crate::redundancy::upkeep::Upkeep;
use crate::state::{Meta, decode_record};
use crate::storage::keys;
use crate::storage::record::{Chunk, Inode, Order, OrderKindRecord};
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_types::{ChunkId, CsId, InodeId};
use cairn_wire::mds::CsOrder;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// Orders read from the store at once when it is opened.
const LOAD_PAGE: usize = 4096;
/// Most check orders that a server gets at once.
const CHECKS_MAX: usize = 16;

/// Orders kept in memory, the most urgent first: all but deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Urgent {
    Rebuild,
    Raise,
    Check,
}

impl Urgent {
    fn of(order: Option<Order>) -> Option<Self> {
        match order?.kind {
            OrderKindRecord::Rebuild => Some(Self::Rebuild),
            OrderKindRecord::Raise => Some(Self::Raise),
            OrderKindRecord::Check => Some(Self::Check),
            OrderKindRecord::Delete => None,
        }
    }
}

/// What this process keeps to find orders quickly. All of it follows from the records.
#[derive(Debug, Default)]
pub(crate) struct OrderIndex {
    urgent: BTreeSet<(CsId, Urgent, ChunkId)>,
    /// A server has no orders below this chunk id. Scans start here, to avoid the tombstones in the memtable.
    heads: BTreeMap<CsId, Cell<ChunkId>>,
    /// How many of a server's orders are deletes. At zero, the scan over the tombstones of finished orders is skipped.
    deletes: BTreeMap<CsId, u64>,
}

impl OrderIndex {
    /// The order of a server for a chunk was replaced.
    pub fn replaced(&mut self, cs: CsId, chunk: ChunkId, old: Option<Order>, new: Option<Order>) {
        if let Some(urgent) = Urgent::of(old) {
            self.urgent.remove(&(cs, urgent, chunk));
        }
        if let Some(urgent) = Urgent::of(new) {
            self.urgent.insert((cs, urgent, chunk));
        }
        let [was, is] =
            [old, new].map(|order| u64::from(order.is_some_and(|order| order.kind == OrderKindRecord::Delete)));
        let deletes = self.deletes.entry(cs).or_default();
        *deletes = *deletes + is - was;
        let head = self.heads.entry(cs).or_default();
        if new.is_some() {
            head.set(chunk.min(head.get()));
        }
    }
}

impl Meta {
    /// What a server is to do now, at most `max` orders. They are repeated until their effect is reported.
    pub fn orders_for(&self, cs: CsId, max: usize) -> Vec<CsOrder> {
        orders_for(&self.tx, &self.fleet, &self.upkeep, cs, max)
    }
}

/// Rebuilds the index from the store.
pub(crate) fn load_orders(tx: &mut Tx, upkeep: &mut Upkeep) {
    upkeep.orders = OrderIndex::default();
    let mut from = vec![keys::ORDER];
    loop {
        let page = tx.kv().scan(&from, &[keys::ORDER + 1], LOAD_PAGE);
        for (key, value) in &page {
            let cs = CsId(u32::from_be_bytes(key[1..5].try_into().expect("four bytes")));
            upkeep.orders.replaced(cs, ChunkId(keys::number(key, 5)), None, Some(decode_record(value)));
        }
        match page.last() {
            Some((last, _)) if page.len() == LOAD_PAGE => from = [last.as_slice(), &[0]].concat(),
            _ => return,
        }
    }
}

pub(crate) fn orders_for(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, cs: CsId, max: usize) -> Vec<CsOrder> {
    // All rebuild orders are read, since a server has few at a time.
    let mut orders: Vec<CsOrder> = urgent_orders(tx, fleet, upkeep, cs, Urgent::Rebuild).collect();
    orders.sort_by_key(|order| match order {
        CsOrder::Rebuild { priority, .. } => *priority,
        _ => u8::MAX,
    });
    // Sources have to be raised before anything can be copied from them.
    orders.truncate(max - max / 4);
    let keeps: Vec<CsOrder> = orders.iter().filter_map(|order| keep_own(tx, upkeep, cs, order)).collect();
    orders.extend(keeps.into_iter().take(max / 8));
    orders.extend(urgent_orders(tx, fleet, upkeep, cs, Urgent::Raise).take(max - orders.len()));
    let checks = CHECKS_MAX.min((max - orders.len()) / 2);
    orders.extend(urgent_orders(tx, fleet, upkeep, cs, Urgent::Check).take(checks));
    if orders.len() < max {
        orders.extend(deletes(tx, upkeep, cs, max).into_iter().take(max - orders.len()));
    }
    orders
}

/// What follows an order to rebuild, if an operator accepts older data there.
fn keep_own(tx: &Tx, upkeep: &Upkeep, cs: CsId, order: &CsOrder) -> Option<CsOrder> {
    let CsOrder::Rebuild { entry, volume, .. } = order else { return None };
    let lost = losses::of(tx, upkeep, (*volume, entry.index), entry.chunk)?;
    (lost.is_older_accepted && lost.older == Some(cs)).then_some(CsOrder::KeepOwn { chunk: entry.chunk })
}

/// The orders of one kind for a server, by chunk.
fn urgent_orders(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, cs: CsId, kind: Urgent) -> impl Iterator<Item = CsOrder> {
    chunks_with(upkeep, cs, kind).filter_map(move |chunk| urgent_order(tx, fleet, upkeep, cs, chunk))
}

fn chunks_with(upkeep: &Upkeep, cs: CsId, kind: Urgent) -> impl Iterator<Item = ChunkId> {
    let all = upkeep.orders.urgent.range((cs, kind, ChunkId(0))..=(cs, kind, ChunkId(u64::MAX)));
    all.map(|(_, _, chunk)| *chunk)
}

/// The delete orders among a server's first `limit` orders. Checks do not count, because they may stay for long.
fn deletes(tx: &Tx, upkeep: &Upkeep, cs: CsId, limit: usize) -> Vec<CsOrder> {
    let Some(head) = upkeep.orders.heads.get(&cs).filter(|_| upkeep.orders.deletes[&cs] > 0) else { return Vec::new() };
    let limit = limit + chunks_with(upkeep, cs, Urgent::Check).count();
    let orders = tx.kv().scan(&keys::order(cs, head.get()), &keys::after(&keys::server(keys::ORDER, cs)), limit);
    head.set(orders.first().map_or(ChunkId(u64::MAX), |(key, _)| ChunkId(keys::number(key, 5))));
    let orders = orders.iter().map(|(key, value)| (ChunkId(keys::number(key, 5)), decode_record::<Order>(value)));
    let deletes = orders.filter(|(_, order)| order.kind == OrderKindRecord::Delete);
    deletes.map(|(chunk, order)| CsOrder::Delete { chunk, version: order.version }).collect()
}

fn urgent_order(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, cs: CsId, id: ChunkId) -> Option<CsOrder> {
    let order: Order = tx.record(&keys::order(cs, id))?;
    let chunk = chunks::chunk(tx, order.volume, order.index)?;
    match order.kind {
        OrderKindRecord::Raise => {
            let since = chunk.replica(cs)?.since;
            Some(CsOrder::Raise { chunk: id, since, version: chunk.version, replicas: chunk.replicas })
        }
        OrderKindRecord::Check if losses::is_repaired_in_place(tx, (order.volume, order.index), &chunk) => {
            let others = chunk.currents().filter(|other| *other != cs && repair::standing(fleet, *other).answers());
            Some(CsOrder::Repair { chunk: id, sources: others.map(|cs| (cs, fleet.servers[&cs].addr)).collect() })
        }
        OrderKindRecord::Check => Some(CsOrder::Check { chunk: id }),
        _ => rebuild_order(tx, fleet, upkeep, cs, order, &chunk),
    }
}

fn rebuild_order(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, cs: CsId, order: Order, chunk: &Chunk) -> Option<CsOrder> {
    let inode: Inode = tx.record(&keys::inode(InodeId(order.volume.0)))?;
    let home = &fleet.servers.get(&cs)?.location;
    let mut sources: Vec<_> = chunk
        .currents()
        .filter_map(|cs| Some((cs, fleet.servers.get(&cs)?)))
        .filter(|(_, server)| server.standing().answers())
        .collect();
    sources.sort_by_key(|(cs, server)| {
        let place = &server.location;
        let near = [place.host == home.host, place.rack == home.rack, place.room == home.room, place.site == home.site];
        let is_doubtful = (damaged::is_marked(upkeep, chunk, *cs), fleet.reach.has(*cs));
        (is_doubtful, near.map(|same| !same), server.stats.queue_depth, *cs)
    });
    let is_refilling = losses::is_refilling(tx, upkeep, (order.volume, order.index), chunk, cs);
    let is_accepted = losses::is_accepted(tx, fleet, upkeep, (order.volume, order.index), chunk, cs);
    if is_refilling || is_accepted {
        sources.clear();
    } else if sources.is_empty() || witness::is_lacking(tx, fleet, upkeep, chunk) {
        return None;
    }
    Some(CsOrder::Rebuild {
        entry: chunks::map_entry(fleet, order.volume, order.index, chunk),
        volume: order.volume,
        block_count: u32::try_from(inode.policy.chunk_size() / cairn_types::BLOCK_SIZE_U64).expect("256 MiB at most"),
        sources: sources.into_iter().map(|(cs, server)| (cs, server.addr)).collect(),
        created: !is_accepted && (is_refilling || chunk.currents().any(|cs| chunk.holders.contains(&cs))),
        priority: priority_of(repair::evaluate(tx, fleet, upkeep, chunk).0),
    })
}
