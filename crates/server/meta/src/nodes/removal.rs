//! Removal of chunk servers: draining, dropping, checking which data would be lost, and replacing the store of a
//! removed server.

use crate::command::Answer;
use crate::handlers::NodeHandler;
use crate::layers;
use crate::nodes::fleet::{self, Fleet};
use crate::nodes::{lineage, servers};
use crate::redundancy::placement::{self, PlacementRequest};
use crate::redundancy::upkeep::Upkeep;
use crate::redundancy::{background, damaged, repair, unwritten};
use crate::since;
use crate::state::decode_record;
use crate::storage::keys;
use crate::storage::record::{Chunk, Inode, Presence, Standing};
use crate::storage::versioned::DataRole;
use crate::stripes;
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_stdx::{limit, planted};
use cairn_types::{CsId, Duration, InodeId, Instant, VolumeId, format_size};
use cairn_wire::mds::small_files::is_pack;
use cairn_wire::mds::{CsState, CsStats, LostChunks, MdsError, MdsReply, ReplicaRole, Severity};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Replicas examined for one answer.
const EXAMINE_MAX: usize = 4096;

/// Replicas examined by the call that removes a server.
fn replicas_per_call() -> usize {
    limit!(16_384, 3)
}

/// Replicas that a tick examines for a call that was told to retry.
fn replicas_per_tick() -> usize {
    limit!(8192, 2)
}

/// A survey expires after this time, because other servers may change state.
const SURVEY_LIFETIME: Duration = Duration::from_secs(10);
/// Volumes named in one event or refusal.
const NAMED_MAX: usize = 5;

/// What becomes of a chunk without one of its replicas.
enum Fate {
    /// Another current replica is reachable, or this one is stale and not needed.
    Kept,
    /// Other current replicas exist, but each is unreachable or damaged.
    Unreachable,
    /// There is no other current replica.
    Lost,
}

/// The result of examining one page of a server's replicas.
#[derive(Default)]
struct Examined {
    chunks: u64,
    lost: Vec<LostChunks>,
    next: Option<(VolumeId, u64)>,
    /// A volume with a replica that no other server can take at present: a drain would never end.
    unplaceable: Option<VolumeId>,
    /// A volume whose stale replica there may have data that no reachable one has. A drain does not wait for it.
    needed: Option<VolumeId>,
}

/// What would be lost with a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Lost {
    chunks: u64,
    /// The number of affected volumes and files.
    volumes: u64,
    last: Option<VolumeId>,
    /// The first few, with the names of volumes and the chunks of each.
    named: Vec<(VolumeId, String, u64)>,
}

/// The progress of the search for what would be lost with a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Survey {
    lost: Lost,
    /// The next replica; none when all were examined.
    next: Option<(VolumeId, u64)>,
    /// When it last advanced, on the tick clock.
    looked_ns: Instant,
    /// Servers that have not been reachable since it began.
    away: Vec<CsId>,
}

impl Survey {
    fn is_old(&self, now: Instant) -> bool {
        now > self.looked_ns + SURVEY_LIFETIME
    }
}

