//! Repairs a current replica in place: its damaged blocks are fetched from the other replicas while it serves.
//!
//! A fetched block is stored only if it has the checksum that the index keeps for it. It then changes no content,
//! whatever clients do meanwhile. If the checksum is lost too, the source must be at the same version and have the
//! block's latest unsettled write, and the block must still be damaged.

use super::Checks;
use crate::core::control::Done;
use crate::core::incomplete::IncompleteReplicas;
use crate::core::mds::MdsLink;
use crate::core::peers::{PeerCall, Peers, repair_read};
use crate::core::storage::Storage;
use crate::core::volumes::Volumes;
use crate::links::LinkIds;
use cairn_env::Buf;
use cairn_stdx::checksum::crc64;
use cairn_store::{Store, StoreRequest, ZERO_BLOCK_CHECKSUM};
use cairn_types::{BLOCK_SIZE, ChunkId, ChunkVersion, Duration, Instant, Sequence, VolumeId};
use cairn_wire::data::{BLOCK_UNKNOWN, DataReply, DataStatus, FLAG_ZERO};
use cairn_wire::{Effects, Now};
use std::collections::VecDeque;
use std::net::SocketAddr;

/// How long a source may take. A disk can need seconds to say that it cannot read.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a source may be without a link.
const LINK_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a pass repeats a fetch because a checksum was evicted from the cache.
const RETRIES_MAX: u32 = 8;

/// The progress of fetching the damaged blocks of one piece.
#[derive(Debug)]
pub(super) struct Fetch {
    source: usize,
    /// Runs to ask the current source for, and those left for the next.
    wanted: VecDeque<(u32, u32)>,
    left: Vec<(u32, u32)>,
    /// The version that the source has named, if that is not this replica's.
    version: Option<ChunkVersion>,
    /// The number of the unanswered request, and the version that it names.
    asked: Option<(u64, ChunkVersion)>,
    since: Instant,
    /// Fetched runs that wait in the volume's queue, and writes at the store.
    storing: u32,
}

impl Fetch {
    pub fn new(now: Instant, runs: Vec<(u32, u32)>) -> Self {
        Self { source: 0, wanted: runs.into(), left: Vec::new(), version: None, asked: None, since: now, storing: 0 }
    }

    fn next_source(&mut self, now: Instant) {
        let wanted = self.left.drain(..).chain(self.wanted.drain(..)).collect();
        *self = Self { source: self.source + 1, storing: self.storing, ..Self::new(now, wanted) };
    }
}

/// Blocks as a source had them.
#[derive(Debug)]
pub(in crate::core) struct Fetched {
    chunk: ChunkId,
    version: ChunkVersion,
    first_block: u32,
    reply: DataReply,
    data: Buf,
}

/// What follows the answer of a source.
pub(in crate::core) enum AfterFetch {
    /// The request was abandoned meanwhile.
    Nothing,
    FetchNext,
    /// Queue the blocks as a control operation of the volume, then fetch the next.
    Store(VolumeId, Box<Fetched>),
}

impl Checks {
    /// Asks for the next run, or reads the piece again when all sources were tried. Returns a source whose answer has
    /// timed out: the caller closes its link, then calls [`Self::skip_source`].
    pub(in crate::core) fn fetch_next(
        &mut self,
        storage: &mut Storage,
        mds: &mut MdsLink,
        peers: &mut Peers,
        link_ids: &mut LinkIds,
        now: Now,
        out: &mut Effects,
    ) -> Option<SocketAddr> {
        let pass = &mut self.pass;
        let check = self.queue.front();
        let (Some(fetch), Some((chunk, Some(sources)))) = (&mut pass.fetch, check) else { return None };
        let is_over = |fetch: &Fetch, cs| fetch.wanted.is_empty() || pass.failed_sources.contains(cs);
        while fetch.storing == 0 && sources.get(fetch.source).is_some_and(|source| is_over(fetch, &source.0)) {
            fetch.next_source(now.mono);
        }
        let chunk = *chunk;
        let info = storage.store().chunk(chunk);
        if fetch.storing > 0 {
            fetch.since = now.mono;
            return None;
        }
        let (Some(&(cs, addr)), Some(info)) = (sources.get(fetch.source), info) else {
            // Reading the piece again brings its checksums back into memory.
            let is_retried = std::mem::take(&mut pass.was_evicted) && pass.retries < RETRIES_MAX;
            pass.retries += u32::from(is_retried);
            pass.fetch = None;
            pass.is_repaired = !is_retried;
            self.read_piece(storage, mds, chunk);
            return None;
        };
        let waited = now.mono.saturating_since(fetch.since);
        let timeout = if fetch.asked.is_some() { SOURCE_TIMEOUT } else { LINK_TIMEOUT };
        if waited >= timeout {
            if fetch.asked.is_some() {
                return Some(addr);
            }
            self.skip_source(now, "it does not answer");
            return None;
        }
        let volume = info.volume;
        let version = fetch.version.unwrap_or(info.version);
        let &(first_block, block_count) = fetch.wanted.front().filter(|_| fetch.asked.is_none())?;
        let link = peers.link_to(link_ids, now, cs, addr, out).filter(|_| peers.has_room(addr))?;
        self.asked += 1;
        if let Some(fetch) = &mut self.pass.fetch {
            fetch.asked = Some((self.asked, version));
            fetch.since = now.mono;
        }
        let request = repair_read(volume, chunk, version, (first_block, block_count));
        peers.ask_blocks(now, link, self.asked, PeerCall::Repair, &request, out);
        None
    }

