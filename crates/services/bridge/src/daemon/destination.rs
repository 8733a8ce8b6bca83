//! Where a planned failover takes a group. The same order must not move it again.

use super::Bridge;
use super::promote::names;
use crate::peers::Peer;
use crate::replication::{Switched, check_confirmed, failed_over_already, outgoing};
use crate::tracked::{SUPERSEDED, Tracked};
use cairn_admin::{Error, Result};

pub(super) enum Step {
    /// The group is writable in this cluster already.
    Stay(String),
    HandOver(Peer),
    Fetch,
}

/// The report of a group that stays where it is.
pub(super) fn unchanged(group: &[Tracked], primary: &str) -> Vec<Switched> {
    let report =
        |it: &Tracked| Switched { volume: it.name.clone(), primary: Some(primary.to_owned()), ..Switched::default() };
    group.iter().map(report).collect()
}

impl Bridge {
    /// Without a destination, a failover only leaves the cluster in which the oldest disk belongs.
    pub(super) async fn step_towards(&self, group: &[Tracked], to: Option<&str>) -> Result<Step> {
        let site = &self.site;
        let first = &group[0];
        let here = site.name().await?;
        let is_unconfirmed = group.iter().any(|it| it.handover.is_some());
        let source = match first.source() {
            Some(source) => Some(site.peer(source).await?),
            None => None,
        };
        match (to, source) {
            (Some(to), None) if to == here => {
                group.iter().try_for_each(check_confirmed)?;
                match group.iter().find(|it| it.successor.is_some()) {
                    Some(locked) => Err(Error::Refused(format!("volume {}: {SUPERSEDED}", locked.name))),
                    None => Ok(Step::Stay(here)),
                }
            }
            (Some(to), Some(_)) if to == here && is_unconfirmed => Err(Error::Refused(format!(
                "{} is still being handed over; try again when `cairn replication list` shows that",
                names(group)
            ))),
            (Some(to), Some(_)) if to == here => Ok(Step::Fetch),
            (Some(to), Some(source)) if to == source.name && !is_unconfirmed => Ok(Step::Stay(source.name)),
            (Some(to), _) => site.peer_named(to).await.map(Step::HandOver),
            (None, Some(source)) if is_unconfirmed => Ok(Step::HandOver(source)),
            (None, Some(_)) if first.home.is_some() => Ok(Step::Fetch),
            (None, Some(source)) => Err(failed_over_already(&names(group), &source.name)),
            (None, None) if first.home.is_some() => Err(failed_over_already(&names(group), &here)),
            (None, None) => match &outgoing(&site.store, Some(first.id())).await?[..] {
                [only] => site.peer(&only.peer).await.map(Step::HandOver),
                _ => Err(Error::Invalid(format!("{} has several replicas; choose one with --to", names(group)))),
            },
        }
    }
}