impl NodeHandler<'_> {
    pub(crate) fn cs_remove(&mut self, cs: CsId, force: bool, cancel: bool) -> Answer {
        let server = servers::known_server(self.fleet, cs)?;
        if cancel {
            if !server.draining {
                return Err(MdsError::Refused(format!("{cs} is not being removed")));
            }
        } else if force {
            check_drop(self.fleet, cs)?;
            let lost = self.all_lost(cs)?;
            if lost.chunks > 0 {
                return Err(MdsError::Refused(format!(
                    "{} have no reachable intact replica and may need the one on {cs}: {}; bring {cs} or the other \
                     servers back; `cairn cs delete -f --dry-run {}` lists them, and --lose-data declares them lost",
                    lost.count(),
                    lost.names(),
                    cs.0
                )));
            }
        } else if !server.draining || self.tx.level() < since::NETWORK {
            // A repeated call is not checked, because its refusal would hide that the drain goes on.
            check_drain(self.tx, self.fleet, cs)?;
        }
        self.begin_removal(cs, force, cancel)
    }

    /// Drops a server even if data is lost with it.
    pub(crate) fn cs_abandon(&mut self, cs: CsId) -> Answer {
        servers::known_server(self.fleet, cs)?;
        check_drop(self.fleet, cs)?;
        let lost = self.all_lost(cs)?;
        let answer = self.begin_removal(cs, true, false);
        if answer.is_ok() && lost.chunks > 0 {
            let text = format!(
                "{cs} was removed although {} had no reachable intact replica: {}; the lost data stays unreadable \
                 until it is deleted",
                lost.count(),
                lost.names()
            );
            self.tx.event(Severity::Error, "MDS-4014", text);
        }
        answer
    }

    /// Starts, forces or cancels a removal that the caller has validated.
    fn begin_removal(&mut self, cs: CsId, force: bool, cancel: bool) -> Answer {
        let server = servers::known_server(self.fleet, cs)?;
        let was = server.state();
        match (cancel, force) {
            (true, _) => server.draining = false,
            (false, true) => server.dropped = true,
            (false, false) => server.draining = true,
        }
        self.tx.changed();
        self.tx.digest(&cairn_wire::encode(&(cs, force, cancel)));
        fleet::topology_changed(self.tx, self.fleet);
        self.server_state_changed(cs, was);
        // An unreachable server stays inactive when it is drained, but the states of its chunks change.
        background::sweep_start(self.tx, cs);
        Ok(MdsReply::Done)
    }

    /// Gives a removed server a new, empty store.
    pub(crate) fn cs_replace(&mut self, cs: CsId, store: [u8; 16]) -> Answer {
        let server = self.fleet.servers.get(&cs).ok_or_else(|| MdsError::NotFound(cs.to_string()))?;
        if !server.dropped {
            return if server.store == store {
                // The answer was lost.
                Ok(MdsReply::CsReplaced { left: 0 })
            } else {
                Err(MdsError::Refused(format!(
                    "{cs} is still a member of the cluster; remove it first, with `cairn cs delete --wait {0}`, or \
                     with `cairn cs delete -f {0}` if its disk is lost",
                    cs.0
                )))
            };
        }
        if let Some(other) =
            self.fleet.servers.iter().find_map(|(other, server)| (server.store == store).then_some(other))
        {
            return Err(MdsError::Refused(format!("this store belongs to {other}; create a new one")));
        }
        let prefix = keys::server(keys::COPY, cs);
        let left = self.tx.kv().scan_prefix(&prefix, EXAMINE_MAX).len() as u64;
        if left > 0 && !planted!("replaced_store_keeps_copies") {
            if self.tx.kv().contains(&keys::server(keys::SWEEP, cs)) {
                return Ok(MdsReply::CsReplaced { left });
            }
            // An empty store must not pass for the replicas that `--lose-data` has declared lost.
            let lost = self.all_lost(cs)?;
            return Err(MdsError::Refused(format!(
                "{} had their only replica on {cs}: {}; delete the affected files and volumes first, or add the disk \
                 as a new server with `cairn cs create`",
                lost.count(),
                lost.names()
            )));
        }
        self.redundancy().drop_orders(cs);
        lineage::forget_starts(self.tx, cs);
        let disk = next_disk(self.tx, self.fleet, cs);
        self.set_disk(cs, disk);
        let server = self.fleet.servers.get_mut(&cs).expect("looked up above");
        let was = server.state();
        server.store = store;
        server.dropped = false;
        server.draining = false;
        server.failed = None;
        server.presence = Presence::Inactive;
        server.stats = CsStats::default();
        self.tx.changed();
        self.tx.digest(&cairn_wire::encode(&(cs, store)));
        self.tx.event(Severity::Info, "MDS-4012", format!("{cs} gets a new, empty store in place of its old one"));
        fleet::topology_changed(self.tx, self.fleet);
        self.server_state_changed(cs, was);
        Ok(MdsReply::CsReplaced { left: 0 })
    }

    pub(crate) fn set_disk(&mut self, cs: CsId, disk: u32) {
        self.fleet.disks.insert(cs, disk);
        self.tx.put_record(&keys::server(keys::DISK, cs), &disk);
    }

    /// What would be lost with a server. For many replicas that takes several commands, and the caller is told to
    /// retry.
    fn all_lost(&mut self, cs: CsId) -> Result<Lost, MdsError> {
        let key = keys::server(keys::SURVEY, cs);
        let away: Vec<CsId> =
            self.fleet.servers.keys().copied().filter(|cs| !repair::standing(self.fleet, *cs).answers()).collect();
        let begun: Option<Survey> = self.tx.record(&key);
        let is_begun = begun.is_some();
        // A survey is outdated if another server has become unreachable since it began.
        let holds = |survey: &Survey| {
            !survey.is_old(self.tx.globals.clock_ns) && away.iter().all(|cs| survey.away.contains(cs))
        };
        let begun = begun.filter(holds);
        let new = || Survey { lost: Lost::default(), next: Some((VolumeId(0), 0)), looked_ns: Instant(0), away };
        let survey =
            advance_survey(self.tx, self.fleet, &self.upkeep, cs, begun.unwrap_or_else(new), replicas_per_call());
        if survey.next.is_some() {
            self.tx.uncounted(|tx| tx.put_record(&key, &survey));
            return Err(MdsError::Unavailable(format!("the replicas on {cs} are being checked")));
        }
        if is_begun {
            self.tx.uncounted(|tx| tx.delete(&key));
        }
        Ok(survey.lost)
    }

    /// Advances the surveys whose callers were told to retry.
    pub(crate) fn run_surveys(&mut self) {
        let surveys = self.tx.kv().scan_table(keys::SURVEY, usize::MAX);
        let share = (replicas_per_tick() / surveys.len().max(1)).max(1);
        for (key, value) in surveys {
            let survey: Survey = decode_record(&value);
            if survey.is_old(self.tx.globals.clock_ns) {
                self.tx.delete(&key);
            } else if survey.next.is_some() {
                let cs = CsId(u32::from_be_bytes(key[1..5].try_into().expect("four bytes")));
                let survey = advance_survey(self.tx, self.fleet, &self.upkeep, cs, survey, share);
                self.tx.put_record(&key, &survey);
            }
        }
    }
}

