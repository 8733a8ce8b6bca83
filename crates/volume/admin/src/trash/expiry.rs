//! Purges the volumes whose time in the trash is up. Every agent and management instance runs this.

use super::{PREFIX, TrashRecord, contains, purge, roles, store};
use crate::locks::Mark;
use crate::recovered::Table;
use crate::{Error, Local, Result, volumes};
use cairn_env_real::{clock, runtime};
use cairn_macros::boxed;
use cairn_records::csi::directories::{self, Owned, Trashed};
use cairn_service::{Backoff, Batch, Duty, Handle, Record, Stored};
use cairn_types::{Timestamp, VolumeId};
use cairn_wire::envelope;
use cairn_wire::mds::Severity;
use cairn_wire::mds::safeguards::{PROTECTIONS, purge_key};
use std::time::Duration;

/// Waits are capped, because the wall clock may be stepped meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
/// The backoff between attempts to purge overdue volumes.
const SWEEP_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// How long the record of a volume outside the trash is kept, because its rename may still be in flight.
const RENAME_GRACE: Duration = Duration::from_secs(600);

/// The subject under which failures to purge are noted.
const PURGING: &str = "purge";

/// Expires the trash for as long as it is polled. An empty trash causes it no work.
#[boxed]
pub async fn run_expiry(handle: Handle) {
    let duty = Duty::new("trash", "could not expire the trash", Backoff::fixed(RETRY_PAUSE_MIN)).uninterruptible();
    match duty.run(|| watch(&handle, &duty)).await {}
}

/// Keeps all that is in the trash of a recovered table, because it may have been restored and used since the backup.
/// Returns its names.
pub(crate) fn end_expiry(table: &mut Table) -> Vec<String> {
    let is_purging = |id: &str| id.parse().is_ok_and(|id| table.contains_key(&purge_key(VolumeId(id))));
    let mut names = Vec::new();
    let mut changed = Table::new();
    for (key, value) in table.iter() {
        if key.strip_prefix(PREFIX).is_some_and(|id| !is_purging(id))
            && let Ok(old) = envelope::decode::<TrashRecord>(value, TrashRecord::VERSION)
        {
            names.push(old.name.clone());
            let kept = TrashRecord { expires_ns: Timestamp::MAX, ..old };
            changed.insert(key.clone(), envelope::encode(TrashRecord::VERSION, &kept));
        } else if let Some(path) = key.strip_prefix(directories::PREFIX).filter(|path| Trashed::parse(path).is_some())
            && let Ok(old) = envelope::decode::<Owned>(value, Owned::VERSION)
        {
            names.push(path.to_owned());
            changed.insert(key.clone(), envelope::encode(Owned::VERSION, &Owned { is_recovered: true, ..old }));
        }
    }
    table.extend(changed);
    names
}

/// Sweeps if a volume is overdue. Returns either the time left until the first expiry or, after a sweep, the next
/// expiry.
async fn sweep_if_due(handle: &Handle, duty: &Duty) -> Result<(Option<Duration>, Option<Timestamp>)> {
    let first = handle.store().list::<TrashRecord>(PREFIX).await?.iter().map(|stored| stored.value.expires_ns).min();
    match first.map(|end| end.saturating_since(clock::wall())) {
        Some(Duration::ZERO) => {
            let (next, purged) = handle.run(async |local: Local| sweep(&local).await).await?;
            duty.note(PURGING, &purged);
            Ok((None, Some(next)))
        }
        left => {
            duty.note_success(PURGING);
            Ok((left, None))
        }
    }
}

async fn watch(handle: &Handle, duty: &Duty) -> Result<()> {
    let mut changes = handle.subscribe_keys(&[PREFIX, PROTECTIONS]).await?;
    let mut sweeps = 0_u32;
    loop {
        let wait = match duty.step(sweep_if_due(handle, duty)).await? {
            (_, Some(next)) => {
                // Changes of the records do not start the next attempt any sooner.
                runtime::sleep(RETRY_PAUSE_MIN).await;
                sweeps = sweeps.saturating_add(1);
                Some(SWEEP_BACKOFF.pause(sweeps).min(next.saturating_since(clock::wall())))
            }
            (left, None) => {
                sweeps = 0;
                left.map(|left| left.min(WAIT_MAX))
            }
        };
        let changed = async {
            loop {
                let changed = changes.next().await?;
                if changed.touches(PREFIX) || changed.touches(PROTECTIONS) {
                    return Ok::<_, cairn_service::Error>(());
                }
            }
        };
        match wait {
            Some(wait) => runtime::timeout(wait, changed).await.unwrap_or(Ok(()))?,
            None => changed.await?,
        }
    }
}

/// Purges all overdue volumes. Returns the next expiry time, and the last failure. A refusal, as for a protected
/// snapshot, is not a failure.
async fn sweep(local: &Local) -> Result<(Timestamp, Result<()>)> {
    let mut purged = Ok(());
    let records = store(local).list::<TrashRecord>(PREFIX).await?;
    let clock = local.clock().await?;
    let now = clock::wall();
    let (overdue, later): (Vec<_>, Vec<_>) = records.iter().partition(|stored| stored.value.expires_ns <= now);
    if clock.allows_expiry("the expiry of the trash") {
        for stored in
            overdue.into_iter().filter(|stored| clock.expiry_time().is_ok_and(|now| stored.value.expires_ns <= now))
        {
            if let Err(error) = expire(local, stored).await {
                tracing::info!("volume {} stays in the trash for now: {error}", stored.value.name);
                if !matches!(error, Error::Refused(_) | Error::Used(_) | Error::InUse { .. }) {
                    purged = Err(error);
                }
            }
        }
    }
    Ok((later.iter().map(|stored| stored.value.expires_ns).min().unwrap_or(Timestamp::MAX), purged))
}

async fn expire(local: &Local, stored: &Stored<TrashRecord>) -> Result<()> {
    let Ok(volume) = stored.key[PREFIX.len()..].parse().map(VolumeId) else { return Ok(()) };
    let store = store(local);
    let record = &stored.value;
    match local.cluster.volume(&volume.0.to_string()).await {
        Ok(info) if contains(&info) => {
            purge::run(local, &store, &info, record, stored.revision, "because its time was up").await
        }
        Ok(_) if clock::wall().abs_diff(record.deleted_ns) < RENAME_GRACE => Ok(()),
        Ok(_) if record.replica.is_some() => roles::give_back(local, &store, volume, Batch::new()).await,
        Ok(_) => purge::forget(&store, volume, stored.revision, Batch::new()).await,
        Err(error) if error.is_not_found() => {
            let mut batch = Batch::new();
            if store.get::<Mark>(&purge_key(volume)).await?.is_some() {
                let text = format!("volume {} (id {}) was purged from the trash", record.name, volume.0);
                batch = batch.event(Severity::Info, "VOL-1003", text);
            }
            volumes::delete_records(local, volume).await?;
            purge::forget(&store, volume, stored.revision, batch).await
        }
        Err(error) => Err(error.into()),
    }
}
