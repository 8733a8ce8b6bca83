//! The part of an agent that keeps the configuration on each target current.
//!
//! One agent holds the claim of a target. After a failure it gives that up, since another host may have the key or the
//! mount. The claim only saves work: two writers do no harm.

use super::document::Configuration;
use super::status::{self, CLAIMS};
use crate::Result;
use crate::targets::{self, BackupTarget};
use cairn_admin::Local;
use cairn_admin::locks::Mark;
use cairn_records::backups::TARGETS;
use cairn_service::{Backoff, Batch, Duty, Handle, Store};
use futures::FutureExt;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Changes of access and of keys are saved at once, and so is everything whenever data is backed up.
const TRIGGERS: [&str; 6] =
    ["users/", "tokens/", "s3/users/", cairn_export::keys::KEYS, cairn_admin::backup_jobs::QUEUE, CLAIMS];
/// Other changes are found within this time.
const COMPARE_EVERY: Duration = Duration::from_secs(60);
const READ_BACK_EVERY: Duration = Duration::from_secs(3600);
const FAILURE_PAUSE: Duration = Duration::from_secs(15);
/// After a round it rests so many times as long as the round took, within these bounds.
const REST_FACTOR: u32 = 10;
const REST_MIN: Duration = Duration::from_millis(200);
const REST_MAX: Duration = Duration::from_secs(10);

pub(crate) async fn run(local: &Local) -> ! {
    let backoff = Backoff::fixed(Duration::from_secs(1));
    let duty = Duty::new("backup-configuration", "could not back up the configuration", backoff);
    duty.run(|| follow_targets(local, &duty)).await
}

/// Returns when a target has changed. Each has a loop of its own, so one that hangs holds up no other.
async fn follow_targets(local: &Local, duty: &Duty) -> Result<()> {
    let handle = Handle::attach(&local.client, &local.cluster);
    let mut changes = handle.subscribe_keys(&[TARGETS]).await?;
    let mut targets = duty.step(targets::list(&handle.store())).await?;
    targets.retain(BackupTarget::takes_configuration);
    let writers = targets.iter().map(|target| Writer { local, store: handle.store(), target, saved: None });
    let loops = futures::future::try_join_all(writers.map(|writer| Box::pin(writer.follow(&handle))));
    tokio::select! {
        changed = changes.key_changed(TARGETS) => Ok(changed?),
        Err(error) = loops => Err(error),
    }
}

struct Writer<'a> {
    local: &'a Local,
    store: Store,
    target: &'a BackupTarget,
    saved: Option<Saved>,
}

/// What the target was last found to have.
struct Saved {
    backup: String,
    content: Configuration,
    confirmed: Instant,
}

impl Writer<'_> {
    async fn follow(mut self, handle: &Handle) -> Result<!> {
        let mut changes = handle.subscribe_keys(&TRIGGERS).await?;
        let claim = format!("{CLAIMS}{}", self.target.name);
        loop {
            // This round covers all changes so far.
            while changes.next().now_or_never().transpose()?.is_some() {}
            let begun = Instant::now();
            if self.acquire(&claim).await?
                && let Err(error) = self.save_if_changed().await
            {
                tracing::warn!("could not back up the configuration to {}: {error}", self.target.name);
                self.saved = None;
                let now = self.local.clock().await?.present_time();
                status::record_failure(&self.store, &self.target.name, error.to_string(), now).await?;
                self.store.commit(Batch::new().delete(&claim)).await?;
                sleep(FAILURE_PAUSE).await;
                continue;
            }
            sleep((begun.elapsed() * REST_FACTOR).clamp(REST_MIN, REST_MAX)).await;
            let triggered = async {
                while let Ok(changed) = changes.next().await {
                    if TRIGGERS.iter().any(|prefix| changed.touches(prefix)) {
                        break;
                    }
                }
            };
            let _ = timeout(COMPARE_EVERY, triggered).await;
        }
    }

    async fn acquire(&self, claim: &str) -> Result<bool> {
        if let Some(stored) = self.store.get::<Mark>(claim).await? {
            return Ok(stored.owner == self.local.client.session());
        }
        match self.store.commit(Batch::new().expect(claim, 0).put_ephemeral(claim, &Mark {})).await {
            Ok(_) => Ok(true),
            Err(cairn_service::Error::Conflict { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    async fn save_if_changed(&mut self) -> Result<()> {
        let content = Box::pin(Configuration::collect(self.local, &self.target.name)).await?;
        let status = status::read(&self.store, &self.target.name).await?;
        let is_current = self.saved.as_ref().is_some_and(|saved| {
            let is_newest = status.backup.as_ref() == Some(&saved.backup) && status.failure.is_none();
            is_newest && saved.content == content && saved.confirmed.elapsed() < READ_BACK_EVERY
        });
        if !is_current {
            let id = Box::pin(super::ensure_stored(self.local, self.target, &content)).await?;
            self.saved = Some(Saved { backup: id.to_string(), content, confirmed: Instant::now() });
        }
        Ok(())
    }
}
