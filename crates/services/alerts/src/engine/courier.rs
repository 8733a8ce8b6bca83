//! Keeps one channel informed.
//!
//! There is no queue. The store holds what the channel was last notified of, and a message is the difference between
//! that and the active alerts. A message takes three steps:
//!
//! 1. Set `sending`, in a transaction that only the leader can commit.
//! 2. Send.
//! 3. Store the outcome and clear `sending`. This needs no leadership, only that nobody has taken over the claim.
//!
//! A new leader that finds `sending` set waits for step 3. A message is repeated only if its sender dies or is cut off
//! between steps 2 and 3, or if the receiver takes it without confirming.
//!
//! Recipients whom a mail server defers get the message later, on their own, whenever there is no news for all.

use super::{BACKOFF, Engine, RETRY_PAUSE};
use crate::channel::Channel;
use crate::deliver::{self, Failure, Message, RETRY_AFTER_MAX, SEND_TIMEOUT};
use crate::records::{self, DELIVERY, Deferred, Delivery, deferred_prefix, notified_prefix};
use crate::{Alert, Severity};
use cairn_macros::boxed;
use cairn_service::{Batch, Error, Stored};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// Alerts in one message, which must be recorded in one transaction.
const ALERTS_MAX: usize = 100;
/// How long the claim of another sender is respected.
const CLAIM_TIMEOUT: Duration = SEND_TIMEOUT.saturating_add(Duration::from_secs(10));
const CLAIM_POLL_PERIOD: Duration = Duration::from_millis(500);

/// The active alerts by id, each with whether it is silenced.
pub type Situation = Arc<BTreeMap<String, (Alert, bool)>>;

/// What one attempt sends.
struct Parcel {
    alerts: Vec<Alert>,
    /// The recipients, if this is a repetition for those who were deferred.
    only_to: Option<Vec<String>>,
}

#[derive(Clone)]
pub struct Courier {
    pub engine: Engine,
    pub fence: Batch,
    pub channel: Stored<Channel>,
}

impl Courier {
    #[boxed]
    pub async fn run(self, mut situation: watch::Receiver<Situation>) {
        let mut repetitions = 0;
        loop {
            let pause = match self.round(&mut situation, &mut repetitions).await {
                Ok(()) => {
                    self.engine.delivery.note_success(&self.subject());
                    continue;
                }
                Err(Error::Stopped) => return,
                Err(error) => self.engine.delivery.note_failure(&self.subject(), &error),
            };
            sleep(pause).await;
        }
    }

    /// Names its work on the store in the failures of its duty.
    fn subject(&self) -> String {
        format!("the records of channel {}", self.channel.value.name)
    }

    fn delivery_key(&self) -> String {
        format!("{DELIVERY}{}", self.channel.value.name)
    }

    /// Waits until there is something to send, and makes one attempt. `repetitions` counts those for deferred
    /// recipients since the last news.
    async fn round(&self, situation: &mut watch::Receiver<Situation>, repetitions: &mut u32) -> Result<(), Error> {
        let store = self.engine.handle.store();
        let channel = &self.channel.value;
        let key = self.delivery_key();
        let duty = &self.engine.delivery;
        let (delivery, revision) = duty.step(self.await_claim()).await?;
        let asked = delivery.retry_at.map_or(0, |at| at.saturating_sub(crate::now()));
        sleep(Duration::from_secs(asked).min(RETRY_AFTER_MAX)).await;
        let notified = duty.step(records::by_name(&store, &notified_prefix(&channel.name))).await?;
        let deferred = duty.step(records::by_name(&store, &deferred_prefix(&channel.name))).await?;
        let mut deferred = repetition(deferred, *repetitions);
        let guarded = self.fence.clone().expect(&key, revision).expect(&self.channel.key, self.channel.revision);
        let due = Instant::now() + BACKOFF.pause(*repetitions + 1);
        let parcel = loop {
            let alerts = news(&situation.borrow_and_update(), &notified, channel.min_severity, crate::now());
            if !alerts.is_empty() {
                *repetitions = 0;
                break Parcel { alerts, only_to: None };
            }
            if delivery.failures > 0 || delivery.sending {
                let idle = Delivery { sending: false, failures: 0, ..delivery };
                return duty.step(store.commit(guarded.put(&key, &idle))).await.map(drop);
            }
            if let Some(parcel) = deferred.take_if(|_| Instant::now() >= due) {
                *repetitions += 1;
                break parcel;
            }
            duty.note_success(&self.subject());
            let changed = match deferred {
                Some(_) => timeout_at(due, situation.changed()).await.unwrap_or(Ok(())),
                None => situation.changed().await,
            };
            changed.map_err(|_| Error::Stopped)?;
        };
        // A task of its own, so that the outcome is stored even if this term ends meanwhile.
        let attempt = tokio::spawn(self.clone().attempt(guarded, delivery, parcel));
        if let failures @ 1.. = attempt.await.map_err(|_| Error::Stopped)?? {
            sleep(BACKOFF.pause(failures)).await;
        }
        Ok(())
    }

    /// The delivery record and its revision, once no other sender is at work.
    async fn await_claim(&self) -> Result<(Delivery, u64), Error> {
        let deadline = Instant::now() + CLAIM_TIMEOUT;
        loop {
            match self.engine.handle.store().get::<Delivery>(&self.delivery_key()).await? {
                Some(found) if found.value.sending && Instant::now() < deadline => sleep(CLAIM_POLL_PERIOD).await,
                found => return Ok(found.map(|found| (found.value, found.revision)).unwrap_or_default()),
            }
        }
    }

