//! The leader's loop: looks at the cluster, stores the alerts, and tells the couriers.

use super::Engine;
use super::courier::{Courier, Situation};
use super::tracker::{Moment, Tracker, Transition};
use crate::observer::Observer;
use crate::records::{self, ACTIVE, SILENCES, Settings};
use crate::{Alert, Severity};
use cairn_macros::boxed;
use cairn_service::{Batch, Changes, Duty, Error, Store};
use cairn_wire::mds::Severity as EventSeverity;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

/// The rules run after each relevant change of the metadata, but within these bounds. Space, chunk states and figures
/// change without notice.
const PERIOD_MIN: Duration = Duration::from_secs(1);
const PERIOD_MAX: Duration = Duration::from_secs(5);
/// Keeps a transaction well within its limits.
const TRANSITIONS_MAX: usize = 64;

/// Runs for one term. `fence` commits only during that term.
#[boxed]
pub async fn run(engine: &Engine, duty: &Duty, fence: Batch) -> Result<(), Error> {
    let store = engine.handle.store();
    let start = Instant::now();
    let mut changes = engine.handle.subscribe().await?;
    let mut tracker = Tracker::new(records::by_name(&store, ACTIVE).await?);
    let mut observer = Observer::default();
    let mut settings = Settings::load(&store).await?;
    let mut couriers = Couriers::default();
    loop {
        let step = duty.begin_step();
        let view = observer.look(&engine.handle, (engine.figures)()).await?;
        let now = Moment { elapsed: start.elapsed(), wall: crate::now() };
        let transitions = tracker.step(now, view, &settings);
        for part in transitions.chunks(TRANSITIONS_MAX) {
            store.commit(part.iter().fold(fence.clone(), record)).await?;
        }
        remove_expired(&store, &fence, &mut settings, now.wall).await?;
        couriers.update(engine, &fence, &settings, tracker.active(), now.wall);
        duty.note_success("");
        drop(step);

        let earliest = start + now.elapsed + PERIOD_MIN;
        let latest = now.elapsed + PERIOD_MAX;
        let mut next = earliest.max(start + tracker.next_due().map_or(latest, |due| due.min(latest)));
        let mut is_stale = false;
        while let Ok(changed) = tokio::time::timeout_at(next, changes.next()).await {
            let changed: Arc<Changes> = changed?;
            is_stale |= Settings::PREFIXES.iter().any(|prefix| changed.touches(prefix));
            if observer.note(&changed) || is_stale {
                next = earliest;
            }
            if Instant::now() >= next {
                break;
            }
        }
        if is_stale {
            settings = Settings::load(&store).await?;
        }
    }
}

fn record(batch: Batch, transition: &Transition) -> Batch {
    let key = |alert: &Alert| format!("{ACTIVE}{}", alert.id);
    match transition {
        Transition::Raised(alert) => {
            let level =
                if alert.severity >= Severity::Critical { EventSeverity::Error } else { EventSeverity::Warning };
            let text = format!("alert {} is {}: {}", alert.id, alert.severity.label(), alert.summary);
            batch.put(key(alert), alert).event(level, "ALR-1001", text)
        }
        Transition::Rewritten(alert) => batch.put(key(alert), alert),
        Transition::Resolved(alert) => {
            batch.delete(key(alert)).event(EventSeverity::Info, "ALR-1002", format!("alert {} is resolved", alert.id))
        }
    }
}

async fn remove_expired(store: &Store, fence: &Batch, settings: &mut Settings, now: u64) -> Result<(), Error> {
    let expired: Vec<_> = settings.silences.extract_if(.., |silence| silence.until <= now).collect();
    for part in expired.chunks(TRANSITIONS_MAX) {
        store.commit(part.iter().fold(fence.clone(), |batch, it| batch.delete(format!("{SILENCES}{}", it.id)))).await?;
    }
    Ok(())
}

/// One task for each channel. Dropping this stops them.
#[derive(Default)]
struct Couriers {
    tasks: JoinSet<()>,
    situation: watch::Sender<Situation>,
    /// By the revision of the channel, so that a channel that was changed is tried again at once.
    running: BTreeMap<(String, u64), AbortHandle>,
}

impl Couriers {
    fn update(
        &mut self,
        engine: &Engine,
        fence: &Batch,
        settings: &Settings,
        active: &BTreeMap<String, Alert>,
        now: u64,
    ) {
        let marked = |(id, alert): (&String, &Alert)| (id.clone(), (alert.clone(), settings.is_silenced(alert, now)));
        let situation: Situation = Arc::new(active.iter().map(marked).collect());
        if *self.situation.borrow() != situation {
            self.situation.send_replace(situation);
        }
        let mut obsolete = std::mem::take(&mut self.running);
        for channel in settings.channels.iter().filter(|channel| channel.value.enabled) {
            let key = (channel.key.clone(), channel.revision);
            let task = obsolete.remove(&key).filter(|task| !task.is_finished()).unwrap_or_else(|| {
                let courier = Courier { engine: engine.clone(), fence: fence.clone(), channel: channel.clone() };
                self.tasks.spawn(courier.run(self.situation.subscribe()))
            });
            self.running.insert(key, task);
        }
        obsolete.values().for_each(AbortHandle::abort);
        while self.tasks.try_join_next().is_some() {}
    }
}
