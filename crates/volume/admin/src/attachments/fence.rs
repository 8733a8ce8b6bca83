//! Takes one volume from one host, whatever state that is in.
//!
//! In each session, a host writes the record of an attachment before any I/O, on condition that there is no fence. It
//! deletes the record after it has closed the volume. So once there is a fence and no record, the host takes no new
//! lease, and a new epoch ends the one that it may have had.

use super::hosts::NamedHost;
use super::{Attachment, POLL_PERIOD, Subject, identify, key};
use crate::clients::{self, TRANSIT_MAX};
use crate::dependents::{self, Dependent};
use crate::{Error, Local, Result, cluster, nodes};
use cairn_client::OpenError;
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_records::attachments::{Fence, fence_key};
use cairn_records::claims;
use cairn_records::csi::{self, Publication};
use cairn_records::locks::Mark;
use cairn_records::volumes::HOLDERS;
use cairn_service::{Batch, Handle, Store, Stored};
use cairn_types::{ClientId, VolumeId};
use cairn_wire::mds::SessionInfo;
use cairn_wire::mds::jobs::{AGENT_PURPOSE, BRIDGE_PURPOSE};
use cairn_wire::mds::layers::ChainOf;
use std::collections::BTreeSet;

/// A host must confirm, or its session must end, within this many periods: 1 minute.
const CONFIRM_POLLS_MAX: u32 = 600;
/// A process that serves only this volume is revoked after 3 s.
const REVOKE_AFTER_POLLS: u32 = 30;

/// Returns when `host` can no longer write to the volume, until it is attached there again. The result is true if the
/// host still had a session with the volume.
///
/// # Errors
/// When no host of that name is known and another has the volume: that may be the host which was meant.
#[boxed]
pub async fn fence(local: &Local, host: &str, volume: &str) -> Result<bool> {
    super::check_host_name(host)?;
    let subject = identify(local, volume).await?;
    let store = Handle::attach(&local.client, &local.cluster).store();
    let attached = store.list::<Attachment>(&key(&subject.id, "")).await?;
    let claims = super::claims::list(&local.cluster, &claims::prefix(VolumeId(subject.volume))).await?;
    let mut named = NamedHost::find(local, host).await?;
    attached.iter().for_each(|record| named.add(&record.value.host, host_id_of(record)));
    claims.iter().for_each(|claim| named.add(&claim.value.host, &claim.value.host_id));
    let was_attached = attached.iter().any(|record| named.ids.contains(host_id_of(record)));
    if !was_attached && !claims.iter().any(|claim| named.ids.contains(&claim.value.host_id)) {
        check_is_meant(local, &store, host, &subject).await?;
    }
    let fence = Fence { volume: subject.name.clone() };
    // A server of the previous release obeys only a fence of the name that it started with.
    let keys: Vec<_> = named.names.union(&named.ids).map(|host| fence_key(host, &subject.id)).collect();
    store.commit(keys.iter().fold(Batch::new(), |batch, key| batch.put(key, &fence))).await?;
    let enforced = async {
        await_release(local, &store, &named, &keys, &subject.id).await?;
        enforce(local, &store, &named, &subject).await
    };
    let was_served = enforced.await.map_err(|error| Error::Partial(error.into()))?;
    Ok(was_attached || was_served)
}

fn host_id_of(record: &Stored<Attachment>) -> &str {
    record.key.rsplit('/').next().unwrap_or_default()
}

/// Returns true if the host had the volume other than by an attachment.
async fn enforce(local: &Local, store: &Store, host: &NamedHost<'_>, subject: &Subject) -> Result<bool> {
    if subject.snapshot.is_some() {
        return Ok(false);
    }
    fence_publications(local, store, host.name, subject).await?;
    let sessions = cluster::stat(&local.client).await?.clients;
    let users = users(local, store, subject, &sessions).await?;
    let claims = super::claims::list(&local.cluster, &claims::prefix(VolumeId(subject.volume))).await?;
    let own_claims = || claims.iter().map(|stored| &stored.value).filter(|claim| host.ids.contains(&claim.host_id));
    let is_left = |user: &&SessionInfo| {
        let is_there = user.host_name == host.name || own_claims().any(|claim| claim.session == Some(user.client.0));
        is_there && Some(user.client) != local.client.session() && !acts_for_cluster(user)
    };
    let left: Vec<_> = users.into_iter().filter(is_left).map(|user| user.client).collect();
    clients::revoke_writers(&local.client, &left).await?;
    raise_epoch(&local.cluster, VolumeId(subject.volume)).await?;
    if store.get::<Mark>(&format!("{HOLDERS}{}", subject.volume)).await?.is_some() {
        tokio::time::sleep(TRANSIT_MAX).await;
    }
    Ok(!left.is_empty())
}

/// The device service of a Kubernetes node reads no fence, and would resume the volume when it returns.
async fn fence_publications(local: &Local, store: &Store, host: &str, subject: &Subject) -> Result<()> {
    let info = local.cluster.volume(&subject.volume.to_string()).await?;
    let mark = |mut record: Option<Publication>| -> Result<Option<Publication>> {
        if let Some(grant) = record.as_mut().and_then(|record| record.nodes.get_mut(host)) {
            grant.fencing = true;
        }
        Ok(record)
    };
    for dependent in dependents::of(&local.cluster, &info).await? {
        if let Dependent::Publication { node, handle } = dependent
            && node == host
        {
            store.update(&csi::key(&handle), mark).await?;
        }
    }
    Ok(())
}

