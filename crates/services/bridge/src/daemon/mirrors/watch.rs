//! Asks the witness for a group of secondaries when their primaries are silent or stalled, and takes it over.

use super::{Mirrors, REPORT_EVERY};
use crate::attach::Secondary;
use crate::manager::Registration;
use crate::mirror::records::Pair;
use cairn_admin::{Error, Result};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::sleep;
use cairn_mirror::{Readiness, Side, Standing, Step, Watch};
use cairn_types::VolumeId;
use std::collections::BTreeMap;
use std::rc::Rc;

fn with_watches<T>(
    secondaries: &[Rc<Secondary>],
    group: &[Pair],
    work: impl FnOnce(&mut [(&mut Watch, &Side)]) -> T,
) -> T {
    let mut watches: Vec<_> = secondaries.iter().map(|it| it.watch.borrow_mut()).collect();
    work(&mut watches.iter_mut().zip(group).map(|(watch, pair)| (&mut **watch, &pair.side)).collect::<Vec<_>>())
}

impl Mirrors {
    /// Returns the volumes when they are no longer the secondaries of one group, or after a failure.
    pub(super) async fn watch_group(&self, volumes: Vec<VolumeId>) -> Vec<VolumeId> {
        let secondaries: Vec<_> = volumes.iter().map(|it| self.secondary(*it)).collect();
        let reset = || secondaries.iter().for_each(|it| *it.watch.borrow_mut() = Watch::new(monotonic()));
        reset();
        if let Err(error) = self.watch_primaries(&volumes, &secondaries).await {
            self.duty.note_failure(&format!("the watch of {}", volumes[0]), &error);
            sleep(REPORT_EVERY).await;
        }
        reset();
        volumes
    }

    async fn watch_primaries(&self, volumes: &[VolumeId], secondaries: &[Rc<Secondary>]) -> Result<()> {
        let site = &self.site;
        let mut covers = BTreeMap::new();
        loop {
            let group = site.pairs(volumes.iter().copied()).await?;
            let (primaries, members) = self.group_of(volumes[0]);
            if members != volumes || group.iter().any(|it| it.side.is_primary()) {
                return Ok(());
            }
            let witness = Registration::witness(&site.store).await?;
            let own = self.readiness(&group, primaries).await?;
            let reports =
                with_watches(secondaries, &group, |all| Watch::report(monotonic(), all, witness.as_deref(), own));
            let verdicts = self.report(&group, reports, witness.as_deref(), &mut covers).await;
            let steps = if verdicts.is_empty() {
                Vec::new()
            } else {
                with_watches(secondaries, &group, |all| Watch::judged(all, &verdicts))
            };
            for (pair, step) in group.iter().zip(&steps) {
                match step {
                    Step::Wait => {}
                    Step::Fence => drop(site.store.update(&pair.keys().pair, Ok::<Option<Pair>, Error>).await?),
                    Step::Promote => return self.take_group_over(&group, secondaries).await,
                    Step::Adopt(generation) => return self.adopt(pair.volume(), *generation).await,
                }
            }
            let released = self.disks.release_common_point(site, &group).await;
            if !matches!(released, Ok(false)) {
                self.duty.note(&format!("the common point of {}", volumes[0]), &released);
            }
            // A grant that was not taken changes the token each time.
            if !steps.contains(&Step::Fence) || verdicts.iter().any(|it| it.is_granted) {
                sleep(REPORT_EVERY).await;
            }
        }
    }

    async fn readiness(&self, group: &[Pair], primaries: Vec<VolumeId>) -> Result<Readiness> {
        let site = &self.site;
        let mut has_undecided_primary = false;
        for pair in site.pairs(primaries).await? {
            // The record again after the log: a later generation resets the log.
            has_undecided_primary |= pair.log(&site.store).await?.0.standing != Standing::Alone
                || !site.pair(pair.volume()).await?.side.is_primary();
        }
        let can_write = !group.iter().any(|it| self.stalls.borrow().contains(it));
        let is_partial = group.iter().any(|it| !it.unmirrored.is_empty());
        Ok(Readiness { can_write, has_undecided_primary, is_partial })
    }

    async fn take_group_over(&self, group: &[Pair], secondaries: &[Rc<Secondary>]) -> Result<()> {
        let why = if group.iter().any(|it| self.is_primary_stalled(it)) {
            "the primary's cluster cannot write, and the witness has agreed to a failover"
        } else {
            "the primary fell silent, and the witness has agreed to a failover"
        };
        let _seats = Secondary::seats(secondaries).await;
        while !secondaries.iter().all(|it| it.watch.borrow().is_silent(monotonic())) {
            sleep(REPORT_EVERY / 5).await;
        }
        self.site.adopt_all(group, why).await
    }
}
