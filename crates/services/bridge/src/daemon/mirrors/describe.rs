//! Has secondaries follow the names and tags of their primaries.

use super::Mirrors;
use crate::mirror::message::Action;
use crate::mirror::records::{Pair, Verification};
use crate::mirror::unmirrored;
use cairn_admin::{Error, Result, volumes};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, sleep, timeout};
use cairn_peer::mirror::message::PairRequests;
use cairn_service::Change;
use cairn_types::Instant;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify};

/// The least time between two passes, and the time after one that has failed.
const PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// A description is repeated after this long, which undoes a change on the secondary.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// How long a command waits for the descriptions.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Most names of unmirrored volumes that a secondary keeps.
const UNMIRRORED_MAX: usize = 16;

/// What is described again when it changes.
#[derive(PartialEq, Eq)]
struct Facts {
    generation: u64,
    name: String,
    tags: BTreeMap<String, String>,
    unmirrored: Vec<String>,
    is_stalled: bool,
    verify_every_seconds: u64,
}

/// What a peer has accepted and when, by the id of the pair.
type Accepted = BTreeMap<String, (Facts, Instant)>;

#[derive(Default)]
pub(super) struct Descriptions {
    peers: RefCell<BTreeMap<String, Rc<Mutex<Accepted>>>>,
    /// For each primary, a disk of its machine that is not mirrored with it.
    unmirrored: RefCell<BTreeMap<u64, Option<String>>>,
    pub are_due: Notify,
}

impl Descriptions {
    pub fn unmirrored_disk(&self, pair: &Pair) -> Option<String> {
        if pair.side.is_primary() {
            return self.unmirrored.borrow().get(&pair.volume).cloned().flatten();
        }
        pair.unmirrored.first().cloned()
    }
}

impl Mirrors {
    pub(super) async fn keep_describing(&self) -> Result<()> {
        let mut changes = self.site.handle.subscribe().await?;
        loop {
            sleep(PAUSE).await;
            let listed = self.disks.listed.borrow().clone();
            let peers: BTreeSet<_> = listed.iter().filter(|it| it.side.is_primary()).map(|it| &it.peer).collect();
            // This pass sees all that has changed so far.
            while let Some(changed) = futures::FutureExt::now_or_never(changes.next()) {
                changed?;
            }
            let mut wait = REPEAT_AFTER;
            let outcomes = futures::future::join_all(peers.iter().map(|peer| self.describe_to(peer))).await;
            for (peer, outcome) in peers.iter().zip(outcomes) {
                if let Err(error) = outcome {
                    self.duty.note_failure(&format!("the secondaries in peer {peer}"), &error);
                    wait = RETRY_PAUSE;
                }
            }
            let changed = async {
                loop {
                    let next = changes.next().await?;
                    if next.missed || next.changes.iter().any(|it| matches!(it.1, Change::Volume(_))) {
                        return Ok::<_, Error>(());
                    }
                }
            };
            tokio::select! {
                biased;
                () = self.descriptions.are_due.notified() => {}
                changed = timeout(wait, changed) => changed.unwrap_or(Ok(()))?,
            }
        }
    }

    /// Brings a peer up to date before the roles change. A failure does not keep them from changing.
    pub(in crate::daemon) async fn describe_now(&self, peer: &str) {
        let _ = timeout(WAIT_MAX, self.describe_to(peer)).await;
    }

    async fn describe_to(&self, peer: &str) -> Result<()> {
        let accepted = Rc::clone(self.descriptions.peers.borrow_mut().entry(peer.to_owned()).or_default());
        let site = &self.site;
        let mut accepted = accepted.lock().await;
        let pairs = Pair::all(&site.store).await?;
        let catalog = volumes::list(&site.cluster).await?;
        accepted.retain(|_, (_, time)| since(*time) < REPEAT_AFTER);
        let mut open = None;
        let mut outcome = Ok(());
        for pair in pairs.iter().filter(|it| it.peer == peer && it.side.may_serve()) {
            let found = catalog.0.iter().zip(&catalog.1).find(|it| it.0.volume == pair.volume());
            let Some((info, details)) = found else { continue };
            let verification = site.store.get::<Verification>(&pair.keys().verification).await?;
            let facts = Facts {
                verify_every_seconds: verification.map_or(0, |it| it.value.every_seconds),
                generation: pair.side.generation,
                name: info.name.clone(),
                tags: details.tags.clone(),
                unmirrored: unmirrored(pair, &pairs, &catalog),
                is_stalled: self.is_primary_stalled(pair),
            };
            self.descriptions.unmirrored.borrow_mut().insert(pair.volume, facts.unmirrored.first().cloned());
            if accepted.get(&pair.id).is_some_and(|it| it.0 == facts) {
                continue;
            }
            accepted.remove(&pair.id);
            let link = match open.take() {
                Some(link) => link,
                None => site.connect(&site.peer(peer).await?).await?,
            };
            let mut volume = Box::new(site.describe(&site.tracked(info).await?).await?);
            // A suffix that it got only because its name is taken here does not travel back.
            let plain = info.name.strip_suffix(&format!(".{}", site.peer(peer).await?.name));
            if let Some(plain) = plain.filter(|plain| catalog.0.iter().any(|it| it.name == *plain)) {
                plain.clone_into(&mut volume.name);
            }
            let action = Action::Describe {
                volume,
                unmirrored: facts.unmirrored.clone(),
                is_stalled: facts.is_stalled,
                verify_every_seconds: facts.verify_every_seconds,
            };
            match open.insert(link).call(&pair.request(action)).await {
                Ok(_) => drop(accepted.insert(pair.id.clone(), (facts, monotonic()))),
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Records what a primary has told its secondary about its machine and its storage.
    pub(in crate::daemon) async fn note_description(
        &self,
        pair: &Pair,
        mut unmirrored: Vec<String>,
        is_stalled: bool,
    ) -> Result<()> {
        if pair.side.is_primary() {
            return Err(Error::Refused(format!("volume {} is the primary", pair.name)));
        }
        self.secondary(pair.volume()).is_primary_stalled.set(is_stalled);
        unmirrored.retain(|name| cairn_peer::peers::check_text(name).is_ok());
        unmirrored.truncate(UNMIRRORED_MAX);
        if unmirrored != pair.unmirrored {
            let change =
                |now: Option<Pair>| Ok::<_, Error>(now.map(|now| Pair { unmirrored: unmirrored.clone(), ..now }));
            self.site.store.update(&pair.keys().pair, change).await?;
        }
        Ok(())
    }
}
