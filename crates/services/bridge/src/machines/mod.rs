//! Recovery of machines: an HA group runs in the cluster in which its volumes are writable, and stands by in the
//! others. Design: `docs/design/machines.md`.
//!
//! Nothing here decides on a failover. Three loops read the roles of the volumes: `placement` starts and stops groups,
//! `offers` copies them to peers, and `hook` tells other platforms.

mod consent;
mod copies;
mod hook;
mod offers;
mod placement;
mod planned;
mod readiness;
mod rehearsal;
mod survey;

pub(crate) use consent::is_given as is_accepted;
pub use consent::{accept, accepted, revoke};
pub use rehearsal::Rehearsal;

use crate::site::Site;
use cairn_admin::Result;
use cairn_admin::locks::Mark;
use cairn_env_real::runtime::{sleep, timeout};
use cairn_ha::host::Host;
use cairn_service::{Backoff, Batch, Duty};
use std::time::Duration;
use survey::Survey;

const PREFIX: &str = "machines/";
/// Exists while the active bridge runs these loops.
const ACTIVE: &str = "machines/active";
/// The least and the most time between two rounds of a loop. Changes of tags are noticed only by the second.
const ROUND_GAP: Duration = Duration::from_millis(300);
const ROUND_PERIOD: Duration = Duration::from_secs(5);

pub(crate) struct Machines {
    site: Site,
    host: Option<Host>,
}

impl Machines {
    pub(crate) fn new(site: Site, host: Option<Host>) -> Self {
        Self { site, host }
    }

    pub(crate) async fn run(&self) -> Result<()> {
        let (site, Some(host)) = (&self.site, &self.host) else { return std::future::pending().await };
        site.store.commit(Batch::new().put_ephemeral(ACTIVE, &Mark {})).await?;
        let mut placement = placement::Placement::default();
        let mut sender = offers::Sender::default();
        let mut hook = hook::Hook::default();
        tokio::select! {
            biased;
            ended = self.repeat("machine-placement", async |survey| placement.step(survey).await) => ended,
            ended = self.repeat("machine-offers", async |survey| sender.step(site, survey).await) => ended,
            ended = self.repeat("machine-hook", async |survey| hook.step(site, host, survey).await) => ended,
        }
    }

    async fn repeat(&self, name: &'static str, mut step: impl AsyncFnMut(&Survey) -> Result<()>) -> Result<()> {
        let own = [PREFIX, crate::tracked::PREFIX, crate::mirror::records::PAIRS];
        let duty = Duty::new(name, "the recovery of machines tries again", Backoff::fixed(ROUND_GAP)).uninterruptible();
        loop {
            let mut changes = self.site.handle.subscribe().await?;
            duty.note("", &duty.step(async { step(&Survey::read(&self.site).await?).await }).await);
            sleep(ROUND_GAP).await;
            let changed = async {
                while let Ok(changed) = changes.next().await {
                    if own.iter().chain(&cairn_ha::recovery::PREFIXES).any(|prefix| changed.touches(prefix)) {
                        break;
                    }
                }
            };
            let _ = timeout(ROUND_PERIOD, changed).await;
        }
    }
}