    pub(in crate::core) fn skip_source(&mut self, now: Now, reason: &str) {
        let pass = &mut self.pass;
        let check = self.queue.front();
        let (Some(fetch), Some((_, Some(sources)))) = (&mut pass.fetch, check) else { return };
        let cs = sources[fetch.source].0;
        pass.failed_sources.push(cs);
        pass.last_error = Some(format!("{cs} could not be asked for its blocks: {reason}"));
        fetch.next_source(now.mono);
    }

    pub(in crate::core) fn on_fetched(
        &mut self,
        store: &Store,
        now: Now,
        number: u64,
        reply: DataReply,
        data: Buf,
    ) -> AfterFetch {
        let (Some(fetch), Some(&(chunk, _))) = (&mut self.pass.fetch, self.queue.front()) else {
            return AfterFetch::Nothing;
        };
        let Some((_, version)) = fetch.asked.take_if(|asked| asked.0 == number) else { return AfterFetch::Nothing };
        let (first, count) = fetch.wanted.pop_front().expect("what is asked for is wanted");
        let end = first + count;
        let bad = u32::try_from(reply.detail).unwrap_or(u32::MAX);
        let is_intact = data.chunks_exact(BLOCK_SIZE).zip(&reply.checksums).all(|(block, sum)| crc64(block) == *sum);
        fetch.since = now.mono;
        let mut ask_first = |runs: &[(u32, u32)]| {
            runs.iter().rev().filter(|run| run.1 > 0).for_each(|run| fetch.wanted.push_front(*run));
        };
        match reply.status {
            DataStatus::Ok if reply.block_count == count && is_intact => {
                if let Some(volume) = store.chunk(chunk).map(|info| info.volume) {
                    fetch.storing += 1;
                    let fetched = Fetched { chunk, version, first_block: first, reply, data };
                    return AfterFetch::Store(volume, Box::new(fetched));
                }
            }
            DataStatus::Corrupt if reply.detail == BLOCK_UNKNOWN && count > 1 => {
                ask_first(&[(first, count / 2), (first + count / 2, count - count / 2)]);
            }
            DataStatus::Corrupt if (first..end).contains(&bad) => {
                let bad_end = end.min(bad + reply.block_count.max(1));
                ask_first(&[(first, bad - first), (bad_end, end - bad_end)]);
                fetch.left.push((bad, bad_end - bad));
            }
            // The replicas of an idle chunk need not be at one version.
            DataStatus::VersionMismatch if reply.detail > 0 && fetch.version.is_none() => {
                ask_first(&[(first, count)]);
                fetch.version = Some(ChunkVersion(reply.detail));
            }
            status => {
                ask_first(&[(first, count)]);
                self.skip_source(now, &format!("it answered {status:?}"));
            }
        }
        AfterFetch::FetchNext
    }

    /// Stores those of the fetched blocks that are what this replica should have. Its volume has no write in flight.
    pub(in crate::core) fn store_fetched(
        &mut self,
        storage: &mut Storage,
        volumes: &mut Volumes,
        incomplete: &IncompleteReplicas,
        id: VolumeId,
        fetched: &Fetched,
    ) {
        let Fetched { chunk, first_block, ref reply, ref data, .. } = *fetched;
        let version = storage.store().chunk(chunk).map(|info| info.version).filter(|_| !incomplete.contains(chunk));
        let settled = volumes.settled_mark(storage.store(), id);
        let mut refused = Vec::new();
        let mut writes = 0;
        let mut is_evicted = false;
        for (at, block) in (first_block..first_block + reply.block_count).enumerate() {
            let Some(version) = version else { break };
            let checksum = if reply.flags & FLAG_ZERO == 0 { reply.checksums[at] } else { ZERO_BLOCK_CHECKSUM };
            let own = storage.store().tail_latest(chunk, block).filter(|write| *write > settled);
            let theirs = reply.labels.get(at).copied().filter(|write| *write > settled);
            let is_unknown = storage.store().is_unknown(chunk, block);
            let label = match storage.store().checksum(chunk, block) {
                Some(wanted) if wanted == checksum => own,
                None if is_unknown && version == fetched.version && theirs >= own => theirs,
                known => {
                    is_evicted |= known.is_none() && !is_unknown;
                    refused.push((block, 1));
                    continue;
                }
            };
            let volume = volumes.get_mut(id).expect("a volume with queued operations is kept");
            let (epoch, sequence) = label.unwrap_or((volume.fenced, Sequence(0)));
            if epoch == volume.fenced {
                volume.marks.copied(sequence);
            }
            let first_block = block;
            let durable = true;
            let copied = true;
            let request = if checksum == ZERO_BLOCK_CHECKSUM && (is_unknown || reply.flags & FLAG_ZERO != 0) {
                StoreRequest::Unmap { chunk, version, epoch, sequence, first_block, block_count: 1, durable, copied }
            } else {
                let data = data.slice(at * BLOCK_SIZE, BLOCK_SIZE);
                let checksums = [checksum][..].into();
                StoreRequest::Write { chunk, version, epoch, sequence, first_block, checksums, data, durable, copied }
            };
            writes += 1;
            volumes.submit_control(storage, id, Done::Repaired, request);
        }
        if !refused.is_empty() {
            let reason = if is_evicted {
                "the checksum of a damaged block has left the memory"
            } else {
                "another replica has other content in a damaged block"
            };
            self.pass.last_error = Some(reason.to_owned());
            self.pass.was_evicted |= is_evicted;
        }
        if let Some(fetch) = &mut self.pass.fetch {
            fetch.storing = fetch.storing + writes - 1;
            fetch.left.extend(crate::blocks::merge_runs(refused));
        }
    }

    pub(in crate::core) fn on_fetched_stored(&mut self, error: Option<String>) {
        let pass = &mut self.pass;
        pass.last_error = error.or(pass.last_error.take());
        if let Some(fetch) = &mut pass.fetch {
            fetch.storing -= 1;
        }
    }
}
