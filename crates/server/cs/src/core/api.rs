//! What the shell, the journal wrapper and the checkers may ask of the core. Most of it forwards to one owner.

use super::storage::Pending;
use super::upkeep::UpkeepConfig;
use super::{CsCore, StartReport};
use cairn_store::{Store, StoreRequest};
use cairn_types::{ChunkId, CsId, Duration, Instant};
use cairn_wire::cs::{CsError, CsReply};
use cairn_wire::mds::{CsFlags, CsStats};
use cairn_wire::{Effects, FrameKind, Now};
use std::net::SocketAddr;
use std::ops::Range;

impl CsCore {
    /// None until the store has opened.
    pub fn start_report(&self) -> Option<&StartReport> {
        self.opened.as_ref()
    }

    /// The id that the metadata servers have assigned. The shell saves it when it changes.
    pub fn id(&self) -> Option<CsId> {
        self.mds.cs()
    }

    /// The last list of metadata servers from the cluster. The shell saves it for the next start.
    pub fn mds_servers(&self) -> &[SocketAddr] {
        self.mds.servers()
    }

    /// The current disk number of each chunk server whose disk was replaced; none until the cluster has sent the list.
    /// The shell saves it for a metadata recovery.
    pub fn replaced_disks(&self) -> Option<&[(CsId, u32)]> {
        self.mds.disks()
    }

    /// The highest log index that the log archive was overdue to have since this start, or zero. The shell saves it for
    /// a metadata recovery.
    pub fn archive_needs(&self) -> u64 {
        self.archive_needs
    }

    /// True once the metadata servers have accepted this start as the successor of the last. Nothing is served before.
    pub fn is_admitted(&self) -> bool {
        self.admission.is_admitted()
    }

    /// True if the metadata servers know the durable length of the log, so that they would detect an older image of the
    /// store.
    pub fn is_durable_told(&self) -> bool {
        self.admission.is_admitted() && self.mds.reported_lsn() >= self.storage.store().durable_lsn()
    }

    /// The highest durable log sequence number that this process has reported to the metadata servers.
    pub fn told_lsn(&self) -> u64 {
        self.mds.reported_lsn()
    }

    /// The random number that identifies this start.
    pub fn boot(&self) -> u64 {
        self.admission.boot()
    }

    /// Why the disk is out of use, if it is.
    pub fn failed(&self) -> Option<&str> {
        self.health.failure()
    }

    /// Read access for checkers and metrics.
    pub fn store(&self) -> &Store {
        self.storage.store()
    }

    /// True while a replica is being rebuilt and serves nothing.
    pub fn is_rebuilding(&self, chunk: ChunkId) -> bool {
        self.incomplete.contains(chunk)
    }

    /// The statistics that heartbeats carry.
    pub fn stats(&self) -> CsStats {
        self.traffic.stats(self.storage.store(), &self.health)
    }

    /// Bytes read for rebuilds on other servers, and bytes written by rebuilds here.
    pub fn repair_bytes(&self) -> (u64, u64) {
        self.traffic.repair_bytes()
    }

    /// Tells the store that the journal dropped a torn record while it opened.
    pub(crate) fn note_dropped_below(&mut self) {
        self.storage.store_mut().note_dropped_below();
    }

    pub fn set_store_memory(&mut self, bytes: u64) {
        self.storage.store_mut().set_memory(bytes);
    }

    /// Extends the store to `device_size`, which the disk must have durably. The server must be admitted.
    pub fn grow(&mut self, now: Now, device_size: u64, out: &mut Effects) {
        assert!(self.admission.is_admitted(), "nothing is written before the start is admitted");
        self.storage.submit(Pending::Grow, StoreRequest::Grow { device_size });
        self.turn(now, out);
    }

