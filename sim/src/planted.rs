//! Planted bugs: each must be found by a checker within its number of seeds. What is found by what, and what this world
//! cannot reach: docs/design/simulator.md.

use crate::checkers::shadow::Invariant;
use crate::damage::{NetworkScene as Network, Scene as Damage};
use crate::many::run_many;
use crate::overload::Scene;
use crate::overload::bad_networks::Scene as BadNetwork;
use crate::overload::take_over::Scene as TakeOver;
use crate::run::{Options, Outcome, run};
use crate::scenario::plan::{FaultKind, Plan};
use crate::scenario::{
    LogFault, Replaced, SEEDS_AMID_REBUILD, SEEDS_DISASTER, SEEDS_DISASTER_OF, SEEDS_TAMPERED_OF, SilentFault,
};
use crate::sites::{
    Kind, Promise, SEEDS_ARRIVALS_FROM, SEEDS_BRIM_FROM, SEEDS_CLAIMS_FROM, SEEDS_COUNTERS_FROM, SEEDS_DISKS_FROM,
    SEEDS_LIMITED_FROM, SEEDS_LOG_ARCHIVE_FROM, SEEDS_MIGRATION_FROM, SEEDS_MIRROR_SIZES_FROM, SEEDS_NFS_FROM,
    SEEDS_RECOVERY_FROM, SEEDS_SNAPSHOTS_FROM, SEEDS_STALE_GUESTS_FROM,
};
use crate::world::{MS, SECOND};
use cairn_stdx::planted;

/// What the plan of a seed must have.
type Draws = fn(&Plan) -> bool;

/// A planted bug that this world can reach.
pub struct Planted {
    /// Its name, as the core asks for it.
    pub name: &'static str,
    /// What it breaks first.
    pub breaks: Invariant,
    /// Seeds within which it must be found: far more than it took when it was measured, because every change of a core
    /// deals the faults of a seed anew. Only a bug that is missed pays for them.
    pub seeds_max: u64,
    /// The seeds tried: the first, and how far apart they are.
    pub seeds: (u64, u64),
    /// Of those, the ones whose plan has this. Seeds with a scene of their own have no such plan.
    draws: Draws,
    /// Looked for where clients work on files.
    pub fsx: bool,
    /// Only a seed counts whose verdict is just what it breaks.
    pub exact: bool,
}

impl Planted {
    /// Identifies it in the lists of `sim/`. The name alone does not, since a bug may have several verdicts.
    pub fn key(&self) -> String {
        format!("{} {:?}", self.name, self.breaks)
    }

    /// The first `count` seeds of its scene.
    pub fn first_seeds(&self, count: u64) -> impl Iterator<Item = u64> + Send + use<> {
        let (first, step) = self.seeds;
        let draws = self.draws;
        let options = self.options();
        let is_of_scene = move |seed: &u64| *seed >= crate::projects::SEEDS_FROM || draws(&Plan::of(*seed, &options));
        (first..).step_by(step as usize).filter(is_of_scene).take(count as usize)
    }

    /// Runs a seed with this bug, and returns the outcome if a checker has detected it.
    pub fn exposed_by(&self, seed: u64) -> Option<Outcome> {
        let outcome = run(seed, &self.options());
        self.is_shown_in(&outcome).then_some(outcome)
    }

    fn options(&self) -> Options {
        Options { fsx: self.fsx, planted: Some(self.name), ..Options::default() }
    }

    fn is_shown_in(&self, outcome: &Outcome) -> bool {
        outcome.broken.as_ref().is_some_and(|broken| !self.exact || broken.invariant == self.breaks)
    }
}

/// The bound of bugs that take hundreds of seeds.
const RARE: u64 = 3_000;
/// The bound of bugs that have taken 400 seeds or more.
const VERY_RARE: u64 = 8_000;

const fn bug(name: &'static str, breaks: Invariant, seeds_max: u64) -> Planted {
    Planted { name, breaks, seeds_max, seeds: (1, 1), draws: |plan| !plan.layers, fsx: false, exact: false }
}

/// Looked for in seeds of one kind: the first, and how far apart they are.
const fn among(seeds: (u64, u64), bug: Planted) -> Planted {
    Planted { seeds, ..bug }
}

/// Looked for in the seeds that draw something.
const fn drawing(draws: Draws, bug: Planted) -> Planted {
    Planted { draws, ..bug }
}

/// Found when a seed says just what it breaks.
const fn exactly(bug: Planted) -> Planted {
    Planted { exact: true, ..bug }
}

/// Looked for where clients work on files.
const fn on_files(bug: Planted) -> Planted {
    Planted { fsx: true, ..bug }
}

const FIRST_WRITES: (u64, u64) = Promise::FirstWritesOutliveTheMount.seeds();
const PROJECTS: (u64, u64) = (crate::projects::SEEDS_FROM, 1);
const PROJECT_FILES: (u64, u64) = (crate::sites::SEEDS_PROJECT_FILES_FROM, 4);
/// All metadata servers are lost.
const DISASTERS: (u64, u64) = (SEEDS_DISASTER[0], SEEDS_DISASTER_OF);
/// The same while a replica is being rebuilt.
const CUT_REBUILDS: (u64, u64) = (SEEDS_AMID_REBUILD, SEEDS_DISASTER_OF);
/// A chunk server loses a replica and gains an orphan.
const COMPARISONS: (u64, u64) = (SEEDS_TAMPERED_OF, SEEDS_TAMPERED_OF);

