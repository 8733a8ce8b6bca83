//! Tells peers which of their replicas get no more recovery points. Such a replica would otherwise hold its group back
//! at its own last point.

use super::Bridge;
use crate::net::link::Link;
use crate::net::message::Request;
use crate::peers::{Peer, peer_key};
use crate::replication::{ENDED, Ended};
use crate::tracked::{self, Tracked};
use cairn_admin::Result;
use cairn_service::Batch;
use cairn_stdx::planted;
use cairn_types::VolumeId;
use std::collections::BTreeSet;

impl Bridge {
    /// Repeats what a peer has missed.
    pub(super) async fn tell_ended(&self, fingerprint: &str) -> Result<()> {
        let store = &self.site.store;
        let all = store.list::<Ended>(&format!("{ENDED}{fingerprint}/")).await?;
        let mut open = match store.get::<Peer>(&peer_key(fingerprint)).await? {
            Some(peer) => Some((self.site.connect(&peer.value).await?, peer.value)),
            None => None,
        };
        for ended in all {
            if let Some((link, peer)) = &mut open {
                // A round that began before the end would start the replica again.
                let _claim = self.claims.wait([VolumeId(ended.value.volume)]).await;
                self.stop_unless_sent(peer, link, ended.value.global_id).await?;
            }
            store.commit(Batch::new().expect(&ended.key, ended.revision).delete(&ended.key)).await?;
        }
        Ok(())
    }

    /// Makes the peer's group that of this cluster, before it gets a recovery point. `strays` are the replicas that it
    /// counts beyond those of the round.
    pub(super) async fn stop_strays(&self, peer: &Peer, link: &mut Link, strays: BTreeSet<String>) -> Result<()> {
        for global_id in strays.into_iter().filter(|_| !planted!("ended_replica_stays_in_its_group")) {
            self.stop_unless_sent(peer, link, global_id).await?;
        }
        Ok(())
    }

    async fn stop_unless_sent(&self, peer: &Peer, link: &mut Link, global_id: String) -> Result<()> {
        if let Some(own) = self.site.find(&global_id).await?
            && (own.source().is_some() || self.sends(own.id(), peer).await?)
        {
            return Ok(());
        }
        link.call(&Request::StopReplica { global_id }).await.map(drop)
    }

    /// The global ids of the other running replicas of the same group and source.
    pub(super) async fn mates(&self, replica: &Tracked) -> Result<Vec<String>> {
        if replica.group.is_none() {
            return Ok(Vec::new());
        }
        let mut all = tracked::all(&self.site.store).await?;
        all.retain(|it| it.volume != replica.volume && it.group == replica.group && it.role == replica.role);
        Ok(all.into_iter().filter(|it| !it.is_stopped() && it.handover.is_none()).map(|it| it.global_id).collect())
    }
}