    /// Begins a planned stop: leaves a checkpoint behind, so that the next start has nothing to replay.
    pub fn prepare_stop(&mut self, now: Now, out: &mut Effects) {
        if self.opened.is_none() || self.health.is_failed() {
            self.stop_ready = true;
            return;
        }
        self.upkeep.disable();
        self.mds.send_last_mark(self.storage.store(), &self.admission, now, out);
        self.storage.submit(Pending::Stop, StoreRequest::Checkpoint);
        self.turn(now, out);
    }

    /// True when a planned stop has nothing more to wait for.
    pub fn is_ready_to_stop(&self) -> bool {
        let store = self.storage.store();
        let is_at_rest = !self.upkeep.is_compacting() && !store.is_returning() && store.is_index_copy_idle();
        self.health.is_failed() || (self.stop_ready && is_at_rest && !self.mds.is_sending_last_mark())
    }

    /// Tells the clients of a planned stop, so that they do not wait for this server once its links have ended.
    pub fn say_goodbye(&self, out: &mut Effects) {
        let goodbye = cairn_wire::encode(&Ok::<_, CsError>(CsReply::Done));
        for link in self.links.of_clients() {
            out.send(link, FrameKind::CsReply, cairn_wire::cs::GOODBYE_ID, goodbye.clone());
        }
    }

    /// Rounds of the scrub completed since start.
    pub fn scrub_rounds(&self) -> u64 {
        self.scrub.rounds()
    }

    /// Sets the time within which all replicas are to be verified.
    pub fn set_scrub_period(&mut self, period: Option<Duration>) {
        self.scrub.set_period(period);
    }

    /// The time within which all replicas are to be verified.
    pub fn scrub_period(&self) -> Option<Duration> {
        self.scrub.period()
    }

    /// How long the current round will have taken if it continues at full rate; none while the scrub is off.
    pub fn scrub_pass(&self, now: Instant) -> Option<Duration> {
        self.scrub.pass_duration(self.storage.store(), now)
    }

    /// Begins a round of digests or of lists as if its time had come. For checkers.
    pub fn compare_soon(&mut self, listed: bool) {
        self.mds.compare_soon(listed);
    }

    /// Changes the store without informing the rest of the server. Checkers inject faults with it.
    pub fn tamper(&mut self, request: cairn_store::StoreRequest) {
        self.storage.submit(super::Pending::Nothing, request);
    }

    /// Sends a metric report, if this server is registered with a cluster that takes them. The answer is ignored.
    pub fn send_metrics(&mut self, now: Now, source: String, body: Vec<u8>, out: &mut Effects) {
        self.mds.send_metrics(now, source, body, out);
    }

    pub(crate) fn set_has_journal(&mut self, has_journal: bool) {
        self.upkeep.set_has_journal(has_journal);
    }

    /// Starts compaction and discards, or changes the budget.
    pub fn set_upkeep(&mut self, now: Instant, config: UpkeepConfig) {
        self.upkeep.configure(&mut self.storage, now, config);
    }

    /// Bytes a day that compaction may move.
    pub fn compaction_budget(&self) -> u64 {
        self.upkeep.budget(self.storage.store())
    }

    /// The bytes that the store keeps unused until [`Self::end_discard`].
    pub(crate) fn wanted_discard(&self) -> Option<Range<u64>> {
        self.upkeep.wanted_discard()
    }

    pub(crate) fn end_discard(&mut self, now: Instant, has_succeeded: bool) {
        self.upkeep.end_discard(&mut self.storage, now, has_succeeded);
    }

    pub(crate) fn is_store_open(&self) -> bool {
        self.opened.is_some()
    }

    /// How many disk requests have completed.
    pub(crate) fn disk_answers(&self) -> u64 {
        self.health.disk_answers()
    }

    /// Takes the server out of use because the journal below its store has stopped.
    pub(crate) fn fail(&mut self, now: Now, flags: CsFlags, what: String, out: &mut Effects) {
        self.health.on_journal_failed(flags);
        self.note_failed(now, what, out);
    }
}