/// The number of a server's next disk. It is higher than all earlier ones, even across a recovery of the metadata.
pub(crate) fn next_disk(tx: &Tx, fleet: &Fleet, cs: CsId) -> u32 {
    let seconds = u32::try_from(tx.globals.wall_ns.as_secs()).unwrap_or(u32::MAX);
    seconds.max(chunks::disk(fleet, cs).saturating_add(1))
}

/// One page of the consequences of removing a server.
pub(crate) fn cs_examine(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, cs: CsId, volume: VolumeId, index: u64) -> Answer {
    let server = fleet.servers.get(&cs).ok_or_else(|| MdsError::NotFound(cs.to_string()))?;
    if server.dropped {
        return Err(MdsError::Refused(format!("{cs} was removed from the cluster")));
    }
    let Examined { chunks, lost, next, unplaceable, needed } =
        examine(tx, fleet, upkeep, cs, (volume, index), EXAMINE_MAX, true);
    let words = |checked: Result<(), MdsError>| match checked {
        Ok(()) => None,
        Err(MdsError::Refused(why)) => Some(why),
        Err(other) => Some(other.to_string()),
    };
    let name = |volume: VolumeId| match volume_name(tx, volume).as_str() {
        "" => format!("the file with inode {}", volume.0),
        name => format!("volume {name}"),
    };
    let no_place = |volume| {
        if let Some(DataRole::Shard(..)) = layers::role(tx, volume) {
            return format!(
                "no other chunk server can take the shards that {} has on {cs}: every other failure domain has a \
                 shard of the same stripe group or is full; add servers first, or choose an encoding with fewer \
                 shards",
                name(volume)
            );
        }
        format!(
            "no other chunk server can take the replicas that {} has on {cs}: it has as many replicas as there \
             are failure domains, or the other servers are full; add servers first, or lower its replicas or its \
             failure domain",
            name(volume)
        )
    };
    let not_yet = |volume| {
        format!(
            "a stale replica on {cs} may have blocks of {} that no reachable replica has: start {cs}, so that \
             they can be copied",
            name(volume)
        )
    };
    let drain = words(check_drain(tx, fleet, cs)).or_else(|| unplaceable.map(no_place)).or_else(|| needed.map(not_yet));
    let force = words(check_drop(fleet, cs));
    Ok(MdsReply::CsExamined { chunks, lost, next, drain, force })
}

/// Examines up to `limit` more replicas.
fn advance_survey(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, cs: CsId, mut survey: Survey, limit: usize) -> Survey {
    if let Some(from) = survey.next {
        // From here on the survey relies on the servers that have returned, so it must restart if they fail again.
        survey.away.retain(|cs| !repair::standing(fleet, *cs).answers());
        let Examined { lost, next, .. } = examine(tx, fleet, upkeep, cs, from, limit, false);
        for lost in lost {
            survey.lost.add(lost);
        }
        survey.next = next;
        survey.looked_ns = tx.globals.clock_ns;
    }
    survey
}

/// A chunk has lost a current replica, or one is damaged. Discards the surveys of the servers on which it now depends.
pub(crate) fn forget_surveys(tx: &mut Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk) {
    for cs in chunk.servers() {
        let key = keys::server(keys::SURVEY, cs);
        if !matches!(fate_without(tx, fleet, upkeep, chunk, cs), Fate::Kept) && tx.kv().contains(&key) {
            tx.delete(&key);
        }
    }
}

