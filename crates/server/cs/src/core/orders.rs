//! Carries out the orders of the metadata servers.

use super::CsCore;
use super::control::{Control, ReplyTo};
use super::mds::{MdsContext, MdsLink, MdsWork};
use super::rebuild::{AfterOrder, RebuildOrder};
use cairn_types::{ChunkId, ChunkVersion, VolumeId};
use cairn_wire::mds::{CsOrder, OrderDone, OrderKind};
use cairn_wire::{Effects, Frame, Now};

impl CsCore {
    /// Carries out orders. All are idempotent, so repeated ones do no harm.
    fn take_orders(&mut self, now: Now, orders: Vec<CsOrder>, out: &mut Effects) {
        for order in orders {
            if self.health.is_failed() {
                return;
            }
            match order {
                CsOrder::Raise { chunk, since, version, replicas } => {
                    let reply_to = ReplyTo::Order(OrderKind::Raise, version, None);
                    let raise = Control::Raise { chunk, since, version, replicas, reply_to };
                    self.order_control(now, chunk, version, OrderKind::Raise, raise, out);
                }
                CsOrder::Delete { chunk, version } => {
                    self.rebuilds.withdraw(chunk, version);
                    let delete = Control::Delete { chunk, version };
                    self.order_control(now, chunk, version, OrderKind::Delete, delete, out);
                }
                CsOrder::VerifyRate { chunks_per_minute } => self.scrub.set_rate(now, chunks_per_minute),
                CsOrder::Check { chunk } => self.checks.order(now.mono, chunk, None),
                CsOrder::Repair { chunk, sources } => self.checks.order(now.mono, chunk, Some(sources)),
                CsOrder::ArchiveNeeds { index } => self.archive_needs = self.archive_needs.max(index),
                CsOrder::KeepOwn { chunk } => self.rebuilds.keep_own(chunk),
                CsOrder::Level(level) if level > self.config.level => {
                    let reason = format!(
                        "the cluster was upgraded to {level}, but this chunk server is at release {}: start the \
                         newer release; nothing on its disk is lost",
                        self.config.level
                    );
                    return self.health.exit(reason, out);
                }
                CsOrder::Level(_) => {
                    self.storage.store_mut().upgrade_format();
                    // Each heartbeat brings this order.
                    self.storage.store_mut().merge_if_idle(now.mono);
                }
                CsOrder::Fence(volumes) => {
                    volumes.into_iter().for_each(|(volume, epoch)| self.fence_by_order(now, volume, epoch, out));
                    // The heartbeat confirms that the old epochs are refused.
                    self.mds.heartbeat_now();
                }
                CsOrder::Rebuild { entry, volume, block_count, sources, created, priority } => {
                    let chunk = entry.chunk;
                    let version = entry.version;
                    let is_valid = (1..=cairn_store::CHUNK_BLOCKS_MAX).contains(&block_count)
                        && (1..=cairn_store::VERSION_MAX).contains(&version.0);
                    if !is_valid {
                        let error = Some(format!("a chunk of {block_count} blocks at {version} is invalid"));
                        self.mds.order_done(OrderDone::new(chunk, version, OrderKind::Rebuild, error));
                        continue;
                    }
                    let own = entry.replicas.iter().find(|replica| Some(replica.cs) == self.mds.cs());
                    let joined = own.map_or(version, |replica| replica.since);
                    let own_id = self.mds.cs();
                    let sources = sources.into_iter().filter(|(cs, _)| Some(*cs) != own_id).collect();
                    let order = RebuildOrder { entry, volume, block_count, sources, joined, created, priority };
                    match self
                        .step_rebuild(now, out, |rebuilds, context, out| rebuilds.take_order(context, now, order, out))
                    {
                        AfterOrder::Nothing => {}
                        AfterOrder::Raise(volume, raise) => self.control(now, volume, raise, out),
                        AfterOrder::StartWaiting => self.start_rebuilds(now, out),
                    }
                }
            }
        }
    }

    fn order_control(
        &mut self,
        now: Now,
        chunk: ChunkId,
        version: ChunkVersion,
        kind: OrderKind,
        control: Control,
        out: &mut Effects,
    ) {
        let volume: Option<VolumeId> = self.storage.store().chunk(chunk).map(|info| info.volume);
        match volume.or_else(|| self.rebuilds.volume_of(chunk)) {
            Some(volume) => self.control(now, volume, control, out),
            None => {
                // Deleting an absent replica succeeds, and raising it fails.
                let error = (kind == OrderKind::Raise).then(|| format!("{chunk} is not on this chunk server"));
                self.mds.order_done(OrderDone::new(chunk, version, kind, error));
            }
        }
    }

    pub(super) fn mds_with_context(&mut self) -> (&mut MdsLink, MdsContext<'_>) {
        let Self { mds, config, admission, storage, incomplete, health, traffic, link_ids, rng, upkeep, .. } = self;
        let has_journal = upkeep.has_journal();
        (mds, MdsContext { config, has_journal, admission, storage, incomplete, health, traffic, link_ids, rng })
    }

    pub(super) fn on_mds_frame(&mut self, now: Now, frame: &Frame, out: &mut Effects) {
        let (mds, mut context) = self.mds_with_context();
        match mds.on_frame(&mut context, now, frame, out) {
            Some(MdsWork::Orders(orders)) => self.take_orders(now, orders, out),
            Some(MdsWork::PassRules(rules)) => {
                let generation = rules.generation;
                self.links.set_pass_rules(*rules, out);
                if let Some(cs) = self.mds.cs() {
                    self.mds.report_enforced(now, cs, generation, out);
                }
            }
            Some(MdsWork::RelayPassRules(targets)) => {
                self.pass_relay.start(now.mono, &targets, &mut self.link_ids, out)
            }
            Some(MdsWork::DeletedVolumes(volumes)) => {
                for volume in volumes {
                    self.control(now, volume, Control::Forget, out);
                }
            }
            None => {}
        }
    }
}
