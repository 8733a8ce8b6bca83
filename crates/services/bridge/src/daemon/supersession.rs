//! Locks a primary that knows that a peer has taken it over, so that no client writes to it.

use super::Bridge;
use crate::net::message::VolumeState;
use crate::peers::Peer;
use crate::replication::{Outgoing, outgoing_key};
use crate::tracked::{Role, Successor, Tracked};
use cairn_admin::Result;
use cairn_service::Batch;
use cairn_wire::mds::Severity;

impl Bridge {
    /// Locks or unlocks a primary by the state of the peer's side.
    pub(super) async fn compare_roles(&self, own: &mut Tracked, peer: &Peer, theirs: &VolumeState) -> Result<()> {
        let is_only_forced = theirs.is_primary && theirs.forked_at.is_some() && own.forked_at.is_none();
        if self.is_outranked(own, peer, theirs).unwrap_or(is_only_forced) {
            return self.supersede(own, peer, theirs.generation.unwrap_or(0)).await;
        }
        if own.successor.take_if(|it| it.peer == peer.fingerprint).is_some() {
            self.site.save_one(Batch::new(), own).await?;
        }
        Ok(())
    }

    pub(super) async fn supersede(&self, own: &mut Tracked, peer: &Peer, generation: u64) -> Result<()> {
        let is_known = own.successor.as_ref().is_some_and(|it| it.generation >= generation);
        if is_known || own.role != Role::Primary {
            return Ok(());
        }
        own.successor = Some(Successor { peer: peer.fingerprint.clone(), generation });
        let text = format!(
            "volume {} is locked and its clients wait, because cluster {} has taken it over",
            own.name, peer.name
        );
        self.site.save_one(Batch::new().event(Severity::Warning, "BRG-2006", text), own).await
    }

    /// Unlocks a primary that is no longer replicated to its successor, as after the removal of that peer.
    pub(super) async fn forget_former_successor(&self, own: &Tracked) -> Result<()> {
        let Some(successor) = &own.successor else { return Ok(()) };
        if self.site.store.get::<Outgoing>(&outgoing_key(own.id(), &successor.peer)).await?.is_some() {
            return Ok(());
        }
        self.site.save_one(Batch::new(), &mut Tracked { successor: None, ..own.clone() }).await
    }
}
