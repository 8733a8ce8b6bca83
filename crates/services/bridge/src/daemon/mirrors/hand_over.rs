//! The primary's part in a switchover: each disk comes to rest, and then one commit gives the whole group up.

use super::Mirrors;
use crate::mirror::records::{Pair, Yielded};
use crate::mirror::{POLL, SWITCH_TIME_MAX};
use cairn_access::route::{Claim, Primary};
use cairn_admin::Result;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{sleep, timeout};
use cairn_service::Batch;

impl Mirrors {
    /// While the record says so, no front end opens the volume, and the one that has it closes it.
    pub(super) async fn hand_mirror_over(&self, pair: &Pair, mut held: Option<Primary>) -> Result<()> {
        let site = &self.site;
        let deadline = monotonic() + SWITCH_TIME_MAX;
        self.describe_now(&pair.peer).await;
        // In an urgent switchover the holder yields by itself.
        if !pair.is_urgent && !self.has_yielded(pair).await? {
            timeout(SWITCH_TIME_MAX, self.bring_to_rest(pair, held.take())).await.unwrap_or(Ok(()))?;
        }
        loop {
            let mut group = Pair::all(&site.store).await?;
            group.retain(|it| it.is_switching && it.is_grouped_with(pair));
            if !group.iter().any(|it| (it.volume, it.revision) == (pair.volume, pair.revision)) {
                return Ok(());
            }
            // The task of the first disk acts for all.
            if group[0].volume == pair.volume {
                let yielded = futures::future::try_join_all(group.iter().map(|it| self.has_yielded(it))).await?;
                if !yielded.contains(&false) {
                    return site.adopt_all(&group, "a switchover").await;
                }
                if monotonic() >= deadline {
                    tracing::warn!("volume {}: its switchover is given up: the sides did not get in sync", pair.name);
                    return site.set_switching(&group, false, false).await;
                }
            }
            sleep(POLL).await;
        }
    }

    async fn has_yielded(&self, pair: &Pair) -> Result<bool> {
        let yielded = self.site.store.get::<Yielded>(&pair.keys().yielded).await?;
        Ok(yielded.is_some_and(|it| it.value.revision == pair.revision))
    }

    /// Takes a primary, and closes it when both sides durably have the same data.
    async fn bring_to_rest(&self, pair: &Pair, mut held: Option<Primary>) -> Result<()> {
        let site = &self.site;
        let keys = pair.keys();
        while site.pair(pair.volume()).await?.revision == pair.revision {
            if held.is_none() {
                held = Primary::open(site, pair.volume(), &Claim::HOLD).await.ok().map(|it| it.route);
            }
            if let Some(primary) = held.take() {
                let is_settled = primary.settle(SWITCH_TIME_MAX).await;
                primary.stop().await;
                if is_settled {
                    site.store.commit(Batch::new().put(&keys.yielded, &Yielded { revision: pair.revision })).await?;
                    break;
                }
            }
            sleep(POLL).await;
        }
        Ok(())
    }
}
