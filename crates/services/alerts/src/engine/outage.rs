//! Reports that the metadata servers do not answer, when neither the store nor a leader is available.
//!
//! Every instance keeps the channels, the silences and the list of instances in memory. During an outage, the first
//! instance of that list that still responds sends the alert, and later the OK. Instances that cannot reach each other
//! each send their own: a duplicate is better than no message.

use super::{BACKOFF, Engine};
use crate::Alert;
use crate::channel::Channel;
use crate::deliver::{self, Message};
use crate::records::{self, INSTANCES, Instance, Settings};
use crate::rules::{OUTAGE, outage_alert_in};
use cairn_ha::hosts::{STAGE_KEY, stage};
use cairn_ha::model::Stage;
use cairn_macros::boxed;
use cairn_service::{Backoff, Batch, Duty, Error, Subscription};
use cairn_wire::mds::Severity;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const PROBE_PERIOD: Duration = Duration::from_secs(5);
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// Hold time of the OK: the metadata servers must answer for the hold time of the rule, or for this long.
const SETTLE_SECONDS_MAX: u64 = 30;
/// Attempts to deliver the OK, which take about an hour.
const ATTEMPTS_MAX: u32 = 36;
const SECOND: Duration = Duration::from_secs(1);

/// What an instance needs to know during an outage.
#[derive(Default)]
struct Memory {
    settings: Settings,
    instances: BTreeMap<String, Instance>,
    /// How far `cluster stop` has come.
    stage: Option<Stage>,
}

struct Watcher<'a> {
    engine: &'a Engine,
    id: String,
    memory: Memory,
    /// Counted in ticks, so that the time for which this process was suspended does not count.
    unanswered_seconds: u64,
    reason: String,
    /// The alert that this instance is sending. The sender signals the end of the outage.
    report: Option<(Alert, watch::Sender<()>)>,
    answered_since: Option<tokio::time::Instant>,
}

/// Runs until the client stops.
#[boxed]
pub async fn watch(engine: &Engine) {
    let id = crate::random_id();
    let memory = Memory::default();
    let reason = String::new();
    let mut watcher = Watcher { engine, id, memory, unanswered_seconds: 0, reason, report: None, answered_since: None };
    let mut changes = None;
    let mut is_stale = true;
    // A probe that gets no answer is what this is looking for, so it is never abandoned.
    let duty = Duty::new("outage-watch", "could not read the alert settings", Backoff::fixed(SECOND)).uninterruptible();
    loop {
        let outcome = {
            let mut probe = std::pin::pin!(duty.step(probe(engine, watcher.id.clone(), &mut changes, is_stale)));
            loop {
                match timeout(SECOND, &mut probe).await {
                    Ok(outcome) => break outcome,
                    Err(_) => watcher.unanswered().await,
                }
            }
        };
        match outcome {
            Ok(memory) => {
                if let Some(memory) = memory {
                    watcher.remember(memory);
                }
                is_stale = false;
                watcher.answered();
            }
            Err(Error::Stopped) => return,
            Err(error) if error.is_unavailable() => {
                watcher.reason = error.to_string();
                let pause = duty.note_failure("", &error);
                watcher.unanswered().await;
                sleep(pause).await;
                continue;
            }
            Err(error) => {
                duty.note_failure("", &error);
                watcher.answered();
            }
        }
        let period = if watcher.report.is_some() { SECOND } else { PROBE_PERIOD };
        is_stale |= timeout(period, settings_changed(&mut changes)).await.is_ok();
    }
}

async fn settings_changed(changes: &mut Option<Subscription>) {
    let keys = || Settings::PREFIXES.iter().chain([&INSTANCES, &STAGE_KEY]);
    while let Some(subscription) = changes {
        match subscription.next().await {
            Ok(changed) if keys().any(|it| changed.touches(it)) => return,
            Ok(_) => {}
            Err(_) => break,
        }
    }
    std::future::pending().await
}

/// Makes a read that needs a quorum, registers this instance if it is not registered, and reloads a stale memory.
async fn probe(
    engine: &Engine,
    id: String,
    changes: &mut Option<Subscription>,
    is_stale: bool,
) -> Result<Option<Memory>, Error> {
    if changes.is_none() {
        *changes = Some(engine.handle.subscribe().await?);
    }
    let store = engine.handle.store();
    let key = format!("{INSTANCES}{id}");
    if store.get::<Instance>(&key).await?.is_none() {
        store.commit(Batch::new().put_ephemeral(key, &engine.instance)).await?;
    }
    if !is_stale {
        return Ok(None);
    }
    let settings = Settings::load(&store).await?;
    let instances = records::by_name(&store, INSTANCES).await?;
    Ok(Some(Memory { settings, instances, stage: stage(&store).await? }))
}

