//! Admits writes to the quotas of a bucket, of its owner and of the owner's project.
//!
//! The shards publish their usage a little later, so a gateway adds what it has itself admitted since. That may count
//! a write twice. Where only this sum exceeds a quota, the request waits until the published usage decides.

use crate::catalog::{Bucket, Catalog, Quota};
use crate::lock;
use crate::model::Usage;
use cairn_service::Error;
use cairn_wire::mds::ask;
use cairn_wire::mds::plans::{STORED, Stored};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// Quotas are checked against usage that is at most this old.
const USAGE_AGE_MAX: Duration = Duration::from_secs(1);
/// After this many seconds, a finished write is part of the usage that was read.
const LAG_SECONDS: u64 = 4;
const PAUSE: Duration = Duration::from_millis(250);
/// What restic may write to the full buckets of one user within [`GRACE_SECONDS`], so that it can delete.
const GRACE_BYTES: u64 = 32 << 20;
const GRACE_SECONDS: u64 = 3600;
/// An object takes at least this much of the grace.
const GRACE_UNIT: u64 = 16 << 10;

#[derive(Default)]
struct Published {
    buckets: BTreeMap<u64, Usage>,
    /// The bytes that the quota of each project leaves to its buckets.
    rooms: BTreeMap<String, Option<u64>>,
}

/// The admitted writes that the published usage may lack, by bucket.
struct Recent {
    start: Instant,
    running: BTreeMap<u64, Usage>,
    /// By the second since `start` in which they have ended.
    ended: BTreeMap<u64, BTreeMap<u64, Usage>>,
    /// By owner, when it began and what was used of it.
    grace: BTreeMap<String, (u64, u64)>,
}

impl Default for Recent {
    fn default() -> Self {
        Self { start: Instant::now(), running: BTreeMap::new(), ended: BTreeMap::new(), grace: BTreeMap::new() }
    }
}

fn add(sums: &mut BTreeMap<u64, Usage>, bucket: u64, more: Usage) {
    let sum = sums.entry(bucket).or_default();
    *sum = [*sum, more].into_iter().sum();
}

impl Recent {
    fn second(&self) -> u64 {
        self.start.elapsed().as_secs()
    }

    fn of(&mut self, buckets: &[u64], now: u64) -> Usage {
        self.ended = self.ended.split_off(&now.saturating_sub(LAG_SECONDS));
        self.ended.values().chain([&self.running]).map(|sums| sum(sums, buckets)).sum()
    }

    fn take_grace(&mut self, owner: &str, bytes: u64, now: u64) -> bool {
        self.grace.retain(|_, (since, _)| now < *since + GRACE_SECONDS);
        let (_, used) = self.grace.entry(owner.to_owned()).or_insert((now, 0));
        let after = used.saturating_add(bytes.max(GRACE_UNIT));
        if after <= GRACE_BYTES {
            *used = after;
        }
        after <= GRACE_BYTES
    }
}

fn sum(sums: &BTreeMap<u64, Usage>, buckets: &[u64]) -> Usage {
    buckets.iter().filter_map(|bucket| sums.get(bucket).copied()).sum()
}

#[derive(Default)]
pub(crate) struct Admissions {
    published: tokio::sync::Mutex<Option<(Instant, Published)>>,
    recent: Arc<Mutex<Recent>>,
}

/// Counts a write against its quotas. It is kept until the request ends.
#[must_use]
pub struct Admission {
    recent: Arc<Mutex<Recent>>,
    bucket: u64,
    usage: Usage,
    is_cancelled: bool,
}

impl Admission {
    /// Says that nothing was written.
    pub fn cancel(mut self) {
        self.is_cancelled = true;
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        if self.usage == Usage::default() {
            return;
        }
        let mut recent = lock(&self.recent);
        let running = recent.running.remove(&self.bucket).unwrap_or_default();
        let left = Usage { objects: running.objects - self.usage.objects, bytes: running.bytes - self.usage.bytes };
        recent.running.extend((left != Usage::default()).then_some((self.bucket, left)));
        if !self.is_cancelled {
            let second = recent.second();
            add(recent.ended.entry(second).or_default(), self.bucket, self.usage);
        }
    }
}

/// True for the locks and the index files of restic, which it writes before it deletes anything.
fn precedes_deletion(key: &str) -> bool {
    let mut parts = key.rsplit('/');
    parts.next().is_some_and(|name| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()))
        && matches!(parts.next(), Some("locks" | "index"))
}

