//! Starts the groups whose volumes have come, and stops those whose volumes have gone.

use super::survey::{Place, Survey};
use cairn_admin::Result;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::since;
use cairn_ha::model::Group;
use cairn_types::{Duration, Instant};
use std::collections::BTreeMap;

/// How long a group waits for the volumes of one that it starts after. Then that is taken to stay in the other cluster.
const ORDER_WAIT: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Placement {
    /// Since when each group could take over.
    arrived: BTreeMap<String, Instant>,
}

impl Placement {
    pub(super) async fn step(&mut self, survey: &Survey) -> Result<()> {
        let groups = survey.groups.all();
        let arrived = std::mem::take(&mut self.arrived);
        let mut outcome = Ok(());
        let stands_by = |name: &String| groups.get(name).is_some_and(|it| it.recovery.standby.is_some());
        for (name, mut group) in groups.clone() {
            group.recovery.volumes = survey.volumes_of(&group);
            let namesakes = survey.namesakes_of(&group);
            let namesake = (!namesakes.is_subset(&group.recovery.namesakes))
                .then_some("has the name of a machine of a peer, and does not follow the volumes of that");
            group.recovery.namesakes = namesakes;
            let news = match (survey.place(&group.recovery.volumes), group.recovery.standby) {
                (Some(Place::Away), standby) => {
                    group.stand_by(true);
                    standby.is_none().then_some("stands by, because its volumes have failed over")
                }
                (Some(Place::Superseded), None) if group.recovery.was_accepted => {
                    group.stand_by(false);
                    Some("stands by, because a peer has taken over by force")
                }
                (Some(Place::Unconfirmed), None) => {
                    group.stand_by(true);
                    Some("stands by until the roles of its volumes are known, because the metadata was recovered")
                }
                (Some(Place::Here), Some(_)) if group.is_down() => {
                    let at = arrived.get(&name).copied().unwrap_or_else(monotonic);
                    self.arrived.insert(name.clone(), at);
                    if group.after.iter().any(stands_by) && since(at) < ORDER_WAIT {
                        continue;
                    }
                    group.take_over();
                    Some("has its volumes in this cluster, and no longer stands by")
                }
                (None, Some(_)) if group.is_down() && group.recovery.is_copy => {
                    group = Group::default();
                    Some("was removed with its volumes")
                }
                (None, _) => {
                    group.recovery.standby = None;
                    group.recovery.was_accepted = false;
                    None
                }
                _ => None,
            };
            outcome = outcome.and(survey.groups.put(&name, group, news.or(namesake)).await);
        }
        outcome
    }
}
