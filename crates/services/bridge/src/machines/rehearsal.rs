//! Starts the domains of a machine on clones of a recovery point, without network.

use super::survey::Survey;
use crate::site::Site;
use cairn_admin::dependents::HA_RESOURCE_TAG;
use cairn_admin::{Error, Result, volumes};
use cairn_ha::model::{Group, Kind, Resource};
use cairn_ha::recovery::{Definition, Groups};
use cairn_macros::boxed;
use cairn_types::VolumeId;
use cairn_wire::mds::catalog::VolumeChange;
use std::collections::{BTreeMap, BTreeSet};

/// The HA groups of a recovery test. Until it starts, they name the replicas in place of their clones.
pub struct Rehearsal(Vec<(String, Group, BTreeMap<String, Definition>)>);

impl Rehearsal {
    /// Checks that the machines of these replicas can start, before anything is cloned.
    #[boxed]
    pub async fn plan(site: &Site, replicas: &BTreeSet<u64>, suffix: &str) -> Result<Self> {
        let survey = Survey::read(site).await?;
        let mut planned = Vec::new();
        let renamed = |name: &String| format!("{name}{suffix}");
        let is_meant =
            |it: &Group| it.has_domain() && it.recovery.standby.is_some() && it.recovery.volumes.is_subset(replicas);
        for (name, original) in survey.groups.all().iter().filter(|(_, it)| is_meant(it)) {
            let mut known = survey.definitions(site, original).await?;
            let mut definitions = BTreeMap::new();
            let mut group =
                Group { enabled: true, after: original.after.iter().map(renamed).collect(), ..Group::default() };
            group.recovery.is_copy = true;
            // Addresses, portals and scripts would act on the real network.
            for resource in original.wanted() {
                let Kind::Domain { domain } = &resource.kind else { continue };
                let missing = || Error::Refused(format!("the definition of the domain {domain} has not been copied"));
                let mut definition = Definition { is_test: true, ..known.remove(domain).ok_or_else(missing)? };
                definition.volumes.retain(|_, id| replicas.contains(id));
                definition.localized(domain, "").map_err(|error| Error::Refused(error.to_string()))?;
                definitions.insert(renamed(domain), definition);
                let kind = Kind::Domain { domain: renamed(domain) };
                group.resources.push(Resource { name: renamed(&resource.name), kind, ..resource.clone() });
            }
            survey.groups.check_new(&renamed(name), &group)?;
            planned.push((renamed(name), group, definitions));
        }
        if planned.is_empty() {
            let how = "`cairn ha status` in the cluster of the primaries says why";
            return Err(Error::Refused(format!("no domain stands by for just these volumes; {how}")));
        }
        Ok(Self(planned))
    }

    /// Adds the groups. Each replica of the plan now has a clone with this suffix.
    #[boxed]
    pub async fn start(mut self, site: &Site, suffix: &str) -> Result<()> {
        while !self.0.is_empty() {
            // A group does not wait for one that has yet to be added.
            let next = self.0.iter().position(|(_, it, _)| !self.0.iter().any(|(name, ..)| it.after.contains(name)));
            let (name, group, mut definitions) = self.0.remove(next.unwrap_or(0));
            for id in definitions.values_mut().flat_map(|it| it.volumes.values_mut()) {
                let clone = format!("{}{suffix}", site.info(VolumeId(*id)).await?.name);
                *id = site.cluster.volume(&clone).await?.volume.0;
                let tags = vec![(HA_RESOURCE_TAG.to_owned(), Some(group.resources[0].name.clone()))];
                volumes::set(&site.cluster, VolumeId(*id), VolumeChange { tags, ..VolumeChange::default() }).await?;
            }
            let groups = Groups::read(&site.store).await?;
            groups.check_new(&name, &group)?;
            groups.put_copy(&name, group, &definitions, "was added for a recovery test").await?;
        }
        Ok(())
    }
}
