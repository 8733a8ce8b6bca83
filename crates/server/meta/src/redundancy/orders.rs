//! Selects which outstanding orders are sent to a chunk server.
//!
//! A server may have hundreds of thousands of replicas to delete, and it is enough to send a few deletions at a time.
//! Rebuilds, most urgent first, and version raises take precedence, because chunks wait for them. Orders to verify a
//! replica take a long time, so only a few are sent at once and they do not delay deletions.

use crate::damage::{losses, witness};
use crate::redundancy::repair::priority_of;
use crate::state::{Meta, decode_record};
use crate::storage::keys;
use crate::storage::kv::Kv;
use crate::storage::record::{Chunk, Inode, Order, OrderKindRecord};
use cairn_types::{ChunkId, CsId, InodeId};
use cairn_wire::mds::{CsOrder, ReplicaRole};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// Orders read from the store at once when it is opened.
const LOAD_PAGE: usize = 4096;
/// Copies that a server is told at once to read through.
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
    /// Below this a server has no orders. A store passes over what was removed one by one until it is flushed.
    heads: BTreeMap<CsId, Cell<ChunkId>>,
    /// How many of a server's orders are deletes. A search for none would pass over all that a repair has finished.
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
        let [was, is] = [old, new].map(|order| u64::from(order.is_some_and(|it| it.kind == OrderKindRecord::Delete)));
        let deletes = self.deletes.entry(cs).or_default();
        *deletes = *deletes + is - was;
        let head = self.heads.entry(cs).or_default();
        if new.is_some() {
            head.set(chunk.min(head.get()));
        }
    }
}

impl<K: Kv> Meta<K> {
    /// Reads the index anew.
    pub(crate) fn load_orders(&mut self) {
        self.orders = OrderIndex::default();
        let mut from = vec![keys::ORDER];
        loop {
            let page = self.kv.scan(&from, &[keys::ORDER + 1], LOAD_PAGE);
            for (key, value) in &page {
                let cs = CsId(u32::from_be_bytes(key[1..5].try_into().expect("four bytes")));
                self.orders.replaced(cs, ChunkId(keys::number(key, 5)), None, Some(decode_record(value)));
            }
            match page.last() {
                Some((last, _)) if page.len() == LOAD_PAGE => from = [last.as_slice(), &[0]].concat(),
                _ => return,
            }
        }
    }

    /// What a server is to do now, at most `max` orders. They are repeated until their effect is reported.
    pub fn orders_for(&self, cs: CsId, max: usize) -> Vec<CsOrder> {
        // All of these are looked at: a server makes only so many copies at a time.
        let mut orders: Vec<CsOrder> = self.urgent_orders(cs, Urgent::Rebuild).collect();
        orders.sort_by_key(|order| match order {
            CsOrder::Rebuild { priority, .. } => *priority,
            _ => u8::MAX,
        });
        // Sources have to be raised before anything can be copied from them.
        orders.truncate(max - max / 4);
        let keeps: Vec<CsOrder> = orders.iter().filter_map(|order| self.keep_own(cs, order)).collect();
        orders.extend(keeps.into_iter().take(max / 8));
        orders.extend(self.urgent_orders(cs, Urgent::Raise).take(max - orders.len()));
        let checks = CHECKS_MAX.min((max - orders.len()) / 2);
        orders.extend(self.urgent_orders(cs, Urgent::Check).take(checks));
        if orders.len() < max {
            orders.extend(self.deletes(cs, max).into_iter().take(max - orders.len()));
        }
        orders
    }

    /// What follows an order to rebuild, if an operator accepts older data there.
    fn keep_own(&self, cs: CsId, order: &CsOrder) -> Option<CsOrder> {
        let CsOrder::Rebuild { entry, volume, .. } = order else { return None };
        let lost = losses::of(self, (*volume, entry.index), entry.chunk)?;
        (lost.is_older_accepted && lost.older == Some(cs)).then_some(CsOrder::KeepOwn { chunk: entry.chunk })
    }