/// Examines replicas of a server: what would be lost with it, and with `moving` whether they may go elsewhere.
fn examine(
    tx: &Tx,
    fleet: &Fleet,
    upkeep: &Upkeep,
    cs: CsId,
    from: (VolumeId, u64),
    limit: usize,
    moving: bool,
) -> Examined {
    let end = keys::after(&keys::server(keys::REPLICA, cs));
    let replicas = tx.kv().scan(&keys::replica(cs, from.0, from.1), &end, limit);
    let place = |key: &[u8]| (VolumeId(keys::number(key, 5)), keys::number(key, 13));
    let mut places: BTreeSet<(VolumeId, u64)> = replicas.iter().map(|(key, _)| place(key)).collect();
    let last = places.last().copied().filter(|_| replicas.len() == limit);
    // A stale replica counts where the others are damaged.
    let damaged = upkeep.damaged.iter().filter_map(|(chunk, _)| chunks::place(tx, cs, *chunk));
    places.extend(damaged.filter(|place| *place >= from && last.is_none_or(|last| *place <= last)));
    let mut examined = Examined { next: last.map(|(volume, index)| (volume, index + 1)), ..Examined::default() };
    for (volume, index) in places {
        let Some(chunk) = chunks::chunk(tx, volume, index) else { continue };
        let fate = fate_without(tx, fleet, upkeep, &chunk, cs);
        let is_old = chunk.replica(cs).is_none();
        if is_old && matches!(fate, Fate::Kept) {
            continue;
        }
        examined.chunks += 1;
        // The archive follows the servers that stay.
        if cairn_wire::mds::archive::is_archive(volume) {
            continue;
        }
        let is_away = !repair::standing(fleet, cs).answers();
        examined.needed = examined.needed.or((is_old && is_away).then_some(volume));
        if moving && examined.unplaceable.is_none() && !can_move(tx, fleet, upkeep, &chunk, volume, cs) {
            examined.unplaceable = Some(volume);
        }
        let (only, unreachable) = match fate {
            Fate::Kept => continue,
            Fate::Lost => (1, 0),
            Fate::Unreachable => (0, 1),
        };
        // Shards are listed under their layer.
        let volume = stripes::health::group_of(tx, volume, &chunk).map_or(volume, |(data, _)| data);
        let volume = crate::packs::pack_of_layer(tx, volume).unwrap_or(volume);
        match examined.lost.last_mut().filter(|lost| lost.volume == volume) {
            Some(lost) => {
                lost.only += only;
                lost.unreachable += unreachable;
            }
            None => examined.lost.push(LostChunks { volume, name: volume_name(tx, volume), only, unreachable }),
        }
    }
    examined
}

/// True when the replica on this server could be made elsewhere, or is one more than wanted.
fn can_move(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk, volume: VolumeId, cs: CsId) -> bool {
    let stays = |other: &CsId| {
        *other != cs
            && repair::standing(fleet, *other) == Standing::Good
            && !repair::is_damaged(fleet, upkeep, chunk, *other)
    };
    let taken: Vec<CsId> = chunk.replicas.iter().map(|replica| replica.cs).collect();
    let members: Vec<CsId> = taken.iter().copied().filter(stays).collect();
    let Ok(Inode { policy, .. }) = tx.inode(InodeId(volume.0)) else { return true };
    let is_spare = members.len() >= policy.replicas as usize;
    // Blocks that only this replica may have are first gathered into another. A covered replica can be deleted for
    // that.
    let is_gathered = || {
        damaged::may_delete(tx, fleet, upkeep, chunk, cs)
            || damaged::next_covered(tx, fleet, upkeep, chunk, 0).is_some_and(|other| other != cs)
    };
    if chunk.replica(cs).is_none() || (is_spare && is_gathered()) {
        return true;
    }
    let excluded = [taken, stripes::health::barred_for(tx, fleet, chunk)].concat();
    let request = PlacementRequest {
        members: &members,
        excluded: &excluded,
        ..chunks::placement_request(tx, chunk.id, &policy, true)
    };
    !placement::choose(&request, servers::slots(tx, fleet)).is_empty()
}