    /// Returns the number of consecutive failures.
    async fn attempt(self, guarded: Batch, before: Delivery, parcel: Parcel) -> Result<u32, Error> {
        let store = self.engine.handle.store();
        let mut channel = self.channel.value.clone();
        let key = self.delivery_key();
        if let Some(only_to) = &parcel.only_to {
            channel.to.retain(|recipient| only_to.contains(recipient));
            if channel.to.is_empty() {
                return store.commit(self.record(guarded, &parcel, &[])).await.map(|_| 0);
            }
        }
        let _in_flight = self.engine.sends.read().await;
        let _step = self.engine.delivery.begin_step();
        let claim = store.commit(guarded.put(&key, &Delivery { sending: true, ..before.clone() })).await?;
        let mut batch = Batch::new().expect(&key, claim);
        let message = Message::new(&self.engine.cluster, &channel.name, parcel.alerts.clone());
        let after = match deliver::send(&channel, message).await {
            Ok(receipt) => {
                batch = self.record(batch, &parcel, &receipt.deferred);
                Delivery { last_delivery: Some(crate::now()), last_error: receipt.error, ..Delivery::default() }
            }
            Err(Failure { error, retry_after }) => {
                // The present second has partly passed.
                let retry_at = (!retry_after.is_zero()).then(|| crate::now() + retry_after.as_secs() + 1);
                // A repetition has its own pauses, which must not delay news for the others.
                let failures = before.failures.saturating_add(parcel.only_to.is_none().into());
                Delivery { sending: false, failures, last_error: Some(error), retry_at, ..before }
            }
        };
        self.engine.note_sent(&channel.name, after.last_error.as_deref());
        let batch = batch.put(&key, &after);
        loop {
            match store.commit(batch.clone()).await {
                Err(error) if error.is_unavailable() => sleep(RETRY_PAUSE).await,
                outcome => return outcome.map(|_| after.failures),
            }
        }
    }

    /// Notes that a parcel has reached all its recipients but the `deferred` ones.
    fn record(&self, mut batch: Batch, parcel: &Parcel, deferred: &[String]) -> Batch {
        let name = &self.channel.value.name;
        for alert in &parcel.alerts {
            if parcel.only_to.is_none() {
                let key = format!("{}{}", notified_prefix(name), alert.id);
                batch = if alert.severity == Severity::Ok { batch.delete(key) } else { batch.put(key, alert) };
            }
            let key = format!("{}{}", deferred_prefix(name), alert.id);
            batch = match deferred {
                [] => batch.delete(key),
                to => batch.put(key, &Deferred { alert: alert.clone(), to: to.to_vec() }),
            };
        }
        batch
    }
}

/// The deferred alerts of one set of recipients. The sets take turns, so one that never accepts holds up no other.
fn repetition(deferred: BTreeMap<String, Deferred>, turn: u32) -> Option<Parcel> {
    let mut sets: BTreeMap<Vec<String>, Vec<Alert>> = BTreeMap::new();
    deferred.into_values().for_each(|it| sets.entry(it.to).or_default().push(it.alert));
    let index = (turn as usize).checked_rem(sets.len())?;
    let (to, mut alerts) = sets.into_iter().nth(index)?;
    alerts.truncate(ALERTS_MAX);
    Some(Parcel { alerts, only_to: Some(to) })
}

/// What a channel has yet to hear, the most severe first. It hears the end of every alert that it was notified of.
fn news(situation: &Situation, notified: &BTreeMap<String, Alert>, min_severity: Severity, now: u64) -> Vec<Alert> {
    let is_news = |alert: &&Alert| match notified.get(&alert.id) {
        Some(old) => old.severity != alert.severity,
        None => alert.severity >= min_severity,
    };
    let audible = situation.values().filter(|(_, is_silenced)| !is_silenced).map(|(alert, _)| alert);
    let ended = notified.values().filter(|alert| !situation.contains_key(&alert.id));
    let mut all: Vec<Alert> = audible.filter(is_news).cloned().collect();
    all.sort_by_key(|alert| std::cmp::Reverse(alert.severity));
    all.extend(ended.map(|alert| records::resolved(alert, now)));
    all.truncate(ALERTS_MAX);
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Severity::{Critical, Ok, Warning};
    use crate::fixtures::down_alert;

    #[test]
    fn a_channel_hears_each_change_that_is_not_silenced_or_below_its_severity() {
        let alert = |severity| Alert { severity, ..down_alert(1025) };
        // Active and whether silenced; last notified; the channel's minimum; the message.
        for (active, notified, minimum, expected) in [
            (Some((Warning, false)), None, Warning, Some(Warning)),
            (Some((Warning, false)), Some(Warning), Warning, None),
            (Some((Warning, true)), None, Warning, None),
            (Some((Warning, false)), None, Critical, None),
            (Some((Critical, false)), Some(Warning), Warning, Some(Critical)),
            (Some((Critical, true)), Some(Warning), Warning, None),
            (Some((Warning, false)), Some(Critical), Critical, Some(Warning)),
            (None, Some(Warning), Critical, Some(Ok)),
            (None, None, Warning, None),
        ] {
            let id = alert(Ok).id;
            let situation = active.map(|(severity, silenced)| (id.clone(), (alert(severity), silenced)));
            let before = notified.map(|severity| (id, alert(severity))).into_iter().collect();
            let found = news(&Arc::new(situation.into_iter().collect()), &before, minimum, 0);
            assert_eq!(found.first().map(|it| it.severity), expected, "{active:?} {notified:?} {minimum:?}");
        }
    }
}
