//! Tells the witness, without the bridge, that this cluster is alive and whether it can write.

use super::{PairReport, REGISTRATION, Registration};
use crate::mirror::records::{PAIRS, Pair};
use crate::site::Site;
use cairn_admin::Result;
use cairn_admin::locks::Mark;
use cairn_env_real::runtime::sleep;
use cairn_mirror::Report;
use cairn_peer::manager::WitnessLink;
use cairn_peer::mirror::storage::Stalls;
use cairn_service::{Backoff, Batch, Duty};
use futures::future::LocalBoxFuture;
use std::time::Duration;

/// Ephemeral keys that limit how many agents attest. While one is free, all do.
const SEATS: &str = "bridge/attestor/";
const SEATS_MAX: usize = 3;
const EVERY: Duration = Duration::from_secs(1);
/// Attests while this cluster has primaries and a witness, unless enough others do. Agents run it.
pub fn attest(site: Site) -> LocalBoxFuture<'static, !> {
    Box::pin(run(site))
}

async fn run(site: Site) -> ! {
    let mut attestor = Attestor { site, link: WitnessLink::default(), stalls: Stalls::default() };
    let context = "the witness was not told that this cluster is alive";
    let duty = Duty::new("witness", context, Backoff::fixed(EVERY)).uninterruptible();
    loop {
        duty.attempt(attestor.step(&duty)).await;
    }
}

struct Attestor {
    site: Site,
    link: WitnessLink,
    stalls: Stalls,
}

impl Attestor {
    /// Attests for as long as there is a reason to, and then waits until there may be one again.
    async fn step(&mut self, duty: &Duty) -> Result<()> {
        let mut changes = self.site.handle.subscribe_keys(&[REGISTRATION, PAIRS, SEATS]).await?;
        while duty.step(self.attest()).await? {
            sleep(EVERY).await;
        }
        (self.link, self.stalls) = Default::default();
        loop {
            let changed = changes.next().await?;
            if [REGISTRATION, PAIRS, SEATS].iter().any(|key| changed.touches(key)) {
                return Ok(());
            }
        }
    }

    /// Returns false if there is nothing to do.
    async fn attest(&mut self) -> Result<bool> {
        let site = &self.site;
        let store = &self.site.store;
        if Registration::witness(store).await?.is_none() {
            return Ok(false);
        }
        let seats = store.list::<Mark>(SEATS).await?;
        let own = seats.iter().find(|it| it.owner == site.local.client.session());
        let free =
            (0..SEATS_MAX).map(|index| format!("{SEATS}{index}")).find(|key| seats.iter().all(|it| it.key != *key));
        if own.is_none() && free.is_none() {
            return Ok(false);
        }
        let mut primaries = Pair::all(store).await?;
        primaries.retain(|it| it.side.is_primary());
        if primaries.is_empty() {
            return Ok(false);
        }
        self.stalls.note(&site.stalled(&primaries).await?);
        let report =
            |it: &Pair| PairReport::of(it, Report::attestation(it.side.generation, self.stalls.is_lasting(it)));
        let told = self.link.ask(site, primaries.iter().map(report).collect(), false).await;
        // Only a host that reaches the witness keeps a seat.
        let batch = match (&told, own, free) {
            (Ok(_), None, Some(key)) => Batch::new().expect(&key, 0).put_ephemeral(&key, &Mark {}),
            (Err(_), Some(own), _) => Batch::new().expect(&own.key, own.revision).delete(&own.key),
            _ => return told.map(|_| true),
        };
        store.commit(batch).await?;
        told.map(|_| true)
    }
}
