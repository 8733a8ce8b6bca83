//! How the transfers to one peer share its link. They run in different processes, so each lists itself in the
//! services' table. The catch-ups of mirrors take turns, and all that send divide the limit of the link equally.

use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::since;
use cairn_service::operation::Result;
use cairn_service::{Batch, Record, Store};
use cairn_types::{Duration, Instant, VolumeId};
use serde::{Deserialize, Serialize};
use std::cell::Cell;

pub const SETTINGS: &str = "bridge/link/";
pub const USES: &str = "link-use/";
/// Catch-ups that use one link at a time.
const TURNS_MAX: usize = 4;
/// A catch-up that has had the link for this long goes to the end of the queue.
const TURN_TIME_MAX: Duration = Duration::from_secs(10);
/// How often the transfers that are sending, or are next, poll the queue. The others poll less often.
const POLL: Duration = Duration::from_millis(400);
const POLL_PAUSE_MAX: Duration = Duration::from_secs(4);

/// The settings of the link to one peer.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct LinkSettings {
    /// Most bytes per second for all replications and catch-ups together; 0 for no limit.
    pub bandwidth_limit: u64,
}

impl Record for LinkSettings {}

impl LinkSettings {
    pub fn key(peer: &str) -> String {
        format!("{SETTINGS}{peer}")
    }

    pub async fn read(store: &Store, peer: &str) -> Result<Self> {
        Ok(store.get::<Self>(&Self::key(peer)).await?.map(|stored| stored.value).unwrap_or_default())
    }
}

/// A transfer that wants a link. The record is ephemeral, and its revision is its place in the queue.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LinkUse {
    /// It is the catch-up or the verification of a mirror.
    pub takes_turns: bool,
}

impl Record for LinkUse {}

/// What a transfer may do for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// Bytes per second, or 0 for no limit. None while it must wait.
    pub rate: Option<u64>,
    /// When to ask again.
    pub pause: Duration,
}

/// The share of the transfer at `own` in the order of the revisions.
fn share_of(all: &[LinkUse], own: usize, limit: u64) -> Share {
    let count = |uses: &[LinkUse]| uses.iter().filter(|transfer| transfer.takes_turns).count();
    let senders = all.len() - count(all).saturating_sub(TURNS_MAX);
    let turns_ahead = if all[own].takes_turns { count(&all[..own]) / TURNS_MAX } else { 0 };
    let pause = (POLL * turns_ahead.max(1) as u32).min(POLL_PAUSE_MAX);
    Share { rate: (turns_ahead == 0).then_some(limit.div_ceil(senders as u64)), pause }
}

/// The place of one volume's transfers on the link to a peer. Its owner [leaves](Place::leave) it.
pub struct Place {
    store: Store,
    peer: String,
    key: String,
    own: LinkUse,
    is_listed: Cell<bool>,
    turn_begun: Cell<Option<Instant>>,
}

impl Place {
    pub fn new(store: &Store, peer: &str, volume: VolumeId, own: LinkUse) -> Self {
        let store = store.clone();
        let key = Self::key(peer, volume);
        let peer = peer.to_owned();
        Self { store, peer, key, own, is_listed: Cell::new(false), turn_begun: Cell::new(None) }
    }

    pub fn key(peer: &str, volume: VolumeId) -> String {
        format!("{USES}{peer}/{}", volume.0)
    }

    /// True from the first [`Place::ask`] until it has left.
    pub fn is_listed(&self) -> bool {
        self.is_listed.get()
    }

    /// Lists the transfer if need be, and returns its share.
    pub async fn ask(&self) -> Result<Share> {
        let is_over = self.turn_begun.get().is_some_and(|begun| since(begun) >= TURN_TIME_MAX);
        if !self.is_listed.replace(true) || is_over {
            self.enqueue().await?;
        }
        let mut all = self.store.list::<LinkUse>(&format!("{USES}{}/", self.peer)).await?;
        all.sort_by_key(|stored| stored.revision);
        // It has ended with a session, or an earlier holder of the volume has deleted it.
        let Some(own) = all.iter().position(|stored| stored.key == self.key) else {
            return self.enqueue().await.map(|()| Share { rate: None, pause: POLL });
        };
        let limit = LinkSettings::read(&self.store, &self.peer).await?.bandwidth_limit;
        let share = share_of(&Vec::from_iter(all.iter().map(|stored| stored.value)), own, limit);
        if share.rate.is_some() && self.own.takes_turns && self.turn_begun.get().is_none() {
            self.turn_begun.set(Some(monotonic()));
        }
        Ok(share)
    }

    async fn enqueue(&self) -> Result<()> {
        self.turn_begun.set(None);
        Ok(self.store.commit(Batch::new().put_ephemeral(&self.key, &self.own)).await.map(drop)?)
    }

    /// Removes the transfer from the queue.
    pub async fn leave(&self) -> Result<(), cairn_service::Error> {
        if self.is_listed.get() {
            self.store.commit(Batch::new().delete(&self.key)).await?;
            self.is_listed.set(false);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn four_catch_ups_and_all_replications_divide_the_limit_and_the_others_wait() {
        let all = [true, true, false, true, true, true, false].map(|takes_turns| LinkUse { takes_turns });
        let rates = |limit| Vec::from_iter((0..all.len()).map(|own| share_of(&all, own, limit).rate));
        assert_eq!(rates(600), [Some(100), Some(100), Some(100), Some(100), Some(100), None, Some(100)]);
        assert_eq!(rates(0)[4..6], [Some(0), None]);
        assert_eq!(
            share_of(&[LinkUse { takes_turns: true }; 256], 255, 0),
            Share { rate: None, pause: POLL_PAUSE_MAX }
        );
    }
}
