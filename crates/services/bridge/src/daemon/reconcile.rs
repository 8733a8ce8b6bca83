//! Keeps the records of replication in step with volumes, rules and policies.

use super::Bridge;
use crate::moves::{self, MoveState};
use crate::net::tls::sha256;
use crate::peers;
use crate::replication::{Origin, Outgoing, RULES, Rule, Schedule, has_set_up, outgoing, selects};
use crate::tracked;
use cairn_admin::{Result, locks, volumes};
use cairn_policy::GROUP_TAG;
use cairn_service::Batch;
use cairn_types::VolumeId;
use cairn_wire::mds::catalog::VolumeDetails;
use std::collections::BTreeMap;

/// Names this work in the failures of its duty.
pub(super) const RULES_SUBJECT: &str = "the rules";

/// The settings that the rules and policies ask for in one replication.
struct Desired<'a> {
    schedule: Schedule,
    origin: Origin,
    policy: Option<&'a cairn_policy::Policy>,
}

impl Bridge {
    /// Lets an operator's command see a volume that was tagged or renamed a moment ago.
    pub(super) async fn catch_up(&self) {
        self.replication_duty.note(RULES_SUBJECT, &Box::pin(self.reconcile()).await);
    }

    /// A rule that came with a failover ends when the last of its volumes has left.
    async fn end_reversed_rules(&self) -> Result<()> {
        let store = &self.site.store;
        for rule in store.list::<Rule>(RULES).await? {
            if rule.value.reversed_after.is_some() && !self.is_in_use(&rule.value).await? {
                store.commit(Batch::new().expect(&rule.key, rule.revision).delete(&rule.key)).await?;
            }
        }
        Ok(())
    }

    /// True when the rule has set up the replication of a volume whose primary is here.
    pub(super) async fn is_in_use(&self, rule: &Rule) -> Result<bool> {
        for out in outgoing(&self.site.store, None).await?.iter().filter(|out| has_set_up(rule, out)) {
            if tracked::get(&self.site.store, out.id()).await?.is_none_or(|it| it.source().is_none()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Creates, changes and ends the replications that rules and policies ask for.
    pub(super) async fn reconcile(&self) -> Result<()> {
        let store = &self.site.store;
        let _alone = self.reconciling.lock().await;
        self.end_reversed_rules().await?;
        // Before the records and again after them, because a failover changes the lock and the records together.
        let mut skipped = locks::locked(store).await?;
        // Before the rules: a rule is written before the replications that it sets up.
        let known = outgoing(store, None).await?;
        let mut existing: BTreeMap<(u64, String), Outgoing> =
            known.iter().map(|out| ((out.volume, out.peer.clone()), out.clone())).collect();
        let rules = store.list::<Rule>(RULES).await?;
        let policies = cairn_policy::list(store).await?;
        let sends = |it: &cairn_policy::PolicyInfo| it.policy.copy.as_ref().is_some_and(|copy| copy.peer.is_some());
        if existing.is_empty() && rules.is_empty() && !policies.iter().any(sends) {
            return Ok(());
        }
        let (infos, details) = volumes::list(&self.site.cluster).await?;
        let peers = peers::all(store).await?;
        skipped.extend(locks::locked(store).await?);
        let moves = moves::list(store).await?;
        skipped.extend(moves.iter().filter(|it| it.state == MoveState::Copying).map(|it| VolumeId(it.volume_id)));
        let volumes = infos.iter().zip(&details).filter(|(it, _)| !volumes::is_internal(&it.name));
        for (info, details) in
            volumes.filter(|(it, _)| !skipped.contains(&it.volume) && !it.name.starts_with(".incoming-"))
        {
            for peer in &peers {
                let policy = cairn_policy::sender_to(&policies, details, &peer.name);
                let matching = rules.iter().filter(|it| selects(&it.value, peer, info.volume.0, details, &known));
                let rule = matching.map(|it| &it.value).min_by_key(|it| std::cmp::Reverse(it.schedule.keep));
                let old = existing.remove(&(info.volume.0, peer.fingerprint.clone()));
                let wanted = match (&old, rule, policy) {
                    (Some(old), ..) if old.origin == Origin::Volume => Some((old.schedule, Origin::Volume)),
                    (old, Some(rule), _) => {
                        // Only an explicit `--keep` lowers a retention.
                        let keep = old.as_ref().map_or(0, |it| it.schedule.keep).max(rule.schedule.keep);
                        Some((Schedule { keep, ..rule.schedule }, Origin::Tag(rule.tag.clone())))
                    }
                    (old, None, Some(_)) => {
                        let keep = old.as_ref().map_or(0, |it| it.schedule.keep);
                        Some((Schedule { keep, ..Schedule::default() }, Origin::Policy))
                    }
                    (_, None, None) => None,
                };
                match (old, wanted) {
                    (None, None) => {}
                    (Some(old), None) => drop(self.site.stop_replicating(&old, true).await?),
                    (old, Some((schedule, origin))) => {
                        self.set_up(old, info, details, &peer.fingerprint, Desired { schedule, origin, policy }).await?
                    }
                }
            }
        }
        self.note_unsent(&self.machines_of(&infos, &details).await?, &peers).await
    }

    async fn set_up(
        &self,
        old: Option<Outgoing>,
        info: &cairn_wire::mds::VolumeInfo,
        details: &VolumeDetails,
        peer: &str,
        desired: Desired<'_>,
    ) -> Result<()> {
        let Desired { schedule, origin, policy } = desired;
        let seen = old.as_ref().map(|it| (it.schedule, it.origin.clone()));
        let change = |out: &mut Outgoing| {
            out.name = info.name.clone();
            out.group = details.tags.get(GROUP_TAG).cloned();
            out.set_policy(policy);
            out.tags_digest = sha256(format!("{:?}", details.tags).as_bytes());
            // An operator may have just changed the settings.
            if seen.as_ref().is_none_or(|(schedule, origin)| out.schedule == *schedule && out.origin == *origin) {
                out.schedule = schedule;
                out.origin = origin.clone();
            }
        };
        let mut new = match &old {
            Some(old) => old.clone(),
            None => Outgoing::new(&self.site.tracked(info).await?, peer, schedule, origin.clone()),
        };
        change(&mut new);
        match old {
            Some(old) if old == new => Ok(()),
            Some(_) => self.update(&new.key(), change).await,
            None => {
                Ok(self.site.store.commit(Batch::new().expect(new.key(), 0).put(new.key(), &new)).await.map(drop)?)
            }
        }
    }
}