impl Catalog {
    /// None when a quota leaves no room for `more` under this key.
    pub async fn admit(&self, bucket: &Bucket, key: &str, more: Usage) -> Result<Option<Admission>, Error> {
        let recent = &self.admissions.recent;
        let admission =
            |usage| Some(Admission { recent: Arc::clone(recent), bucket: bucket.id, usage, is_cancelled: false });
        let deadline = Instant::now() + Duration::from_secs(LAG_SECONDS + 2);
        loop {
            let limits = self.limits(bucket).await?;
            if limits.is_empty() {
                return Ok(admission(Usage::default()));
            }
            {
                let mut recent = lock(recent);
                let now = recent.second();
                let mut fits =
                    |(quota, used, ids): &Limit| quota.admits([*used, recent.of(ids, now)].into_iter().sum(), more);
                if limits.iter().all(&mut fits) {
                    add(&mut recent.running, bucket.id, more);
                    return Ok(admission(more));
                }
                if precedes_deletion(key) && recent.take_grace(&bucket.owner, more.bytes, now) {
                    return Ok(admission(Usage::default()));
                }
            }
            if !limits.iter().all(|(quota, used, _)| quota.admits(*used, more)) || Instant::now() >= deadline {
                return Ok(None);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn limits(&self, bucket: &Bucket) -> Result<Vec<Limit>, Error> {
        let view = self.view();
        let owner = view.user(&bucket.owner).await?;
        let owner_quota = owner.as_ref().map(|user| user.quota).unwrap_or_default();
        let project = owner.as_ref().and_then(|user| user.project.as_ref());
        if (bucket.quota, owner_quota) == Default::default() && project.is_none() {
            return Ok(Vec::new());
        }
        let buckets = view.buckets().await?;
        let owned_by = |owners: &[&String]| {
            Vec::from_iter(buckets.iter().filter(|it| owners.contains(&&it.owner)).map(|it| it.id))
        };
        let mut scopes = vec![(bucket.quota, vec![bucket.id]), (owner_quota, owned_by(&[&bucket.owner]))];
        let mut cached = self.admissions.published.lock().await;
        let (_, published) = match cached.take().filter(|(read, _)| read.elapsed() < USAGE_AGE_MAX) {
            Some(recent) => cached.insert(recent),
            None => cached.insert((Instant::now(), Published { buckets: self.usage().await?, ..Published::default() })),
        };
        if let Some(name) = project {
            if !published.rooms.contains_key(name) {
                let stored = self.handle.store().get::<Stored>(&format!("{STORED}{name}")).await?.map(|it| it.value);
                let room = match stored {
                    Some(it) => it.quota.map(|quota| quota.saturating_sub(it.total() - it.objects)),
                    // A new project has no sample yet.
                    None => self.handle.ask(ask::projects::Describe { name: name.clone() }).await?.0.quota,
                };
                published.rooms.insert(name.clone(), room);
            }
            let users = view.users().await?;
            let members = Vec::from_iter(users.iter().filter(|it| it.project.as_ref() == project).map(|it| &it.id));
            scopes.push((Quota { bytes: published.rooms[name], objects: None }, owned_by(&members)));
        }
        scopes.retain(|(quota, _)| *quota != Quota::default());
        Ok(scopes.into_iter().map(|(quota, ids)| (quota, sum(&published.buckets, &ids), ids)).collect())
    }
}

/// A quota, its published usage, and the buckets that it covers.
type Limit = (Quota, Usage, Vec<u64>);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_counts_while_it_runs_and_until_it_is_published() {
        let recent = Arc::<Mutex<Recent>>::default();
        let usage = Usage { objects: 1, bytes: 5 };
        add(&mut lock(&recent).running, 7, usage);
        let admission = Admission { recent: Arc::clone(&recent), bucket: 7, usage, is_cancelled: false };
        assert_eq!(lock(&recent).of(&[7], 600), usage);
        drop(admission);
        assert_eq!(lock(&recent).of(&[7, 8], LAG_SECONDS), usage);
        assert_eq!(lock(&recent).of(&[8], LAG_SECONDS), Usage::default());
        assert_eq!(lock(&recent).of(&[7], 600), Usage::default());
    }

    #[test]
    fn only_the_files_of_a_deletion_pass_a_full_quota_and_their_sum_is_bounded() {
        let name = "0f".repeat(32);
        assert!(precedes_deletion(&format!("locks/{name}")) && precedes_deletion(&format!("repo/index/{name}")));
        assert!(!precedes_deletion(&format!("data/0f/{name}")) && !precedes_deletion("locks/film.mkv"));
        let mut recent = Recent::default();
        assert!(
            recent.take_grace("ann", GRACE_BYTES, 0)
                && !recent.take_grace("ann", 1, 0)
                && recent.take_grace("bob", 1, 0)
        );
        assert!(recent.take_grace("ann", 1, GRACE_SECONDS));
    }
}