/// Such a service may take a volume as soon as its guest has left, and stays down once it is revoked.
fn acts_for_cluster(session: &SessionInfo) -> bool {
    [AGENT_PURPOSE, BRIDGE_PURPOSE].contains(&session.purpose.as_str())
}

/// The holder of a volume, and the servers that may forward to it.
async fn users<'a>(
    local: &Local,
    store: &Store,
    subject: &Subject,
    sessions: &'a [SessionInfo],
) -> Result<Vec<&'a SessionInfo>> {
    if subject.snapshot.is_some() {
        return Ok(Vec::new());
    }
    let info = local.cluster.volume(&subject.volume.to_string()).await?;
    let mut found = clients::serving(store, sessions, &info).await?;
    found.extend(info.holder.map(|(holder, _)| holder));
    // What a server says that it serves ends with its first session. Its claim names the present one.
    let claims = super::claims::list(&local.cluster, &claims::prefix(info.volume)).await?;
    let of_volume = claims.iter().filter(|stored| stored.value.snapshot.is_none());
    found.extend(of_volume.filter_map(|stored| stored.value.session).map(ClientId));
    Ok(sessions.iter().filter(|session| found.contains(&session.client)).collect())
}

/// Refuses a name under which the volume is not attached, if it may stand for a host that has the volume.
async fn check_is_meant(local: &Local, store: &Store, host: &str, subject: &Subject) -> Result<()> {
    let sessions = cluster::stat(&local.client).await?.clients;
    let attached = store.list::<Attachment>(&key(&subject.id, "")).await?;
    let mut others: BTreeSet<&str> = attached.iter().map(|record| record.value.host.as_str()).collect();
    others.extend(users(local, store, subject, &sessions).await?.iter().map(|user| user.host_name.as_str()));
    let claims = super::claims::in_force(&local.cluster, VolumeId(subject.volume)).await?;
    others.extend(claims.iter().map(|claim| claim.host.as_str()));
    if others.is_empty() || others.contains(host) {
        return Ok(());
    }
    // A dead host has no session, but it may have joined, or have been fenced from another volume.
    let is_known = sessions.iter().any(|session| session.host_name == host)
        || !store.list::<Fence>(&fence_key(host, "")).await?.is_empty()
        || nodes::status(local).await?.nodes.iter().any(|node| node.name == host);
    if is_known && !others.iter().any(|other| may_be_same_host(host, other)) {
        return Ok(());
    }
    Err(Error::Used(format!(
        "volume {} is in use on {}, which can still write; no host named {host} has it",
        subject.name,
        Vec::from_iter(others).join(", ")
    )))
}

/// True for a short name and its qualified form, in any case.
fn may_be_same_host(first: &str, second: &str) -> bool {
    let is_form_of = |short: &str, full: &str| {
        full.eq_ignore_ascii_case(short) || full.split_once('.').is_some_and(|(it, _)| it.eq_ignore_ascii_case(short))
    };
    is_form_of(first, second) || is_form_of(second, first)
}

/// Chunk servers accept the writes of an expired lease until the volume is opened again. This open does not count as a
/// writer, so other attachments can still resume.
#[boxed]
pub async fn raise_epoch(cluster: &Cluster, volume: VolumeId) -> Result<()> {
    if cluster.chain(ChainOf::Volume(volume)).await?.layers.iter().all(|layer| layer.clean) {
        return Ok(());
    }
    match cluster.settle(volume).await {
        // The new holder has raised it.
        Ok(()) | Err(cairn_layers::Error::Open(OpenError::Held { .. })) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

async fn await_release(local: &Local, store: &Store, host: &NamedHost<'_>, fences: &[String], id: &str) -> Result<()> {
    let mut polls = 0;
    loop {
        // The host deletes its fences only after the record, so they are read in the other order.
        let mut is_fenced = true;
        for fence in fences {
            is_fenced &= store.get::<Fence>(fence).await?.is_some();
        }
        let records = store.list::<Attachment>(&key(id, "")).await?;
        let record = records.into_iter().find(|record| host.is(&record.value.host, host_id_of(record)));
        let Some(record) = record else { return Ok(()) };
        let Attachment { volume, host, .. } = &record.value;
        if !is_fenced {
            return Err(Error::Refused(format!("volume {volume} was attached on {host} again meanwhile")));
        }
        if polls == CONFIRM_POLLS_MAX {
            let session = record.owner.map_or(0, |session| session.0);
            return Err(Error::Refused(format!(
                "{host} has not closed volume {volume} yet; try again, or run `cairn client revoke {session}`, which \
                 also takes its other volumes from that session"
            )));
        }
        if polls == REVOKE_AFTER_POLLS
            && !record.value.in_service
            && let Some(session) = record.owner
            && let Err(error) = clients::revoke(&local.client, session, || ()).await
            && !error.is_not_found()
        {
            return Err(error);
        }
        tokio::time::sleep(POLL_PERIOD).await;
        polls += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::may_be_same_host;

    #[test]
    fn a_short_name_may_stand_for_its_qualified_form_only() {
        assert!(may_be_same_host("node1", "NODE1.example.org") && may_be_same_host("node1.example.org", "node1"));
        assert!(!may_be_same_host("node1", "node10") && !may_be_same_host("node1.east", "node1.west"));
    }
}