    /// The orders of one kind for a server, by chunk.
    fn urgent_orders(&self, cs: CsId, kind: Urgent) -> impl Iterator<Item = CsOrder> {
        self.chunks_with(cs, kind).filter_map(move |chunk| self.urgent_order(cs, chunk))
    }

    fn chunks_with(&self, cs: CsId, kind: Urgent) -> impl Iterator<Item = ChunkId> {
        let all = self.orders.urgent.range((cs, kind, ChunkId(0))..=(cs, kind, ChunkId(u64::MAX)));
        all.map(|(_, _, chunk)| *chunk)
    }

    /// Copies to delete, among the first `looks` orders of a server that are no checks: these may stand for long.
    fn deletes(&self, cs: CsId, looks: usize) -> Vec<CsOrder> {
        let Some(head) = self.orders.heads.get(&cs).filter(|_| self.orders.deletes[&cs] > 0) else { return Vec::new() };
        let looks = looks + self.chunks_with(cs, Urgent::Check).count();
        let orders = self.kv.scan(&keys::order(cs, head.get()), &keys::after(&keys::server(keys::ORDER, cs)), looks);
        head.set(orders.first().map_or(ChunkId(u64::MAX), |(key, _)| ChunkId(keys::number(key, 5))));
        let orders = orders.iter().map(|(key, value)| (ChunkId(keys::number(key, 5)), decode_record::<Order>(value)));
        let deletes = orders.filter(|(_, order)| order.kind == OrderKindRecord::Delete);
        deletes.map(|(chunk, order)| CsOrder::Delete { chunk, version: order.version }).collect()
    }

    fn urgent_order(&self, cs: CsId, id: ChunkId) -> Option<CsOrder> {
        let order: Order = self.record(&keys::order(cs, id))?;
        let chunk = self.chunk(order.volume, order.index)?;
        match order.kind {
            OrderKindRecord::Raise => {
                let since = chunk.replica(cs)?.since;
                Some(CsOrder::Raise { chunk: id, since, version: chunk.version, replicas: chunk.replicas })
            }
            OrderKindRecord::Check if losses::is_mended(self, (order.volume, order.index), &chunk) => {
                let others = chunk.currents().filter(|other| *other != cs && self.standing(*other).answers());
                Some(CsOrder::Mend { chunk: id, sources: others.map(|cs| (cs, self.servers[&cs].addr)).collect() })
            }
            OrderKindRecord::Check => Some(CsOrder::Check { chunk: id }),
            _ => self.rebuild_order(cs, order, &chunk),
        }
    }

    fn rebuild_order(&self, cs: CsId, order: Order, chunk: &Chunk) -> Option<CsOrder> {
        let inode: Inode = self.record(&keys::inode(InodeId(order.volume.0)))?;
        let home = &self.servers.get(&cs)?.location;
        let mut sources: Vec<_> = chunk
            .currents()
            .filter_map(|cs| Some((cs, self.servers.get(&cs)?)))
            .filter(|(_, server)| server.standing().answers())
            .collect();
        sources.sort_by_key(|(cs, server)| {
            let place = &server.location;
            let near =
                [place.host == home.host, place.rack == home.rack, place.room == home.room, place.site == home.site];
            (self.is_marked(chunk, *cs), near.map(|same| !same), server.stats.queue_depth, *cs)
        });
        let is_refilling = losses::is_refilling(self, (order.volume, order.index), chunk, cs);
        if is_refilling {
            sources.clear();
        } else if sources.is_empty() || witness::is_lacking(self, chunk) {
            return None;
        }
        Some(CsOrder::Rebuild {
            entry: self.map_entry(order.volume, order.index, chunk),
            volume: order.volume,
            block_count: u32::try_from(inode.policy.chunk_size() / cairn_types::BLOCK_SIZE_U64)
                .expect("256 MiB at most"),
            sources: sources.into_iter().map(|(cs, server)| (cs, server.addr)).collect(),
            created: is_refilling
                || chunk.replicas.iter().any(|r| r.role == ReplicaRole::Current && chunk.holders.contains(&r.cs)),
            priority: priority_of(self.evaluate(chunk).0),
        })
    }
}
