//! Takes the offers of a peer. It needs consent, and changes only groups that stand by for that peer's volumes.

use super::consent;
use super::offers::{Obstacles, Offer, Offers};
use super::survey::Survey;
use crate::net::message::Reply;
use crate::peers::Peer;
use crate::site::Site;
use cairn_admin::{Error, Result};
use cairn_ha::model::{Group, Standby};
use cairn_ha::recovery::Definition;
use cairn_types::VolumeId;
use cairn_wire::mds::layers::ChainOf;
use std::collections::{BTreeMap, BTreeSet};

struct Receiver<'a> {
    survey: &'a Survey,
    peer: &'a Peer,
    has_consent: bool,
}

/// Null in place of offers asks whether they are of any use.
pub(super) async fn receive(site: &Site, peer: &Peer, offers: serde_json::Value) -> Result<Reply> {
    let offers: Option<Offers> =
        serde_json::from_value(offers).map_err(|error| Error::Invalid(format!("malformed offers: {error}")))?;
    let survey = &Survey::read(site).await?;
    let receiver = Receiver { survey, peer, has_consent: consent::is_given(site, peer).await? };
    if !receiver.has_consent && !survey.groups.all().values().any(|it| receiver.stands_by(it)) {
        return Err(receiver.no_consent());
    }
    let Some(offers) = offers else { return Ok(Reply::Done) };
    let exists = |name: &String| offers.groups.contains_key(name) || offers.kept.contains(name);
    let mut obstacles = Obstacles::new();
    for (name, offer) in &offers.groups {
        let after = offer.after.iter().filter(|it| exists(it)).cloned().collect();
        let outcome = receiver.take(name, offer, after).await.and(receiver.check_keys(site, offer).await);
        obstacles.extend(outcome.err().map(|why| (name.clone(), why.to_string())));
    }
    // The consent may have been revoked meanwhile.
    let groups = cairn_ha::recovery::Groups::read(&site.store).await?;
    let has_consent = consent::is_given(site, peer).await?;
    consent::remove_copies(&groups, peer, |name, it| receiver.stands_by(it) && !(has_consent && exists(name))).await?;
    Ok(Reply::Obstacles(obstacles))
}

impl Receiver<'_> {
    fn no_consent(&self) -> Error {
        Error::Forbidden(format!("its administrator has not run `cairn ha accept {}`", self.peer.name))
    }

    fn stands_by(&self, group: &Group) -> bool {
        group.recovery.standby.is_some()
            && group.recovery.volumes.iter().all(|id| self.survey.comes_from(*id, &self.peer.fingerprint))
    }

    fn volume(&self, global_id: &str) -> Result<u64> {
        let found = self
            .survey
            .volumes
            .iter()
            .find(|(id, it)| it.global_id == global_id && self.survey.comes_from(**id, &self.peer.fingerprint));
        found.map(|(id, _)| *id).ok_or_else(|| Error::Refused(format!("it has no replica of the volume {global_id}")))
    }

    /// A replica arrives without its key being loaded, and its machine needs that. This host stands for the others.
    async fn check_keys(&self, site: &Site, offer: &Offer) -> Result<()> {
        for global_id in offer.volumes.iter().filter(|_| offer.checks_keys) {
            let id = self.volume(global_id)?;
            if let Some(encryption) = site.cluster.encryption(ChainOf::Volume(VolumeId(id))).await?
                && site.cluster.backend().cipher(encryption).await.is_err()
            {
                return Err(Error::Refused(format!(
                    "the key {} of volume {} is not loaded there; run `cairn key load` on the hosts of its HA nodes \
                     and bridges",
                    encryption.key, self.survey.volumes[&id].name
                )));
            }
        }
        Ok(())
    }

    /// Fails if the group would not start here, even if it was stored.
    async fn take(&self, name: &str, offer: &Offer, after: Vec<String>) -> Result<()> {
        let groups = &self.survey.groups;
        let old = self.survey.groups.all().get(name);
        let placed = |group: &Group| groups.obstacle(name, group).map_or(Ok(()), |why| Err(Error::Refused(why)));
        let volumes: BTreeSet<u64> = offer.volumes.iter().map(|it| self.volume(it)).collect::<Result<_>>()?;
        let is_same = |it: &&Group| self.stands_by(it) && !it.recovery.volumes.is_disjoint(&volumes);
        let mut group = match old.filter(is_same) {
            Some(own) if !self.has_consent && !own.recovery.is_copy => {
                if !own.wanted().eq(&offer.resources()) {
                    let why = format!("its resources have changed, and {}", self.no_consent());
                    return Err(Error::Refused(why));
                }
                refuse_edited_domains(offer)?;
                return placed(own);
            }
            _ if !self.has_consent => return Err(self.no_consent()),
            Some(same) if !same.is_down() => return Err(Error::Refused("it is still being stopped there".to_owned())),
            Some(same) => same.clone(),
            None if old.is_some() => return Err(Error::Exists(format!("it has another group {name}"))),
            None if volumes.is_empty() => return Err(Error::Invalid("the offer has no volumes".to_owned())),
            None => Group::default(),
        };
        let mut definitions = BTreeMap::new();
        if old.is_none() || group.recovery.is_copy {
            group.recovery.is_copy = true;
            group.recovery.source = Some(self.peer.fingerprint.clone());
            group.after = after;
            for (domain, it) in &offer.domains {
                let disks = it.volumes.iter().map(|(disk, id)| Ok((disk.clone(), self.volume(id)?)));
                let volumes = disks.collect::<Result<_>>()?;
                definitions
                    .insert(domain.clone(), Definition { xml: it.xml.clone(), volumes, ..Definition::default() });
            }
        }
        group.resources = offer.resources();
        group.recovery.volumes = volumes;
        group.recovery.standby = Some(Standby { starts: offer.starts, is_abrupt: true });
        // The peer runs it, so it gives way to a forced failover there even if no offer gets back before that.
        group.recovery.was_accepted = true;
        groups
            .put_copy(name, group.clone(), &definitions, &format!("was copied from cluster {}", self.peer.name))
            .await?;
        for domain in group.domains().filter(|_| group.recovery.is_copy) {
            let missing = || format!("the definition of the domain {domain} is copied once it has run");
            let definition = definitions.get(domain).ok_or_else(missing).map_err(Error::Refused)?;
            definition.localized(domain, "").map_err(|error| Error::Refused(error.to_string()))?;
        }
        if !group.recovery.is_copy {
            refuse_edited_domains(offer)?;
        }
        placed(&group)
    }
}

/// A domain of this cluster starts with the definition that its hosts have, and no peer replaces that.
fn refuse_edited_domains(offer: &Offer) -> Result<()> {
    let Some((domain, _)) = offer.domains.iter().find(|(_, domain)| domain.is_edited) else { return Ok(()) };
    Err(Error::Refused(format!(
        "the domain {domain} was edited after the failover; make the same changes on its original hosts before you \
         start it there"
    )))
}
