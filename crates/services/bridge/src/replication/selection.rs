//! Which volumes a rule selects, and which it leaves out because a failover has brought it from a plain peer.

use super::{Origin, Outgoing, RULES, Rule, has_tag, outgoing};
use crate::peers::{self, Peer};
use crate::site::Site;
use cairn_admin::{Local, Result, locks, volumes};
use cairn_macros::boxed;
use cairn_policy::GROUP_TAG;
use cairn_types::text::shell_quote;
use cairn_wire::mds::catalog::VolumeDetails;

/// Describes each volume that was created since a failover, has the tag of its rule, and is not replicated.
#[boxed]
pub async fn unselected(local: &Local) -> Result<Vec<String>> {
    let site = Site::new(local);
    let mut rules = site.store.list::<Rule>(RULES).await?;
    rules.retain(|rule| rule.value.reversed_after.is_some());
    if rules.is_empty() {
        return Ok(Vec::new());
    }
    let peers = peers::all(&site.store).await?;
    let known = outgoing(&site.store, None).await?;
    let locked = locks::locked(&site.store).await?;
    let (infos, details) = volumes::list(&site.cluster).await?;
    let mut found = Vec::new();
    for rule in rules.iter().map(|stored| &stored.value) {
        let Some(peer) = peers.iter().find(|peer| peer.fingerprint == rule.peer) else { continue };
        for (info, details) in infos.iter().zip(&details) {
            let volume = info.volume.0;
            let is_new = rule.reversed_after.is_some_and(|newest| volume > newest);
            let is_writable = !locked.contains(&info.volume) && !volumes::is_internal(&info.name);
            if !is_new || !is_writable || !has_tag(details, &rule.tag) {
                continue;
            }
            if known.iter().all(|out| out.volume != volume) && !selects(rule, peer, volume, details, &known) {
                let command = agreement(&rule.tag, &peer.name);
                found.push(format!("volume {} (it is not replicated until you run {command})", info.name));
            }
        }
    }
    Ok(found)
}

/// The command by which a cluster agrees to the rule of `peer`.
pub(crate) fn agreement(tag: &str, peer: &str) -> String {
    format!("`cairn replication create --tag {} --to {peer}`", shell_quote(tag.replace(',', r"\,")))
}

pub(crate) fn has_set_up(rule: &Rule, out: &Outgoing) -> bool {
    out.peer == rule.peer && matches!(&out.origin, Origin::Tag(tag) if *tag == rule.tag)
}

/// A reversed rule was chosen in another cluster, so it must not send away what this cluster has had all along.
/// It keeps the volumes that came with it. For a member it also takes new volumes, and those that join their groups.
/// For a plain peer it takes at most the new volumes of those groups.
pub(crate) fn selects(rule: &Rule, peer: &Peer, volume: u64, details: &VolumeDetails, known: &[Outgoing]) -> bool {
    if rule.peer != peer.fingerprint || !has_tag(details, &rule.tag) {
        return false;
    }
    let Some(newest_volume) = rule.reversed_after else { return true };
    let group =
        details.tags.get(GROUP_TAG).filter(|_| peer.is_member || (rule.takes_new_disks && volume > newest_volume));
    let is_related = |out: &Outgoing| out.volume == volume || (group.is_some() && out.group.as_ref() == group);
    (peer.is_member && volume > newest_volume) || known.iter().any(|out| is_related(out) && has_set_up(rule, out))
}
