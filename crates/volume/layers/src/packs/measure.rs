//! Counts the reads and writes of records in the metrics of their client, which does not measure the packs themselves.

use crate::Cluster;
use cairn_env::block::{BlockDone, BlockError, BlockOp, BlockReply};

/// An operation under way. It ends when this is dropped, so that a cancelled one leaves the queue too.
pub(super) struct Measured {
    done: Option<BlockDone>,
    has_failed: bool,
}

impl Measured {
    pub fn begin(cluster: &Cluster, op: &BlockOp) -> Self {
        Self { done: Some(cluster.backend().measure(None, op, Box::new(drop))), has_failed: false }
    }

    pub fn end(mut self, has_succeeded: bool) {
        self.has_failed = !has_succeeded;
    }
}

impl Drop for Measured {
    fn drop(&mut self) {
        if let Some(done) = self.done.take() {
            done(if self.has_failed { Err(BlockError::Closed) } else { Ok(BlockReply::Done) });
        }
    }
}
