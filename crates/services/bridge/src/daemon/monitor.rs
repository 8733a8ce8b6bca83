//! Accompanies the transfer of one replication: it applies the present limits, and shows how far the transfer has come.

use super::Bridge;
use super::sender::{Flow, Layers};
use crate::replication::{Outgoing, TRANSFERS, transfer_key};
use cairn_admin::Result;
use cairn_admin::locks::Mark;
use cairn_admin::transfer::changed_size_after;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, sleep};
use cairn_peer::net::meter::Meter;
use cairn_peer::net::share::{LinkUse, Place, USES};
use cairn_service::Batch;
use cairn_types::{Duration, Instant, VolumeId};
use cairn_wire::mds::layers::ChainOf;

/// A transfer that is shorter than this is not shown.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// On a link with a limit, it asks for its share sooner.
const FIRST_SHARE_AFTER: Duration = Duration::from_millis(100);
/// The record of the replication counts the bytes this often. The scheduler reads all records after that.
const COUNT_EVERY: Duration = Duration::from_secs(10);

/// The lower of two limits, of which 0 is none.
fn tighter(one: u64, other: u64) -> u64 {
    [one, other].into_iter().filter(|limit| *limit > 0).min().unwrap_or(0)
}

pub(super) struct Monitor<'a> {
    bridge: &'a Bridge,
    out: &'a Outgoing,
    /// The keys of the replications of its round that may still show the error of an earlier attempt.
    blamed: &'a [String],
    flow: &'a Flow,
    link_limit: u64,
    place: Place,
    meter: Meter,
    /// The layers that are being sent, and what [`Flow::sent`] will be at their end, at most.
    end: Option<(Layers, u64)>,
    /// The part of [`Flow::sent`] that the record has, and since when.
    counted: (u64, Instant),
    is_shown: bool,
}

impl<'a> Monitor<'a> {
    pub(super) fn new(
        bridge: &'a Bridge,
        out: &'a Outgoing,
        blamed: &'a [String],
        flow: &'a Flow,
        link_limit: u64,
    ) -> Self {
        flow.set_limit(tighter(out.schedule.bandwidth_limit, link_limit));
        flow.position.set(None);
        let place = Place::new(&bridge.site.store, &out.peer, out.id(), LinkUse { takes_turns: false });
        let meter = Meter::default();
        let counted = (0, monotonic());
        Self { bridge, out, blamed, flow, link_limit, place, meter, end: None, counted, is_shown: false }
    }

    /// Its failures do not end the transfer.
    pub(super) async fn run(&mut self) -> ! {
        let subject = format!("the progress of {} to peer {}", self.out.id(), self.out.peer);
        loop {
            sleep(if self.link_limit > 0 && !self.is_shown { FIRST_SHARE_AFTER } else { LOOK_EVERY }).await;
            let outcome = self.look().await;
            self.bridge.replication_duty.note(&subject, &outcome);
        }
    }

    async fn look(&mut self) -> Result<()> {
        let site = &self.bridge.site;
        let key = self.out.key();
        let sent = self.flow.sent.get();
        let Some((layers, offset)) = self.flow.position.get() else { return Ok(()) };
        let Some(now) = site.store.get::<Outgoing>(&key).await?.map(|it| it.value) else { return Ok(()) };
        let end = match self.end {
            Some((known, end)) if known == layers => end,
            _ => {
                let from = layers.0.map(ChainOf::Layer);
                let to = ChainOf::Layer(layers.1);
                self.meter = Meter::default();
                self.end.insert((layers, sent + changed_size_after(&site.cluster, from, to, offset).await?)).1
            }
        };
        // This record comes first, because it says that there is something to clear away.
        let progress = self.meter.note(monotonic(), sent, end.saturating_sub(sent));
        self.is_shown = true;
        site.store.commit(Batch::new().put_ephemeral(transfer_key(self.out.id(), &self.out.peer), &progress)).await?;
        if let Some(share) = self.place.ask().await?.rate {
            self.flow.set_limit(tighter(now.schedule.bandwidth_limit, share));
        }
        // Bytes are moving, so the errors are those of an earlier attempt.
        while let [first, rest @ ..] = self.blamed
            && sent > 0
        {
            self.bridge.update(first, |out| out.error = None).await?;
            self.blamed = rest;
        }
        if sent > self.counted.0 && since(self.counted.1) >= COUNT_EVERY {
            let added = sent - std::mem::replace(&mut self.counted, (sent, monotonic())).0;
            self.bridge.update(&key, |out| out.total_bytes += added).await?;
        }
        Ok(())
    }

    /// Returns the bytes that the record has counted already.
    pub(super) async fn finish(self) -> Result<u64> {
        if self.is_shown {
            self.bridge.hide_transfer(self.out.id(), &self.out.peer).await?;
        }
        Ok(self.counted.0)
    }
}

impl Bridge {
    pub(super) async fn hide_transfer(&self, volume: VolumeId, peer: &str) -> Result<()> {
        let batch = Batch::new().delete(transfer_key(volume, peer)).delete(Place::key(peer, volume));
        Ok(self.site.store.commit(batch).await.map(drop)?)
    }

    /// Clears away what the transfers of a bridge that is no longer the active one have left.
    pub(super) async fn hide_old_transfers(&self) -> Result<()> {
        for old in self.site.store.list::<Mark>(TRANSFERS).await? {
            let place = format!("{USES}{}", &old.key[TRANSFERS.len()..]);
            self.site.store.commit(Batch::new().delete(old.key).delete(place)).await?;
        }
        Ok(())
    }
}