impl Watcher<'_> {
    fn remember(&mut self, memory: Memory) {
        let counts = |it: &Memory| (it.settings.channels.len(), it.instances.len());
        if counts(&memory) != counts(&self.memory) {
            let (channels, instances) = counts(&memory);
            tracing::info!("alert channels: {channels}, management instances: {instances}");
        }
        self.memory = memory;
    }

    async fn unanswered(&mut self) {
        self.unanswered_seconds += 1;
        self.answered_since = None;
        // An election takes a second or two.
        if self.report.is_some() || self.unanswered_seconds < self.memory.settings.hold_seconds(OUTAGE).max(3) {
            return;
        }
        let engine = self.engine;
        let now = crate::now();
        let reason = if self.reason.is_empty() { "requests get no reply" } else { &self.reason };
        let since = now.saturating_sub(self.unanswered_seconds);
        let alert = outage_alert_in(self.memory.stage, &engine.cluster, &engine.instance.host, reason, since);
        if self.memory.settings.is_silenced(&alert, now) || self.is_preceded().await {
            return;
        }
        tracing::error!("the metadata servers do not answer: {reason}");
        let ongoing = watch::Sender::new(());
        for channel in self.memory.settings.channels.iter().filter(|channel| channel.value.enabled) {
            tokio::spawn(notify(engine.clone(), channel.value.clone(), alert.clone(), ongoing.subscribe()));
        }
        self.report = Some((alert, ongoing));
    }

    /// True when an instance that comes before this one is alive.
    async fn is_preceded(&self) -> bool {
        let own = &self.engine.instance;
        // A loopback address of another host, or the address of an earlier process, would lead back to this host.
        let is_peer =
            |it: &&Instance| it.address != own.address && (it.host == own.host || !it.address.ip().is_loopback());
        let earlier = self.memory.instances.range(..self.id.clone()).map(|(_, instance)| instance).filter(is_peer);
        let probes: Vec<_> = earlier.map(|peer| timeout(PEER_TIMEOUT, responds(peer.address))).collect();
        futures::future::join_all(probes).await.iter().any(|outcome| matches!(outcome, Ok(Ok(()))))
    }

    fn answered(&mut self) {
        self.unanswered_seconds = 0;
        self.reason = String::new();
        let since = *self.answered_since.get_or_insert_with(tokio::time::Instant::now);
        let has_settled =
            since.elapsed().as_secs() >= self.memory.settings.hold_seconds(OUTAGE).min(SETTLE_SECONDS_MAX);
        if let Some((alert, ongoing)) = self.report.take_if(|_| has_settled) {
            ongoing.send_replace(());
            let text =
                format!("alert {OUTAGE} is resolved; it began at {}: {}", crate::utc(alert.since), alert.summary);
            let engine = self.engine.clone();
            tokio::spawn(async move {
                let logged =
                    engine.handle.store().commit(Batch::new().event(Severity::Warning, "ALR-1003", text)).await;
                engine.delivery.note("the event about the outage", &logged);
            });
        }
    }
}

/// The kernel accepts connections for a process that hangs, so this waits for a reaction. An HTTPS server reacts by
/// closing the connection.
async fn responds(address: std::net::SocketAddr) -> io::Result<()> {
    let mut stream = tokio::net::TcpStream::connect(address).await?;
    stream.write_all(b"HEAD / HTTP/1.0\r\n\r\n").await?;
    let _ = stream.read(&mut [0]).await;
    Ok(())
}

/// Sends the alert while the outage lasts, and the OK after it if the alert has reached anybody.
async fn notify(engine: Engine, channel: Channel, alert: Alert, mut ongoing: watch::Receiver<()>) {
    let mut sending = Sending::to(&channel);
    let mut has_ended = None;
    while has_ended.is_none()
        && let Some(pause) = sending.attempt(&engine, &alert).await
    {
        has_ended = timeout(pause, ongoing.changed()).await.ok();
    }
    let ended = match has_ended {
        Some(ended) => ended,
        None => ongoing.changed().await,
    };
    // The sender is dropped without a signal when this instance stops during the outage.
    if ended.is_err() || !sending.has_reached_some {
        return;
    }
    let mut sending = Sending::to(&channel);
    let ok = records::resolved(&alert, crate::now());
    while sending.attempts < ATTEMPTS_MAX
        && let Some(pause) = sending.attempt(&engine, &ok).await
    {
        sleep(pause).await;
    }
}

/// One message on its way. The channel has only the recipients who have yet to get it.
struct Sending {
    channel: Channel,
    attempts: u32,
    has_reached_some: bool,
}

impl Sending {
    fn to(channel: &Channel) -> Self {
        Self { channel: channel.clone(), attempts: 0, has_reached_some: false }
    }

    /// Returns the pause before the next attempt, if one is needed.
    async fn attempt(&mut self, engine: &Engine, alert: &Alert) -> Option<Duration> {
        self.attempts += 1;
        let name = self.channel.name.clone();
        let pause = BACKOFF.pause(self.attempts);
        match deliver::send(&self.channel, Message::new(&engine.cluster, &name, vec![alert.clone()])).await {
            Ok(receipt) => {
                engine.note_sent(&name, receipt.error.as_deref());
                self.has_reached_some = true;
                self.channel.to = receipt.deferred;
                (!self.channel.to.is_empty()).then_some(pause)
            }
            Err(failure) => {
                engine.note_sent(&name, Some(&failure.error));
                Some(pause.max(failure.retry_after))
            }
        }
    }
}