fn fate_without(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk, cs: CsId) -> Fate {
    let answers = |cs: CsId| repair::standing(fleet, cs).answers();
    let is_source = |cs: CsId| answers(cs) && !damaged::is_marked(upkeep, chunk, cs);
    if damaged::is_covered(tx, fleet, chunk, cs) || stripes::health::is_decodable_without(tx, fleet, upkeep, chunk, cs)
    {
        return Fate::Kept;
    }
    let mut others = chunk.currents().filter(|other| *other != cs).peekable();
    if chunk.replica(cs).is_none_or(|replica| replica.role != ReplicaRole::Current) {
        // It may have blocks that are damaged in all other replicas. One that is being built from them cannot, but one
        // that left the set may have been complete before they were damaged.
        let is_old = chunk.has_stale(cs) || (chunk.replica(cs).is_some() && !chunk.anew.contains(&cs));
        let is_only_successor = unwritten::successors(tx, fleet, upkeep, chunk) == [cs];
        let is_needed = is_only_successor || (is_old && damaged::is_torn(fleet, upkeep, chunk));
        return if is_needed { Fate::Unreachable } else { Fate::Kept };
    }
    if others.peek().is_none() {
        return Fate::Lost;
    }
    // Unsure replicas count only in pairs.
    let worth = |cs: CsId| 2 - usize::from(crate::damage::witness::is_unsure(tx, upkeep, chunk, cs));
    if others.filter(|cs| is_source(*cs)).map(worth).sum::<usize>() >= 2 { Fate::Kept } else { Fate::Unreachable }
}

fn volume_name(tx: &Tx, volume: VolumeId) -> String {
    let inode: Option<Inode> = tx.record(&keys::inode(InodeId(volume.0)));
    let is_volume = |inode: &Inode| inode.kind == cairn_wire::mds::InodeKind::Volume;
    inode.filter(is_volume).map_or_else(String::new, |inode| layers::shown_name(tx, volume, &inode))
}

/// Refuses to drop a server that works.
fn check_drop(fleet: &Fleet, cs: CsId) -> Result<(), MdsError> {
    match fleet.servers[&cs].state() {
        CsState::Active | CsState::Draining => {
            Err(MdsError::Refused(format!("{cs} is reachable; remove it without -f, which moves its data first")))
        }
        CsState::Inactive | CsState::Offline | CsState::Failed | CsState::Dropped => Ok(()),
    }
}

/// Refuses a drain that cannot end.
fn check_drain(tx: &Tx, fleet: &Fleet, cs: CsId) -> Result<(), MdsError> {
    let leaving = &fleet.servers[&cs];
    let others = fleet.servers.iter().filter(|(other, server)| **other != cs && server.state() == CsState::Active);
    let (count, free) = others.fold((0u64, 0u64), |(count, free), (_, server)| {
        (count + 1, free.saturating_add(server.stats.capacity.saturating_sub(server.stats.used)))
    });
    let root = tx.inode(cairn_types::InodeId::ROOT)?.policy;
    if leaving.stats.used > 0 && count < u64::from(root.replicas) {
        return Err(MdsError::Refused(format!(
            "{count} active chunk servers would remain, but {} replicas are configured; add servers first, or \
             lower replicas",
            root.replicas
        )));
    }
    if leaving.stats.used > free {
        return Err(MdsError::Refused(format!(
            "{cs} holds {} and the others have {} free; add space first",
            format_size(leaving.stats.used),
            format_size(free)
        )));
    }
    Ok(())
}

impl Lost {
    fn add(&mut self, lost: LostChunks) {
        let chunks = lost.only + lost.unreachable;
        self.chunks += chunks;
        // The chunks of one volume may span two pages.
        if self.last != Some(lost.volume) {
            self.volumes += 1;
            self.last = Some(lost.volume);
            if self.volumes <= NAMED_MAX as u64 {
                self.named.push((lost.volume, lost.name, 0));
            }
        }
        if self.volumes <= NAMED_MAX as u64
            && let Some((.., count)) = self.named.last_mut()
        {
            *count += chunks;
        }
    }

    fn count(&self) -> String {
        format!("{} chunk{}", self.chunks, if self.chunks == 1 { "" } else { "s" })
    }

    /// The first few of the volumes and files.
    fn names(&self) -> String {
        let one = |(volume, name, chunks): &(VolumeId, String, u64)| match name.as_str() {
            "" if is_pack(*volume) => format!("{chunks} of {}", crate::packs::name(*volume)),
            "" => format!("{chunks} of the file with inode {}", volume.0),
            name => format!("{chunks} of volume {name}"),
        };
        let mut words: Vec<String> = self.named.iter().map(one).collect();
        if self.volumes > NAMED_MAX as u64 {
            words.push(format!("and {} more", self.volumes - NAMED_MAX as u64));
        }
        words.join(", ")
    }
}
