//! Answers the questions of [`cairn_wire::mds::risks`].

use crate::monitor::health_events;
use crate::nodes::fleet::Fleet;
use crate::nodes::lost_writes;
use crate::redundancy::hybrid::{Pass, Shortfall};
use crate::redundancy::upkeep::Upkeep;
use crate::redundancy::{colocation, damaged, repair};
use crate::storage::record::Chunk;
use crate::stripes;
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_types::{CsId, VolumeId};
use cairn_wire::mds::damage::Place;
use cairn_wire::mds::risks::{RiskReply, RiskRequest, Risks};
use std::collections::BTreeSet;

/// Chunks that are read for one answer.
const CHUNKS_MAX: usize = 4096;
const NAMED_MAX: usize = 5;

pub(crate) fn query(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, request: &RiskRequest) -> RiskReply {
    let colocated_chunks = colocation::fault_count(tx, fleet);
    match request {
        RiskRequest::Status => {
            let first = colocation::list(tx, Place::default(), VolumeId(u64::MAX), usize::from(colocated_chunks > 0));
            let colocated_example = first.first().map(|(volume, _)| health_events::describe_volume(tx, *volume));
            let slow = Shortfall::load(tx, Pass::Finished);
            RiskReply::Status(Risks {
                colocated_chunks,
                colocated_example,
                lost_writes: lost_writes::list(tx),
                slow_chunks: slow.chunk_count,
                slow_example: (slow.chunk_count > 0).then(|| health_events::describe_volume(tx, slow.example)),
            })
        }
        RiskRequest::Colocated(volume) => {
            let own = colocation::list(tx, (*volume, 0), VolumeId(volume.0.saturating_add(1)), CHUNKS_MAX);
            RiskReply::Colocated(colocated_chunks.min(own.len() as u64))
        }
        RiskRequest::Outage { stopped, cs, from } => {
            let stopped: BTreeSet<CsId> = stopped.iter().copied().collect();
            let (places, next) = colocation::replicas_of(tx, *cs, *from, CHUNKS_MAX);
            let mut volumes = BTreeSet::new();
            for (volume, index) in places {
                let chunk = chunks::chunk(tx, volume, index).expect("the index by server names chunks that exist");
                // Nobody waits for the log archive.
                if !survives(tx, fleet, upkeep, &chunk, &stopped) && !cairn_wire::mds::archive::is_archive(volume) {
                    volumes.insert(stripes::health::group_of(tx, volume, &chunk).map_or(volume, |(data, _)| data));
                }
            }
            let affected = volumes.into_iter().take(NAMED_MAX).map(|volume| health_events::describe_volume(tx, volume));
            RiskReply::Outage { affected: affected.collect(), next }
        }
    }
}

/// True when the chunk keeps its minimum and an intact replica, or its stripe group enough shards.
fn survives(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk, stopped: &BTreeSet<CsId>) -> bool {
    let is_left = |cs: &CsId| !stopped.contains(cs) && repair::standing(fleet, *cs).answers();
    let is_readable = |chunk: &Chunk| chunk.currents().filter(is_left).any(|cs| !damaged::is_marked(upkeep, chunk, cs));
    stripes::health::has_enough_shards(tx, chunk, &is_readable).unwrap_or_else(|| {
        let is_writable = chunk.currents().filter(is_left).count() >= usize::from(chunk.minimum);
        is_writable && (is_readable(chunk) || damaged::is_torn(fleet, upkeep, chunk))
    })
}
