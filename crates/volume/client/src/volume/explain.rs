//! Diagnostics: what a volume waits for, with one line for each server, operation, part and busy chunk.

use super::Volume;
use crate::servers::Servers;

impl Volume {
    /// Describes why the operations of this volume have not ended. Empty for an idle volume.
    pub(crate) fn explain(&self, servers: &Servers) -> Vec<String> {
        if self.is_settled() && self.lease.is_open() && !self.ops.is_paused() {
            return Vec::new();
        }
        let (unsettled, bytes) = self.tracker.load();
        let mut lines = vec![format!(
            "{} {}: {:?}{}, {} operations, {} parts, {unsettled} unsettled writes ({bytes} bytes) from {}, {} held, \
             {} throttled, {} settles unanswered, reported up to {}{}",
            self.lease.id(),
            self.lease.epoch(),
            self.lease.state(),
            if self.ops.is_paused() { ", paused" } else { "" },
            self.ops.len(),
            self.parts.iter().count(),
            self.tracker.settled() + 1,
            self.ops.held_count(),
            self.throttle.len(),
            self.settlement.settles_unanswered(),
            self.settlement.reported(),
            self.reconciler.explain(),
        )];
        lines.extend(self.tracker.explain().map(|line| format!("  {line}")));
        self.servers.explain(servers, &mut lines);
        if !self.lane.is_empty() {
            lines.push(format!("  {} requests are in the lane", self.lane.len()));
        }
        self.ops.explain(&mut lines);
        self.parts.explain(&mut lines);
        self.chunks.explain(&mut lines);
        lines
    }
}
