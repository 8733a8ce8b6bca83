//! What a lower number of recovery points costs.

use super::{NewReplication, Replication, create, list, tagged};
use crate::site::Site;
use cairn_admin::Result;
use cairn_admin::destruction::Consent;
use cairn_macros::boxed;

/// As [`create`], for an operator, who must confirm that the peer deletes recovery points.
#[boxed]
pub async fn set(site: &Site, new: NewReplication, consent: Consent) -> Result<Vec<Replication>> {
    if let Some(keep @ 1..) = new.keep {
        let peer = site.peer_named(&new.to).await?;
        let chosen = match (&new.volume, &new.tag) {
            (Some(volume), None) => vec![site.primary(volume).await?],
            (None, Some(tag)) => tagged(site, tag).await?,
            _ => Vec::new(),
        };
        let mut all = list(&site.store).await?;
        all.retain(|it| it.peer == peer.name && chosen.iter().any(|tracked| tracked.volume == it.volume_id));
        let lowered = all.iter().filter(|it| it.schedule.keep > keep);
        let points = lowered.map(|it| format!("up to {} recovery point(s) of {}", it.schedule.keep - keep, it.volume));
        consent.check(format!("keeping {keep} in cluster {}", peer.name), points)?;
    }
    create(site, new).await
}
