//! One agent backs up the metadata whenever nothing else has for an hour. It writes the same files as the timer.

use crate::metadata_file::{file_error, header_of, save};
use cairn_admin::{Error, Local, Result, cluster, hardening};
use cairn_env_real::runtime;
use cairn_macros::boxed;
use cairn_mds::repository::FREE_ADVISED;
use cairn_service::{Backoff, Duty, Handle};
use cairn_types::format_size;
use std::fs::{DirBuilder, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const NAME: &str = "metadata-backup";
/// Longer than the period of the timer, so that an agent does nothing beside that.
const AGE_MAX: Duration = Duration::from_secs(65 * 60);
const STEP_TIME_MAX: Duration = Duration::from_secs(3600);
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));
/// Backups that stay although the disk is short of space.
const KEPT_MIN: usize = 2;

/// Keeps the backups in `dir` current for as long as it is polled. After a failure, another agent takes over.
#[boxed]
pub async fn run(local: &Local, dir: &Path) -> ! {
    let handle = Handle::attach(&local.client, &local.cluster);
    let duty = Duty::new(NAME, "could not back up the metadata", BACKOFF).with_step_limit(STEP_TIME_MAX);
    duty.run(|| lead(local, &handle, &duty, dir)).await
}

async fn lead(local: &Local, handle: &Handle, duty: &Duty, dir: &Path) -> Result<()> {
    // The failure of this host matters no more once another one leads.
    let leadership = match runtime::timeout(BACKOFF.pause(1), handle.lead(NAME)).await {
        Ok(leadership) => leadership?,
        Err(_) => {
            duty.note_success("");
            handle.lead(NAME).await?
        }
    };
    loop {
        let wait = duty.step(back_up_if_due(local, dir)).await?;
        if runtime::timeout(wait, leadership.lost()).await.is_ok() {
            return Ok(());
        }
    }
}

/// Returns the time until the next backup is due.
async fn back_up_if_due(local: &Local, dir: &Path) -> Result<Duration> {
    let clock = local.clock().await?;
    let now = clock.present_time();
    let age = hardening::last_backup(local).await?.map_or(AGE_MAX, |last| now.abs_diff(last));
    if age < AGE_MAX {
        return Ok(AGE_MAX - age);
    }
    let name = cluster::stat(&local.client).await?.name;
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(file_error("create", dir))?;
    let free = cairn_env_real::free_bytes(dir).map_err(file_error("examine", dir))?;
    // A lost cluster of the same name may have left its last backups here.
    let is_own = |path: &Path| header_of(path).map(|header| header.cluster) == local.client.cluster();
    let files = HourlyFiles::read(dir, &name, &is_own).map_err(file_error("read", dir))?;
    // After a recovery, any of them may be needed for the next attempt.
    let freed = if clock.allows_replacement() { files.make_room(free) } else { Ok(0) };
    let free = free + freed.map_err(file_error("delete old backups in", dir))?;
    if free < files.newest_size().saturating_mul(2) {
        return Err(Error::Refused(format!("{} has only {} free", dir.display(), format_size(free))));
    }
    let hour = Duration::from_nanos(now.as_nanos()).as_secs() / 3600 % 24;
    let path = dir.join(format!("{name}-{hour:02}.cairn"));
    save(local, &name, &path, &|text| tracing::warn!("{text}")).await?;
    tracing::info!("backed up the metadata to {}", path.display());
    Ok(AGE_MAX)
}

/// The backups of one cluster in a directory.
struct HourlyFiles {
    /// The oldest first.
    whole: Vec<(PathBuf, Metadata)>,
    /// What killed writers have left, and which a whole backup has followed.
    abandoned: Vec<(PathBuf, Metadata)>,
}

impl HourlyFiles {
    fn read(dir: &Path, cluster: &str, is_own: &dyn Fn(&Path) -> bool) -> io::Result<Self> {
        let mut whole = Vec::new();
        let mut abandoned = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            let name = entry.file_name();
            let rest = name.to_str().and_then(|name| name.strip_prefix(cluster)?.strip_prefix('-')?.split_once('.'));
            match rest.filter(|(hour, _)| hour.len() == 2 && hour.parse::<u8>().is_ok()) {
                Some((_, "cairn")) if is_own(&entry.path()) => whole.push((entry.path(), entry.metadata()?)),
                Some((_, ending)) if ending.starts_with("new.") => abandoned.push((entry.path(), entry.metadata()?)),
                _ => {}
            }
        }
        whole.sort_by_key(|(_, metadata)| metadata.mtime());
        abandoned.retain(|(_, left)| whole.last().is_some_and(|(_, newest)| left.mtime() < newest.mtime()));
        Ok(Self { whole, abandoned })
    }

    fn newest_size(&self) -> u64 {
        self.whole.last().map_or(0, |(_, metadata)| metadata.len())
    }

    /// Deletes the oldest backups where they would take the space of a metadata server. Returns the bytes freed.
    fn make_room(&self, free: u64) -> io::Result<u64> {
        let wanted = FREE_ADVISED + self.newest_size();
        let mut freed = 0;
        for (path, metadata) in &self.abandoned {
            std::fs::remove_file(path)?;
            freed += metadata.len();
        }
        for (path, metadata) in &self.whole[..self.whole.len().saturating_sub(KEPT_MIN)] {
            if free + freed >= wanted {
                break;
            }
            std::fs::remove_file(path)?;
            freed += metadata.len();
        }
        Ok(freed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::time::SystemTime;

    #[test]
    fn a_short_disk_loses_the_oldest_backups_of_this_cluster_but_never_the_last_two() {
        let dir = tempfile::tempdir().unwrap();
        let oldest_first = [
            "a-22.new.7",
            "a-b-01.cairn",
            "a-20.cairn",
            "a-21.cairn.before-recovery-9",
            "a-22.cairn",
            "a-23.cairn",
            "a-00.cairn",
            "a-01.cairn",
            "a-02.new.8",
        ];
        for (second, name) in (1..).zip(oldest_first) {
            let file = File::create(dir.path().join(name)).unwrap();
            file.set_len(100).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(second)).unwrap();
        }
        let deleted = |free| {
            HourlyFiles::read(dir.path(), "a", &|path| !path.ends_with("a-20.cairn")).unwrap().make_room(free).unwrap();
            Vec::from_iter(oldest_first.into_iter().filter(|name| !dir.path().join(name).exists()))
        };
        assert_eq!(deleted(FREE_ADVISED + 100), ["a-22.new.7"]);
        assert_eq!(deleted(FREE_ADVISED), ["a-22.new.7", "a-22.cairn"]);
        assert_eq!(deleted(0), ["a-22.new.7", "a-22.cairn", "a-23.cairn"]);
    }
}
