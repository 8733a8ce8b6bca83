//! What the cluster deletes when the hold after a recovery is released. Its retentions are those of the backup.

use cairn_admin::access::Scope;
use cairn_admin::destruction::Consent;
use cairn_admin::trash::{self, TrashState};
use cairn_admin::{Local, Result, config};
use cairn_bridge::{Site, replication};
use cairn_macros::boxed;
use cairn_objects::catalog::Catalog;
use cairn_policy::PolicyCopy;
use cairn_service::Store;
use cairn_wire::mds::parameters::RECOVERY_HOLD;
use std::collections::BTreeSet;
use std::fmt::Display;

/// Sets parameters for an operator, who must confirm what the cluster then deletes.
#[boxed]
pub async fn set_parameters(local: &Local, pairs: Vec<(String, String)>, consent: Consent) -> Result<()> {
    let losses = [config::losses(&local.client, &pairs).await?, deletions(local, &pairs).await?].concat();
    consent.check("this change", losses)?;
    config::set(&local.client, pairs).await
}

/// What setting these parameters would let the cluster delete now. It is empty unless they release the hold.
async fn deletions(local: &Local, pairs: &[(String, String)]) -> Result<Vec<String>> {
    let releases = pairs.iter().any(|(key, value)| key == RECOVERY_HOLD && value.parse() == Ok(0_u64));
    if !releases || !local.clock().await?.status().is_recovery_hold {
        return Ok(Vec::new());
    }
    let site = Site::new(local);
    let mut all = Vec::new();
    for volume in trash::describe(local, trash::list(local, &Scope::ALL).await?).await? {
        if volume.seconds_left == Some(0) && volume.state != TrashState::Protected {
            all.push(format!("volume {} in the trash", volume.name));
        }
    }
    for policy in cairn_policy::list(site.store()).await?.into_iter().map(|it| it.policy) {
        let count = cairn_policy::count_expired(local, &policy).await;
        all.extend(counted(count, &format!("snapshots of policy {}", policy.name)));
        if let Some(PolicyCopy { peer: Some(peer), keep, .. }) = &policy.copy {
            all.push(format!("the copies of policy {} in cluster {peer} beyond {keep}", policy.name));
        }
    }
    all.extend(backups(local, site.store()).await?);
    all.extend(recovery_points(&site).await?);
    all.extend(objects(site.store()).await);
    Ok(all)
}

/// What cannot be counted may be deleted all the same.
fn counted(count: Result<u64, impl Display>, what: &str) -> Option<String> {
    match count {
        Ok(0) => None,
        Ok(count) => Some(format!("{count} of the {what}")),
        Err(error) => Some(format!("an unknown number of the {what} ({error})")),
    }
}

async fn backups(local: &Local, store: &Store) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for policy in cairn_backup::policies::list(store).await?.into_iter().map(|it| it.policy) {
        let count = match cairn_backup::policies::impact(local, &policy, true).await {
            Ok(impact) => impact.map_or(Ok(0), |it| it.expired.ok_or(it.error.unwrap_or_default())),
            Err(error) => Err(error.to_string()),
        };
        all.extend(counted(count, &format!("backups of policy {}", policy.name)));
    }
    Ok(all)
}

async fn recovery_points(site: &Site) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for group in replication::groups(site).await? {
        let running = group.disks.iter().filter(|it| it.state != "stopped");
        let Some(keep) = running.filter_map(|it| Some(it.schedule?.keep)).filter(|keep| *keep > 0).min() else {
            continue;
        };
        let details = replication::group(site, &group.id).await?;
        let points = Vec::from_iter(details.points.iter().filter(|it| it.name.starts_with("rp-")));
        let peers = BTreeSet::from_iter(points.iter().flat_map(|it| &it.peers));
        let in_peers = peers.iter().map(|peer| points.iter().filter(|it| it.peers.contains(peer)).count());
        let most = in_peers.chain([points.iter().filter(|it| it.is_local).count()]).max().unwrap_or(0);
        let count = details.notes.first().map_or(Ok(most.saturating_sub(keep.into()) as u64), Err);
        all.extend(counted(count, &format!("recovery points of {}", group.name)));
    }
    Ok(all)
}

async fn objects(store: &Store) -> Vec<String> {
    match Catalog::new(store.handle().clone()).list_buckets(None).await {
        Ok(buckets) => {
            let ruled = buckets.iter().filter(|it| it.configured.iter().any(|name| name == "lifecycle"));
            ruled.map(|it| format!("the objects that the lifecycle rules of bucket {} expire", it.name)).collect()
        }
        Err(error) => Vec::from_iter(counted(Err(error), "objects of buckets with lifecycle rules")),
    }
}
