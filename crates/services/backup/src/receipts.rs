//! Remembers which volume, directory or bucket a whole restore has made from which backup. A name alone proves
//! nothing: an application may have made it again, or it may hold an older backup.

use crate::archive::reading::Checkpoint;
use crate::format::{Manifest, Series, SourceKind};
use crate::requests::BUCKET_PREFIX;
use crate::tasks::archive::buckets;
use crate::tasks::{Attempt, Task, restore};
use cairn_admin::directory_snapshots::names_within;
use cairn_admin::{Error, Local, Result, directories};
use cairn_env_real::clock;
use cairn_service::Record;
use cairn_types::{InodeId, Timestamp};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const PREFIX: &str = "backup-log/restored/";
/// The restores of one series that are remembered.
const RECEIPTS_MAX: usize = 32;
/// The shards have published the usage of a bucket by then.
const USAGE_DELAY_MAX: Duration = Duration::from_secs(60);

#[derive(Default, Serialize, Deserialize)]
struct Receipts {
    restores: Vec<Receipt>,
}

impl Record for Receipts {}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Receipt {
    /// The id of the volume or the bucket, or the inode of the directory.
    result: u64,
    /// The time in the id of the backup.
    backup_ns: Timestamp,
    restored_ns: Timestamp,
}

/// What has the name that a restore would give.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Absent,
    Restored,
    /// With words that follow "it".
    Other(String),
}

#[derive(Clone, Copy)]
struct Namesake {
    id: u64,
    is_empty: bool,
    is_original: bool,
}

fn key(local: &Local, series: &Series) -> String {
    format!("{PREFIX}{}", series.label(local))
}

/// Call it when a restore has written all that its backup holds. That of a part gets no receipt.
pub(crate) async fn record(attempt: &Attempt) -> crate::Result<()> {
    let task = Task::of(&attempt.job)?;
    let result = match task {
        Task::Restore(_) => restore::result(attempt),
        Task::RestoreDirectory(ref it) if it.within.is_empty() && it.fills_root() => Some(InodeId::ROOT.0),
        _ if task.restores_whole_backup() => {
            attempt.checkpoint::<Checkpoint>().and_then(|checkpoint| checkpoint.result)
        }
        _ => None,
    };
    let Some((backup, result)) = task.into_read().zip(result) else { return Ok(()) };
    let add = |old: Option<Receipts>| {
        let mut receipts = old.unwrap_or_default();
        receipts.restores.insert(0, Receipt { result, backup_ns: backup.time_ns, restored_ns: clock::wall() });
        receipts.restores.truncate(RECEIPTS_MAX);
        Ok(Some(receipts))
    };
    attempt.store.update(&key(&attempt.local, &backup.series), add).await.map(drop)
}

/// The ids of what was restored from a series, the latest first. They may have been deleted since.
pub(crate) async fn results(local: &Local, series: &Series) -> Result<Vec<u64>> {
    let stored = crate::store(local).get::<Receipts>(&key(local, series)).await?;
    Ok(stored.iter().flat_map(|stored| &stored.value.restores).map(|receipt| receipt.result).collect())
}

/// When a series was last restored.
pub(crate) async fn last_time(local: &Local, series: &Series) -> Result<Option<Timestamp>> {
    let stored = crate::store(local).get::<Receipts>(&key(local, series)).await?;
    Ok(stored.and_then(|stored| Some(stored.value.restores.first()?.restored_ns)))
}

/// Tells whether `name` is the result of a whole restore of `backup`.
pub(crate) async fn standing(local: &Local, backup: &Manifest, name: &str) -> Result<Standing> {
    let namesake = match find(local, &backup.id.series, name).await {
        Err(error) if error.is_not_found() => return Ok(Standing::Absent),
        found => found?,
    };
    let stored = crate::store(local).get::<Receipts>(&key(local, &backup.id.series)).await?;
    Ok(judge(backup, namesake, &stored.map(|stored| stored.value).unwrap_or_default(), clock::wall()))
}

async fn find(local: &Local, series: &Series, name: &str) -> Result<Namesake> {
    let (id, is_empty) = match series.kind {
        SourceKind::Volume => (local.cluster.volume(name).await?.volume.0, false),
        SourceKind::Directory => {
            let attr = directories::walk(local, &names_within(name.as_bytes())?, false).await?;
            (attr.inode.0, attr.size == 0)
        }
        SourceKind::Bucket => {
            let catalog = buckets(local);
            let bucket = catalog.refresh().await?.bucket(name.trim_start_matches(BUCKET_PREFIX)).await?;
            let id = bucket.ok_or_else(|| Error::NotFound(name.to_owned()))?.id;
            (id, catalog.usage().await?.get(&id).is_none_or(|usage| usage.objects == 0))
        }
    };
    Ok(Namesake { id, is_empty, is_original: series.is_own(local) && series.volume == id })
}

fn judge(backup: &Manifest, namesake: Namesake, receipts: &Receipts, now: Timestamp) -> Standing {
    if namesake.is_original {
        return Standing::Other("is the original, which may have changed since the backup".to_owned());
    }
    let Some(receipt) = receipts.restores.iter().find(|receipt| receipt.result == namesake.id) else {
        // The root always exists, and is filled.
        if backup.id.series.kind == SourceKind::Directory && namesake.id == InodeId::ROOT.0 {
            return Standing::Absent;
        }
        return Standing::Other("does not come from a whole restore of this backup".to_owned());
    };
    if receipt.backup_ns != backup.id.time_ns {
        return Standing::Other(format!("was restored from {}", backup.id.series.backup(receipt.backup_ns)));
    }
    let should_show_content = match backup.id.series.kind {
        SourceKind::Bucket => backup.size > 0 && now.saturating_since(receipt.restored_ns) > USAGE_DELAY_MAX,
        _ => backup.archive.as_ref().is_some_and(|archive| archive.entries > 1),
    };
    if namesake.is_empty && should_show_content {
        return Standing::Other("was emptied after its restore".to_owned());
    }
    Standing::Restored
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::backup;
    use crate::format::ArchiveRecord;

    #[test]
    fn only_the_result_of_this_very_backup_counts_as_restored() {
        let stored = r#"{"restores":[{"result":8,"backup_ns":2000000000,"restored_ns":5},
            {"result":7,"backup_ns":1000000000,"restored_ns":4}]}"#;
        let receipts: Receipts = serde_json::from_str(stored).unwrap();
        let mut newest = backup('a', 1, "/a", 2, &[]).1.unwrap();
        newest.id.series.kind = SourceKind::Directory;
        newest.archive = Some(ArchiveRecord { entries: 2, ..ArchiveRecord::default() });
        let result = Namesake { id: 8, is_empty: false, is_original: false };
        assert_eq!(judge(&newest, result, &receipts, Timestamp::from_nanos(9)), Standing::Restored);
        for (namesake, words) in [
            (Namesake { id: 7, ..result }, "restored from aaaaaaaa-dir-1-19700101T000001"),
            (Namesake { id: 9, ..result }, "does not come from"),
            (Namesake { is_empty: true, ..result }, "emptied"),
            (Namesake { id: 1, is_original: true, ..result }, "the original"),
        ] {
            let standing = judge(&newest, namesake, &receipts, Timestamp::from_nanos(9));
            assert!(matches!(&standing, Standing::Other(why) if why.contains(words)), "{standing:?}");
        }
    }
}