/// A client and a chunk server lose power together.
const CUT_HOSTS: Draws = |plan| !plan.layers && plan.has(FaultKind::CutHost);
/// Flushes fail, and power is cut later.
const FAILING_FLUSHES: Draws = |plan| !plan.layers && plan.has(FaultKind::FlushFails);
/// Chunk servers are started from older copies of their disks.
const OLD_COPIES: Draws = |plan| plan.has(FaultKind::OldCopy);
/// The same, and their clients die with them.
const NO_WITNESSES: Draws = |plan| OLD_COPIES(plan) && plan.witnesses_die;
/// A client and a chunk server are cut off together.
const ISLANDS: Draws = |plan| !plan.layers && plan.has(FaultKind::Island);
const SMALL_DISKS: Draws = |plan| plan.full;
/// Servers come and go, and little else happens.
const CHANGES: Draws = |plan| plan.has(FaultKind::Members) && !plan.keeps_disks && plan.wrong.is_none();
/// The same, while metadata servers are down for long.
const ABSENT_MEMBERS: Draws = |plan| {
    let stops_mds = plan.has(FaultKind::KillMds) || plan.has(FaultKind::CutMds);
    CHANGES(plan) && stops_mds && plan.shape.mds > 1 && plan.down_max > 3 * SECOND
};
/// On small disks, one server that restarts takes a chunk below its minimum, and no other can replace it.
const FULL_AND_BLOCKED: Draws = |plan| {
    let has_no_slack = plan.volumes.iter().any(|volume| volume.minimum == volume.replicas);
    plan.full && plan.shape.cs == 3 && has_no_slack && restarts_cs(plan)
};
/// Chunk servers restart often under many writes, which are sent again.
const BUSY_RESTARTS: Draws = |plan| {
    let is_busy = plan.in_flight_max > 5 && plan.think <= 20 * MS;
    !plan.layers && is_busy && restarts_cs(plan) && plan.fault_every < SECOND
};
/// Clients die while their writes have reached only some replicas.
const DYING_WRITERS: Draws = |plan| LATE_LINKS(plan) && plan.has(FaultKind::KillClient);
/// Drained disks are replaced, and their processes run on.
const OLD_PROCESSES: Draws = |plan| plan.replaced == Some(Replaced::Drained);
/// Metadata servers lose their image, and get it from another.
const LOST_IMAGES: Draws = |plan| plan.has(FaultKind::LoseImage) && plan.shape.mds > 1;
const STUCK_DISKS: Draws = |plan| plan.has(FaultKind::StuckDisk);
const LATE_LINKS: Draws = |plan| !plan.layers && plan.has(FaultKind::LateLink);
const STALE_READS: Draws = |plan| !plan.layers && plan.wrong == Some(SilentFault::StaleReads);
/// Processes are restarted with another release.
const UPGRADES: Draws = |plan| plan.skew;
/// The cluster was stored at an old level.
const RAISES: Draws = |plan| plan.stored_level.is_some();
/// Volumes are resized, deleted and made anew.
const CHANGING_VOLUMES: Draws = |plan| plan.keeper;
/// The log of a metadata server lies on a disk whose flushes do nothing.
const LYING_LOGS: Draws = |plan| plan.wrong_log == Some(LogFault::LyingFlushes);
/// Clients work with snapshots and clones.
const LAYERS: Draws = |plan| plan.layers;
/// The same, on erasure-coded volumes.
const STRIPES: Draws = |plan| plan.encoding.is_some();

fn restarts_cs(plan: &Plan) -> bool {
    [FaultKind::KillCs, FaultKind::CutCs, FaultKind::CutAll].into_iter().any(|fault| plan.has(fault))
}

