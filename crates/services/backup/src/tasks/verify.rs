//! Reads every object of a backup, as a restore would.

use super::Attempt;
use crate::format::{BackupId, Manifest, Part, SEGMENT_SIZE};
use crate::objects::Objects;
use crate::storage::REQUESTS_MAX;
use crate::{Error, Result, archive, checks, keys, presence, tree};
use cairn_admin::Local;
use cairn_admin::backup_jobs::BackupJob;
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Damaged objects that the error names. The agent's log has all.
const NAMED_MAX: usize = 10;

#[derive(Default, Serialize, Deserialize)]
struct Checkpoint {
    offset: u64,
    damaged: u64,
    named: Vec<String>,
}

pub(super) async fn run(attempt: &Attempt, backup: &BackupId) -> Result<()> {
    let repository = attempt.repository().await?;
    let manifest = repository.manifest(backup).await?;
    let objects = keys::objects_of(&attempt.local, &repository.storage, &manifest, attempt.job.bandwidth_limit).await?;
    if backup.series.kind.is_volume() {
        read_volume(attempt, &objects, &manifest).await?;
    } else {
        archive::verify(attempt, &objects, &manifest, attempt.checkpoint().unwrap_or_default()).await?;
        // A restore passes over the pages that only the next backup needs.
        presence::check(&repository.storage, &objects, &manifest).await?;
    }
    if manifest.lacking() > 0 {
        attempt.remark(format!("it is partial, and lacks {} item(s)", manifest.lacking()));
    }
    // A new cluster would need the keys too.
    for id in manifest.key.iter().chain(&manifest.settings.encryption_key) {
        if backup.series.is_own(&attempt.local) {
            keys::publish(attempt, &repository.storage, &backup.series, id).await?;
        }
        keys::fetch(&repository.storage, &backup.series, id).await?;
    }
    checks::record(attempt, backup, None).await
}

async fn read_volume(attempt: &Attempt, objects: &Objects, manifest: &Manifest) -> Result<()> {
    let backup = &manifest.id;
    let root = objects.root(manifest.root).await?;
    let total = manifest.data_size;
    let mut checkpoint = attempt.checkpoint::<Checkpoint>().unwrap_or_default();
    let mut done = attempt.done();
    attempt.save(done, total, &checkpoint).await?;
    let read = async |found: Result<(u64, Vec<Part>)>| {
        let (segment, parts) = match found {
            Ok(found) => found,
            Err(error) => return (None, vec![(None, Err(error))]),
        };
        let mut sizes = Vec::new();
        for part in parts {
            let runs = objects.data(segment, part).await;
            sizes.push((Some(part.object), runs.map(|runs| runs.iter().map(|it| it.1.len() as u64).sum::<u64>())));
        }
        (Some((segment + 1) * SEGMENT_SIZE), sizes)
    };
    let segments = tree::segments(objects, &root, checkpoint.offset);
    let mut checked = Box::pin(segments.map(&read).buffered(REQUESTS_MAX));
    // Several segments can share an object.
    let mut reported = BTreeSet::new();
    while let Some((end, sizes)) = checked.next().await {
        for (object, size) in sizes {
            match size {
                Err(Error::Damaged(_)) if object.is_some_and(|object| !reported.insert(object)) => {}
                Err(Error::Damaged(why)) => {
                    tracing::warn!("backup {backup}: {why}");
                    checkpoint.damaged += 1;
                    checkpoint.named.extend((checkpoint.named.len() < NAMED_MAX).then_some(why));
                }
                size => done += size?,
            }
        }
        if let Some(end) = end.filter(|_| attempt.is_checkpoint_due()) {
            checkpoint.offset = end;
            attempt.save(done, total, &checkpoint).await?;
        }
    }
    let Checkpoint { damaged, named, .. } = checkpoint;
    if damaged > 0 {
        return Err(Error::Damaged(format!("{damaged} object(s) of backup {backup} are bad: {}", named.join("; "))));
    }
    Ok(())
}

/// A job that verifies one backup of a volume with this name.
pub(crate) fn job(local: &Local, target: &str, backup: &BackupId, name: &str, bandwidth_limit: u64) -> BackupJob {
    let subject = if name == backup.to_string() { name.to_owned() } else { format!("{name} ({backup})") };
    let job = super::job(local, target, &backup.series, name, &super::Task::Verify { backup: backup.clone() });
    BackupJob { subject, bandwidth_limit, ..job }
}