pub const PLANTED: &[Planted] = &[
    exactly(bug("acknowledge_before_all_replicas", Invariant::I3, 100)),
    bug("lane_ignores_refusal", Invariant::I17, 200),
    bug("lane_keeps_no_write", Invariant::I3, 200),
    bug("fold_forgets_unanswered", Invariant::I17, 200),
    bug("forget_replica_in_version_change", Invariant::I17, 200),
    bug("restart_not_sent_again", Invariant::I3, 100),
    drawing(CUT_HOSTS, bug("flush_ignores_marks", Invariant::I1, RARE)),
    bug("sequence_reused_after_reopen", Invariant::I3, 100),
    bug("release_before_drain", Invariant::I3, 600),
    drawing(CUT_HOSTS, bug("tail_merge_takes_lower_epoch", Invariant::I3, 200)),
    among(TakeOver::CutOffReader.seeds(), exactly(bug("holder_trusts_its_clock_too_long", Invariant::I6, 40))),
    exactly(bug("cs_rebuilt_before_last_block", Invariant::I8, 100)),
    among(Scene::Rebuild.seeds(), bug("cs_rebuild_loses_new_writes", Invariant::I3, 40)),
    drawing(BUSY_RESTARTS, bug("cs_late_write_overtakes", Invariant::I3, RARE)),
    bug("cs_mark_counts_undurable", Invariant::I3, 100),
    exactly(drawing(CUT_HOSTS, bug("cs_mark_counts_undurable", Invariant::I4, 1000))),
    exactly(bug("cs_duplicate_uncounted", Invariant::I17, 100)),
    bug("cs_epoch_compared_loosely", Invariant::I5, RARE),
    exactly(drawing(DYING_WRITERS, bug("take_over_leaves_differences", Invariant::I5, RARE))),
    drawing(CUT_HOSTS, bug("cs_tail_forgotten_not_fetched", Invariant::I8, RARE)),
    bug("stale_copy_rejoins_as_current", Invariant::I17, 100),
    exactly(drawing(ISLANDS, bug("epoch_not_raised_on_regrant", Invariant::I6, 100))),
    drawing(ISLANDS, bug("opened_beside_an_earlier_holder", Invariant::I6, VERY_RARE)),
    drawing(OLD_COPIES, bug("old_copy_judged_by_starts_only", Invariant::I3, 100)),
    drawing(NO_WITNESSES, bug("settled_before_witnessed", Invariant::I3, 600)),
    drawing(NO_WITNESSES, bug("writes_to_undone_start_forgotten", Invariant::I3, VERY_RARE)),
    exactly(bug("cs_reads_next_block", Invariant::I2, 100)),
    bug("cs_reads_next_chunk", Invariant::I2, 100),
    exactly(bug("cs_stale_copy_serves", Invariant::I7, 300)),
    bug("cs_source_may_be_stale", Invariant::I7, 300),
    drawing(STUCK_DISKS, bug("client_waits_for_stuck_server", Invariant::I17, RARE)),
    drawing(LATE_LINKS, bug("cs_old_link_still_served", Invariant::Assertion, RARE)),
    bug("server_figures_told_once", Invariant::Accounting, 100),
    bug("chunk_counts_drift", Invariant::Accounting, 400),
    exactly(among(COMPARISONS, bug("digest_compares_counts_only", Invariant::I8, 100))),
    exactly(among(COMPARISONS, bug("comparison_overlooks_losses", Invariant::I8, 100))),
    exactly(among(COMPARISONS, bug("comparison_overlooks_orphans", Invariant::Accounting, 100))),
    exactly(bug("rename_retry_executes_again", Invariant::I18, 100)),
    exactly(drawing(LOST_IMAGES, bug("image_misses_a_record", Invariant::I11, 200))),
    exactly(bug("rename_retry_executes_again", Invariant::Names, 1000)),
    drawing(LOST_IMAGES, bug("mds_declined_image_never_asked_again", Invariant::I17, RARE)),
    bug("raft_ack_before_sync", Invariant::I17, 600),
    exactly(bug("raft_apply_before_commit", Invariant::I11, 200)),
    exactly(bug("raft_snapshot_without_config", Invariant::Assertion, 100)),
    drawing(FAILING_FLUSHES, bug("raft_recovered_not_rewritten", Invariant::I17, 200)),
    drawing(LYING_LOGS, bug("raft_start_without_testimony", Invariant::I11, RARE)),
    drawing(CUT_HOSTS, bug("store_flush_covers_later", Invariant::I3, RARE)),
    bug("store_checkpoint_drops_last", Invariant::I8, 100),
    exactly(bug("store_leaks_slots", Invariant::Accounting, 100)),
    drawing(FAILING_FLUSHES, bug("store_recovered_not_rewritten", Invariant::I17, 100)),
    drawing(CHANGING_VOLUMES, bug("cut_keeps_a_chunk", Invariant::I3, 300)),
    exactly(drawing(CHANGING_VOLUMES, bug("client_goes_beyond_the_end", Invariant::Volumes, 300))),
    exactly(drawing(CHANGING_VOLUMES, bug("cs_deletes_nothing", Invariant::Accounting, 300))),
    drawing(CHANGES, bug("absence_not_confirmed", Invariant::I3, RARE)),
    drawing(CHANGES, bug("servers_of_the_start_only", Invariant::I8, 600)),
    drawing(ABSENT_MEMBERS, bug("answers_only_whom_it_knows", Invariant::I17, VERY_RARE)),
    drawing(OLD_PROCESSES, bug("client_writes_to_old_disk", Invariant::I3, 300)),
    drawing(FULL_AND_BLOCKED, bug("full_copy_never_freshened", Invariant::I16, 600)),
    exactly(drawing(SMALL_DISKS, bug("store_trim_needs_room", Invariant::I16, 100))),
    drawing(SMALL_DISKS, bug("refused_write_not_taken_back", Invariant::I5, 200)),
    exactly(drawing(UPGRADES, bug("used_before_finalize", Invariant::I15, 100))),
    drawing(UPGRADES, bug("newer_state_read_as_old", Invariant::I15, 1000)),
    exactly(drawing(RAISES, bug("serves_before_the_raise", Invariant::I15, 100))),
    exactly(drawing(FAILING_FLUSHES, bug("store_retry_fsync", Invariant::I12, 100))),
    exactly(drawing(STALE_READS, bug("store_read_unverified", Invariant::I10, 200))),
    among(Damage::Scattered.seeds(), bug("cs_repair_passes_damaged_over", Invariant::I10, 100)),
    exactly(drawing(FAILING_FLUSHES, bug("store_trust_tail", Invariant::I1, RARE))),
    exactly(among(DISASTERS, bug("recover_takes_old_copies", Invariant::I21, RARE))),
    among(CUT_REBUILDS, exactly(bug("recover_trusts_incomplete_copies", Invariant::I21, 200))),
    exactly(on_files(bug("truncate_leaves_the_tail", Invariant::Files, 10))),
    on_files(bug("remains_stay_past_the_end", Invariant::Files, 60)),
    exactly(drawing(LAYERS, bug("zeros_stored_as_holes", Invariant::I13, 100))),
    exactly(drawing(LAYERS, bug("discard_without_whiteout", Invariant::I13, 100))),
    exactly(drawing(LAYERS, bug("merge_drops_whiteouts", Invariant::I13, 100))),
    drawing(LAYERS, bug("merge_ignores_second_child", Invariant::I17, 100)),
    exactly(drawing(LAYERS, bug("frozen_read_ignores_fence", Invariant::I7, 100))),
    drawing(LAYERS, bug("group_member_does_not_wait", Invariant::I17, 200)),
    drawing(LAYERS, bug("cut_does_not_drain", Invariant::I17, 400)),
    drawing(LAYERS, bug("snapshot_frozen_before_flush", Invariant::Accounting, 1000)),
    exactly(drawing(STRIPES, bug("last_stripe_lacks_parity", Invariant::I9, 100))),
    exactly(drawing(STRIPES, bug("shard_ignores_its_siblings", Invariant::I9, 200))),
    drawing(STRIPES, bug("repair_decodes_first_shard", Invariant::I9, 300)),
    exactly(drawing(STRIPES, bug("missing_shard_reads_as_zeros", Invariant::I13, 200))),
    exactly(drawing(STRIPES, bug("rewrite_drops_whiteouts", Invariant::I13, 100))),
    exactly(drawing(STRIPES, bug("replaced_root_keeps_its_epoch", Invariant::I13, 600))),
    exactly(bug("nonce_not_of_the_seed", Invariant::I20, 1)),
    among(Kind::Reopen.seeds(), exactly(bug("resume_ignores_continuity", Invariant::Continuity, 1_000))),
    among(Kind::Reopen.seeds(), exactly(bug("continuity_ignores_a_new_writer", Invariant::Continuity, 1_000))),
    among(Kind::Reopen.seeds(), exactly(bug("resume_forgets_unflushed_writes", Invariant::Continuity, RARE))),
    among(Kind::Multipath.seeds(), exactly(bug("holder_runs_late_commands", Invariant::Multipath, 1_000))),
    among(Kind::Multipath.seeds(), exactly(bug("gateway_runs_superseded_commands", Invariant::Multipath, 1_000))),
    among(Kind::Replication.seeds(), exactly(bug("replica_is_not_locked", Invariant::I14, 1_000))),
    among(Kind::Replication.seeds(), exactly(bug("switch_does_not_wait_for_holders", Invariant::I14, 1_000))),
    among(Kind::Mirror.seeds(), exactly(bug("mirror_goes_alone_unasked", Invariant::I14, 1_000))),
    among(Kind::Mirror.seeds(), exactly(bug("witness_trusts_its_start", Invariant::I14, 1_000))),
    among(Kind::Mirror.seeds(), exactly(bug("witness_promotes_stale", Invariant::I14, 1_000))),
    among(Kind::Locks.seeds(), exactly(bug("lock_ignores_its_guard", Invariant::Locks, 1_000))),
    among(Kind::Locks.seeds(), exactly(bug("writer_outlives_its_lock", Invariant::Locks, 1_000))),
    among(Kind::Locks.seeds(), exactly(bug("recalled_lock_stays_cached", Invariant::Locks, 1_000))),
    among(Kind::Locks.seeds(), exactly(bug("recall_drops_held_locks", Invariant::Locks, 1_000))),
    among(Kind::Locks.seeds(), exactly(bug("holder_serves_late_changes", Invariant::Locks, 1_000))),
    among(Kind::Locks.seeds(), exactly(bug("guest_keeps_holder_after_lock", Invariant::Locks, 3_000))),
    among(Kind::SmallFiles.seeds(), exactly(bug("pack_pointer_commits_before_its_data", Invariant::Files, 1_000))),
    among(Kind::SmallFiles.seeds(), exactly(bug("compaction_under_a_reader", Invariant::Files, 1_000))),
    among(Kind::SmallFiles.seeds(), exactly(bug("directory_recall_is_missed", Invariant::Files, 1_000))),
    among(Kind::SmallFiles.seeds(), exactly(bug("batch_is_applied_twice", Invariant::Files, 1_000))),
    among(Scene::Burst.seeds(), exactly(bug("window_counts_requests", Invariant::Overload, 40))),
    among(Scene::Congestion.seeds(), exactly(bug("timeout_ignores_progress", Invariant::Overload, 40))),
    among(Scene::Rebuild.seeds(), exactly(bug("rebuild_ignores_progress", Invariant::Overload, 100))),
    among(Scene::SlowServer.seeds(), exactly(bug("slow_server_holds_every_write", Invariant::Overload, 40))),
    among(Scene::LateReads.seeds(), exactly(bug("late_read_waits", Invariant::Overload, 40))),
    among(Scene::Flapping.seeds(), exactly(bug("flapping_server_gets_its_chunks_back", Invariant::Overload, 40))),
    among(Scene::SlowRestart.seeds(), exactly(bug("only_heartbeats_are_heard", Invariant::Overload, 40))),
    among(Scene::StalledLogs.seeds(), exactly(bug("cs_leaves_a_busy_leader", Invariant::Overload, 100))),
    among(Scene::StalledLogs.seeds(), exactly(bug("raft_heartbeat_waits_for_disk", Invariant::Overload, 40))),
    among(Scene::Moves.seeds(), exactly(bug("dropped_replica_pauses_writer", Invariant::Overload, 100))),
    among(Scene::KnownDown.seeds(), exactly(bug("client_waits_for_server_known_down", Invariant::Overload, 40))),
    among(Scene::SlowServer.seeds(), exactly(bug("slow_reads_name_nobody", Invariant::Overload, 40))),
    among((SEEDS_COUNTERS_FROM, 1), exactly(bug("names_outlive_their_lease", Invariant::Files, 100))),
    among((SEEDS_COUNTERS_FROM, 1), exactly(bug("names_do_not_linger", Invariant::Files, 1_000))),
    among(Promise::ClosedIsDurable.seeds(), exactly(bug("close_does_not_flush", Invariant::Files, 40))),
    among(Promise::DataBeforeSize.seeds(), exactly(bug("size_precedes_its_data", Invariant::Files, 40))),
    among(Promise::AppendsOutliveTheMount.seeds(), exactly(bug("appends_die_with_their_mount", Invariant::Files, 40))),
    among(FIRST_WRITES, exactly(bug("small_files_die_with_their_mount", Invariant::Files, 40))),
    among(FIRST_WRITES, exactly(bug("zeros_die_with_their_mount", Invariant::Files, 40))),
    among(FIRST_WRITES, exactly(bug("clone_stays_inherited", Invariant::Files, 200))),
    among(Promise::LostLockStopsChanges.seeds(), exactly(bug("mount_outlives_its_lock", Invariant::Files, 40))),
    among(DISASTERS, exactly(bug("recovery_repeats_ids", Invariant::I21, 100))),
    among(Damage::LogEnd.seeds(), bug("store_forgets_dropped_log", Invariant::I10, 200)),
    among(Damage::LogEnd.seeds(), bug("unsure_replica_is_a_witness", Invariant::I10, 200)),
    among(Damage::NoSpare.seeds(), bug("repair_in_place_deletes_first", Invariant::I1, 40)),
    among(Damage::LostJournal.seeds(), bug("salvage_trusts_versions", Invariant::I10, 200)),
    among(Damage::LostLeaf.seeds(), bug("cs_gives_up_its_own_blocks", Invariant::I1, 40)),
    among(Damage::Removed.seeds(), bug("cs_refills_with_zeros", Invariant::I10, 40)),
    among(Damage::Removed.seeds(), bug("lost_blocks_are_not_named", Invariant::I10, 40)),
    among(Damage::FailedDisk.seeds(), bug("failed_disk_fails_reads", Invariant::I1, 40)),
    among(Damage::Blocked.seeds(), bug("one_chunk_blocks_its_volume", Invariant::I17, 40)),
    among(Network::CutOffHost.seeds(), bug("report_goes_below_minimum", Invariant::I1, 40)),
    among(Network::FailedResync.seeds(), bug("failed_resync_deletes_the_copy", Invariant::I1, 40)),
    among(Network::LastCopy.seeds(), bug("unwritten_replica_stays_stale", Invariant::I1, 40)),
    among(Network::LastCopy.seeds(), bug("write_is_not_announced", Invariant::I10, 40)),
    among(BadNetwork::DeadConnection.seeds(), exactly(bug("no_second_connection", Invariant::Overload, 40))),
    among(BadNetwork::CutPair.seeds(), exactly(bug("follower_does_not_relay", Invariant::Overload, 40))),
    among(BadNetwork::DeafLeader.seeds(), exactly(bug("unreachable_leader_stays", Invariant::Overload, 40))),
    among(BadNetwork::CutOffMetadata.seeds(), bug("leader_ends_sessions_in_doubt", Invariant::Overload, 40)),
    among(BadNetwork::BadPort.seeds(), exactly(bug("failed_target_returns_at_once", Invariant::Overload, 40))),
    among(BadNetwork::BadPort.seeds(), exactly(bug("report_of_faulty_host_counts", Invariant::Overload, 40))),
    among(BadNetwork::WrongClocks.seeds(), exactly(bug("leader_trusts_its_own_clock", Invariant::Overload, 40))),
    among((SEEDS_BRIM_FROM, 1), exactly(bug("discard_needs_space", Invariant::I16, 40))),
    among((SEEDS_BRIM_FROM, 1), exactly(bug("merge_copies_all_first", Invariant::I16, 40))),
    among((SEEDS_BRIM_FROM, 1), exactly(bug("merge_frees_before_readers_know", Invariant::I13, 40))),
    among((SEEDS_BRIM_FROM, 1), exactly(bug("merge_frees_under_whiteouts", Invariant::I13, 40))),
    among((SEEDS_BRIM_FROM, 1), exactly(bug("holder_does_not_merge", Invariant::I16, 40))),
    among((SEEDS_BRIM_FROM, 1), exactly(bug("live_merge_does_not_pause", Invariant::I13, 100))),
    among((SEEDS_BRIM_FROM, 1), exactly(bug("runs_are_not_pruned", Invariant::I16, 40))),
    among((SEEDS_BRIM_FROM, 1), exactly(bug("prune_forgets_live_blocks", Invariant::I13, 40))),
    among((SEEDS_BRIM_FROM, 1), exactly(bug("prune_forgets_unit_in_two_stripes", Invariant::I13, 40))),
    among((SEEDS_BRIM_FROM, 1), exactly(bug("unit_is_read_from_its_start", Invariant::I13, 40))),
    among((SEEDS_BRIM_FROM, 1), exactly(bug("prune_frees_before_readers_know", Invariant::I13, 100))),
    among(Scene::StalledLeader.seeds(), exactly(bug("stalled_leader_convicts", Invariant::Overload, 40))),
    among(Scene::LateVerdict.seeds(), exactly(bug("verdict_waits_in_the_log", Invariant::Overload, 40))),
    among(Scene::MassSilence.seeds(), exactly(bug("mass_silence_convicts", Invariant::Overload, 40))),
    among(Scene::Racks.seeds(), exactly(bug("arrivals_are_not_awaited", Invariant::Overload, 40))),
    among(TakeOver::Proven.seeds(), exactly(bug("dead_holder_is_waited_for", Invariant::Overload, 40))),
    among(TakeOver::Gone.seeds(), exactly(bug("silent_holder_is_waited_for", Invariant::Overload, 40))),
    among(TakeOver::CutOffReader.seeds(), exactly(bug("proof_of_another_session_counts", Invariant::I6, 40))),
    among(TakeOver::CutOffReader.seeds(), exactly(bug("contested_lease_passes_at_once", Invariant::I6, 40))),
    among(TakeOver::Goodbye.seeds(), exactly(bug("stopped_server_is_waited_for", Invariant::Overload, 40))),
    among((SEEDS_SNAPSHOTS_FROM, 1), exactly(bug("write_skips_its_cut", Invariant::I13, 100))),
    among((SEEDS_SNAPSHOTS_FROM, 1), exactly(bug("snapshot_row_is_not_saved", Invariant::I13, 200))),
    among((SEEDS_SNAPSHOTS_FROM, 1), bug("pack_forgets_snapshot", Invariant::Assertion, 100)),
    among((SEEDS_RECOVERY_FROM, 1), bug("recovered_snapshot_reads_holes", Invariant::I21, 60)),
    among((SEEDS_RECOVERY_FROM, 1), bug("recovery_takes_files_for_volumes", Invariant::I21, 60)),
    among((SEEDS_RECOVERY_FROM, 1), bug("recovery_misses_merges", Invariant::I21, 60)),
    among((SEEDS_MIRROR_SIZES_FROM, 1), bug("secondary_keeps_its_tail", Invariant::I14, 60)),
    among((SEEDS_MIRROR_SIZES_FROM, 1), bug("recovered_primary_keeps_its_size", Invariant::I14, 60)),
    among(PROJECTS, exactly(bug("limited_changes_unchecked", Invariant::I22, 60))),
    among(PROJECTS, exactly(bug("limited_reads_unchecked", Invariant::I22, 60))),
    among(PROJECTS, exactly(bug("limited_list_unfiltered", Invariant::I22, 60))),
    among(PROJECTS, exactly(bug("pass_for_any_claim", Invariant::I22, 60))),
    among(PROJECTS, exactly(bug("foreign_session_accepted", Invariant::I22, 60))),
    among(PROJECTS, exactly(bug("cs_takes_any_header", Invariant::I22, 60))),
    among(PROJECTS, exactly(bug("cs_lets_reader_write", Invariant::I22, 60))),
    among(PROJECTS, exactly(bug("pass_rules_are_not_relayed", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("foreign_inode_is_open", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("way_shows_all_names", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("path_leads_anywhere", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("foreign_directory_is_leased", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("foreign_file_is_locked", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("file_crosses_project_border", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("foreign_pack_is_given", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("pack_of_any_project", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("limited_host_takes_any_inode", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("pass_for_any_header", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("pass_for_any_version", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("holder_lets_reader_write", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("reader_gets_any_lease", Invariant::I22, 60))),
    among(PROJECT_FILES, exactly(bug("reader_gets_write_pass", Invariant::I22, 60))),
    among(PROJECTS, exactly(bug("cs_needs_no_pass", Invariant::I22, 60))),
    among(PROJECTS, exactly(bug("cs_accepts_forged_pass", Invariant::I22, 60))),
    among(PROJECTS, exactly(bug("cs_accepts_ended_pass", Invariant::I22, 60))),
    among(PROJECTS, bug("receipt_unchecked", Invariant::I17, 100)),
    among(PROJECTS, bug("cs_hello_ignores_key", Invariant::I17, 100)),
    among(PROJECTS, bug("client_keeps_ended_passes", Invariant::I17, 100)),
    among((SEEDS_MIGRATION_FROM, 1), exactly(bug("migratable_drops_unflushed_writes", Invariant::Multipath, 1_000))),
    among((SEEDS_STALE_GUESTS_FROM, 1), exactly(bug("expired_guest_goes_on", Invariant::Continuity, 20))),
    among((SEEDS_STALE_GUESTS_FROM, 1), exactly(bug("turn_of_a_forwarder_is_overlooked", Invariant::Continuity, 100))),
    among((SEEDS_STALE_GUESTS_FROM, 1), exactly(bug("visit_is_overlooked", Invariant::Continuity, 40))),
    among((SEEDS_STALE_GUESTS_FROM, 1), exactly(bug("turn_under_way_counts_as_ended", Invariant::Continuity, 100))),
    among((SEEDS_LOG_ARCHIVE_FROM, 1), exactly(bug("archive_takes_uncommitted", Invariant::I21, 40))),
    among((SEEDS_LOG_ARCHIVE_FROM, 1), exactly(bug("base_overwrites_newest", Invariant::I21, 100))),
    among((SEEDS_LOG_ARCHIVE_FROM, 1), exactly(bug("ring_overruns_base", Invariant::I21, 100))),
    among((SEEDS_LOG_ARCHIVE_FROM, 1), exactly(bug("replay_skips_gap", Invariant::I21, 100))),
    among((SEEDS_LOG_ARCHIVE_FROM, 1), exactly(bug("lag_is_not_flagged", Invariant::I21, 40))),
    among((SEEDS_LOG_ARCHIVE_FROM + 2, 4), exactly(bug("archive_is_sparse", Invariant::I21, 20))),
    among((SEEDS_LOG_ARCHIVE_FROM, 4), exactly(bug("archives_are_joined", Invariant::I21, 20))),
    among((SEEDS_NFS_FROM, 1), exactly(bug("nfs_grace_forgets_locks", Invariant::Locks, 100))),
    among((SEEDS_LIMITED_FROM, 2), exactly(bug("forwarder_trusts_limited_hosts", Invariant::I22, 4))),
    among((SEEDS_LIMITED_FROM, 2), exactly(bug("forwarder_lets_readers_write", Invariant::I22, 4))),
    among((SEEDS_LIMITED_FROM, 2), exactly(bug("forwarder_keeps_rights", Invariant::I22, 4))),
    among((SEEDS_NFS_FROM, 1), exactly(bug("nfs_reclaim_unchecked", Invariant::Locks, 200))),
    among((SEEDS_CLAIMS_FROM, 1), exactly(bug("restart_forgets_the_baseline", Invariant::Continuity, 300))),
    among((SEEDS_CLAIMS_FROM, 1), exactly(bug("restart_follows_the_name", Invariant::Continuity, 300))),
    among((SEEDS_CLAIMS_FROM, 1), exactly(bug("hang_up_ends_a_stale_guest", Invariant::Continuity, 300))),
    among((SEEDS_CLAIMS_FROM, 1), exactly(bug("guest_is_served_unclaimed", Invariant::Continuity, 1_000))),
    among((SEEDS_DISKS_FROM, 1), exactly(bug("ended_replica_stays_in_its_group", Invariant::I14, 100))),
    among((SEEDS_ARRIVALS_FROM, 4), bug("cursor_passes_unwritten_blocks", Invariant::I13, 40)),
    among((SEEDS_ARRIVALS_FROM, 4), bug("missing_blocks_are_holes", Invariant::I13, 40)),
    among((SEEDS_ARRIVALS_FROM, 4), bug("fetched_zeros_show_the_parent", Invariant::I13, 40)),
    among((SEEDS_ARRIVALS_FROM, 4), bug("changed_source_is_trusted", Invariant::I13, 100)),
    among((SEEDS_ARRIVALS_FROM, 4), bug("recovery_ignores_the_cursor", Invariant::I13, 100)),
    among((SEEDS_ARRIVALS_FROM + 3, 4), bug("move_frees_what_has_not_arrived", Invariant::I17, 100)),
];

/// What came of proving planted bugs.
#[derive(Debug, Default)]
pub struct Proven {
    /// How many were not found.
    pub missed: usize,
    /// Name, what it breaks, and the seed that showed it.
    pub seeds: Vec<(&'static str, Invariant, u64)>,
}

/// Turns a planted bug (or, with `all`, each in turn) on and looks for it from its first seed on. With `seeds_max`,
/// that many seeds are tried instead of those of the table, to measure.
///
/// # Errors
/// When this build carries no planted bugs, or none of that name.
pub fn prove(name: &str, seeds_max: Option<u64>) -> Result<Proven, String> {
    let wanted = |bug: &&Planted| name == "all" || name == bug.name;
    let wanted: Vec<&Planted> = PLANTED.iter().filter(wanted).collect();
    if wanted.is_empty() {
        let names: Vec<&str> = PLANTED.iter().map(|bug| bug.name).collect();
        return Err(format!("no planted bug is called {name}; there are {}", names.join(", ")));
    }
    prove_each(&wanted, |bug| Search { likely: Vec::new(), seeds_max: seeds_max.unwrap_or(bug.seeds_max) })
}

/// Where to look for a planted bug.
pub struct Search {
    /// Tried first, one at a time.
    pub likely: Vec<u64>,
    /// How many seeds of the bug's scene are tried next, on all cores.
    pub seeds_max: u64,
}

impl Search {
    /// Tries the seed that `list` remembers for the bug, and then its scene up to its bound. Each line of `list` has
    /// a [key](Planted::key) and a seed, as in `sim/planted-seeds.txt`.
    pub fn from_remembered(bug: &Planted, list: &str) -> Self {
        let prefix = format!("{} ", bug.key());
        let remembered = list.lines().filter_map(|line| line.strip_prefix(&prefix)?.parse().ok());
        Self { likely: remembered.collect(), seeds_max: bug.seeds_max }
    }
}

/// Turns on each of the `wanted` bugs in turn, and looks for it where `search` says.
///
/// # Errors
/// When this build carries no planted bugs.
pub fn prove_each(wanted: &[&Planted], search: impl Fn(&Planted) -> Search) -> Result<Proven, String> {
    if !planted::available() {
        return Err(
            "this build carries no planted bugs; build with `cargo build --release --features planted`".to_owned()
        );
    }
    // A core that asserts is a finding like any other; the first line of what it says is shown below.
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| ()));
    let mut proven = Proven::default();
    for bug in wanted {
        let seed = match bug.breaks {
            Invariant::I20 => changes_traces(bug.name, bug.seeds.0).then_some(bug.seeds.0),
            _ => find(bug, &search(bug)),
        };
        proven.missed += usize::from(seed.is_none());
        proven.seeds.extend(seed.map(|seed| (bug.name, bug.breaks, seed)));
    }
    std::panic::set_hook(hook);
    println!("{} planted bugs, {} not proven", wanted.len(), proven.missed);
    Ok(proven)
}

/// The seed that shows a planted bug, if one does; says how it went.
fn find(bug: &Planted, search: &Search) -> Option<u64> {
    let Planted { name, breaks, .. } = *bug;
    let options = bug.options();
    let found = search.likely.iter().find_map(|seed| bug.exposed_by(*seed)).or_else(|| {
        let is_shown = |outcome: &Outcome| bug.is_shown_in(outcome);
        let seeds = bug.first_seeds(search.seeds_max);
        let tried = run_many(seeds, &options, |summary| !summary.broken.iter().any(is_shown));
        tried.broken.into_iter().filter(is_shown).min_by_key(|outcome| outcome.seed)
    });
    let seeds_max = search.seeds_max.max(search.likely.len() as u64);
    let Some(Outcome { seed, broken: Some(broken), .. }) = found else {
        println!("{name}: NOT FOUND within {seeds_max} seeds (table: {breaks:?})");
        return None;
    };
    // A seed that breaks anyway proves nothing about the planted bug.
    let anyway = run(seed, &Options { planted: None, ..options }).is_broken();
    let earlier = bug.first_seeds(seeds_max).take_while(|earlier| *earlier < seed).count();
    let nth = format!("{} of {seeds_max} seeds", earlier + 1);
    let note = if anyway { " (BUT THIS SEED BREAKS WITHOUT IT TOO)" } else { "" };
    let what: String = broken.detail.lines().next().unwrap_or_default().chars().take(90).collect();
    println!("{name}: {:?} (table: {breaks:?}), {nth}, seed {seed}{note}: {what}", broken.invariant);
    (!anyway).then_some(seed)
}

/// True when two runs of a seed leave the same trace without the planted bug, and different ones with it.
fn changes_traces(name: &'static str, seed: u64) -> bool {
    let differ = |planted| {
        let options = Options { planted, ..Options::default() };
        run(seed, &options).trace != run(seed, &options).trace
    };
    let seen = differ(Some(name)) && !differ(None);
    println!("{name}: {} (table: I20), seed {seed} run twice", if seen { "I20" } else { "NOT FOUND" });
    seen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_goes_on_to_the_bound_with_or_without_a_remembered_seed() {
        let bug = bug("lost", Invariant::I1, 300);
        let search = Search::from_remembered(&bug, "lost I10 5\nlost I1 7\nnot_lost I1 9\n");
        assert_eq!(search.likely, [7]);
        assert_eq!(search.seeds_max, 300);
        let search = Search::from_remembered(&bug, "");
        assert!(search.likely.is_empty());
        assert_eq!(search.seeds_max, 300);
    }

    /// Else a checker could be blind, and another one would find its planted bug in its place.
    #[test]
    fn each_verdict_has_a_planted_bug_that_counts_only_with_it() {
        use Invariant::*;
        let numbered = [I1, I2, I3, I4, I5, I6, I7, I8, I9, I10, I11, I12, I13, I14, I15, I16, I17, I18, I20, I21, I22];
        let named = [Files, Volumes, Names, Continuity, Multipath, Locks, Accounting, Assertion, Overload];
        for invariant in numbered.into_iter().chain(named) {
            assert!(PLANTED.iter().any(|bug| bug.exact && bug.breaks == invariant), "{invariant:?}");
        }
    }
}
