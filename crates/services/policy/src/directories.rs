//! The directories of a policy. Each has its own runs and its own status, so a slow one delays nothing else.

use crate::PolicyError;
use crate::policy::{Policy, PolicyInfo};
use crate::runner::{PolicyRun, owns, put_status};
use cairn_admin::directories::normalized;
use cairn_admin::directory_snapshots::{self, DirectorySnapshot};
use cairn_admin::snapshot_readers;
use cairn_admin::{Error, Local, Result};
use cairn_env_real::clock;
use cairn_service::{Record, Store, Stored};
use cairn_types::Timestamp;
use cairn_wire::mds::directory_snapshots::SNAPSHOTS_MAX;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub(crate) const STATUS_PREFIX: &str = "policy/directory/";
const DIRECTORIES_MAX: usize = 64;

/// The last run of a policy for one of its directories.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PolicyDirectoryStatus {
    /// The directory, as the policy names it.
    pub path: String,
    /// When the run began, in nanoseconds since 1970.
    pub run_ns: u64,
    /// The first failure.
    pub error: Option<String>,
}

impl Record for PolicyDirectoryStatus {}

/// A path may be longer than a key, so the key has its position in the policy.
pub(crate) fn status_key(policy: &str, position: usize) -> String {
    format!("{STATUS_PREFIX}{policy}/{position}")
}

/// The paths as they are stored: each once, from the root, and without needless slashes.
pub(crate) fn normalize(paths: &[String]) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for path in paths {
        let path = normalized(path)?;
        if !all.contains(&path) {
            all.push(path);
        }
        if all.len() > DIRECTORIES_MAX {
            let advice = "a snapshot of their parent covers them all";
            return Err(Error::Invalid(format!("a policy names at most {DIRECTORIES_MAX} directories; {advice}")));
        }
    }
    Ok(all)
}

/// The most snapshots that a policy has of a directory. It takes a new one before it deletes the oldest.
fn slots(policy: &Policy) -> usize {
    policy.keep.total() as usize + 1
}

/// Says why the directories of a policy cannot get their snapshots, if so.
pub(crate) fn check(policy: &Policy) -> Result<(), PolicyError> {
    let paths = normalize(&policy.directories).map_err(|error| PolicyError(error.to_string()))?;
    if paths.is_empty() {
        return Ok(());
    }
    if policy.copy.is_some() {
        return Err(PolicyError(
            "snapshots of directories cannot be copied; give the directories a policy without copies".into(),
        ));
    }
    if slots(policy) > SNAPSHOTS_MAX {
        return Err(PolicyError(format!("a policy keeps at most {} snapshots of a directory", SNAPSHOTS_MAX - 1)));
    }
    Ok(())
}

/// Refuses a normalized policy that cannot work beside the others. `all` may have its earlier settings.
fn check_beside(policy: &Policy, all: &[PolicyInfo]) -> Result<(), PolicyError> {
    let others = || all.iter().map(|it| &it.policy).filter(|other| other.name != policy.name);
    for path in &policy.directories {
        let taken: usize = others().filter(|other| other.directories.contains(path)).map(slots).sum();
        if taken + slots(policy) > SNAPSHOTS_MAX {
            return Err(PolicyError(format!(
                "{path:?} can have {SNAPSHOTS_MAX} snapshots, and other policies need {taken}"
            )));
        }
    }
    Ok(())
}

/// As [`crate::count_expired`], for the directories of a normalized policy. `all` are the stored policies.
pub(crate) async fn count_expired(local: &Local, policy: &Policy, all: &[PolicyInfo]) -> Result<usize> {
    if policy.directories.is_empty() {
        return Ok(0);
    }
    check_beside(policy, all).map_err(|error| Error::Refused(error.to_string()))?;
    let old = all.iter().map(|it| &it.policy).find(|old| old.name == policy.name);
    let mut count = 0;
    for path in &policy.directories {
        // One that the policy has already must not keep its other settings from being changed.
        let is_new = old.is_none_or(|old| !old.directories.contains(path));
        let own = match snapshots(local, policy, path).await {
            Ok(own) => own,
            Err(Error::NotFound(_) | Error::Invalid(_)) if !is_new => continue,
            Err(Error::NotFound(text)) if path.contains(',') => {
                return Err(Error::NotFound(format!("{text}; commas do not separate paths, so give each by itself")));
            }
            Err(error) => return Err(error),
        };
        count += expired(policy, own).len();
    }
    Ok(count)
}

/// The policy's snapshots of a directory, oldest first.
async fn snapshots(local: &Local, policy: &Policy, path: &str) -> Result<Vec<DirectorySnapshot>> {
    Ok(owned(policy, directory_snapshots::list(local, Some(path)).await?))
}

fn owned(policy: &Policy, mut all: Vec<DirectorySnapshot>) -> Vec<DirectorySnapshot> {
    all.retain(|snapshot| owns(&policy.name, &snapshot.name));
    all
}

fn expired(policy: &Policy, owned: Vec<DirectorySnapshot>) -> Vec<DirectorySnapshot> {
    policy.keep.expired(policy.time_zone.as_deref(), owned, |snapshot| Timestamp::from_nanos(snapshot.created_ns))
}

/// Runs a policy for the directory at this position of its list, and stores the status.
pub(crate) async fn run(
    local: &Local,
    store: &Store,
    stored: &Stored<Policy>,
    position: usize,
    force: bool,
) -> Result<PolicyRun> {
    let policy = &stored.value;
    let run_at = clock::wall();
    let now = local.clock().await?.present_time();
    let mut outcome = PolicyRun::default();
    let path = &policy.directories[position];
    let steps = match snapshots(local, policy, path).await {
        Ok(own) if force || own.last().is_none_or(|last| !policy.is_current(&last.name, now)) => {
            let taken = take(local, path, &policy.snapshot_name(now), &mut outcome.created).await;
            // A directory that has too many snapshots to get another still loses those that have expired.
            vec![taken, prune(local, policy, path, &mut outcome.deleted).await]
        }
        Ok(_) => vec![prune(local, policy, path, &mut outcome.deleted).await],
        Err(error) => vec![Err(error)],
    };
    outcome.errors.extend(steps.into_iter().filter_map(Result::err).map(|error| format!("directory {path}: {error}")));
    let status =
        PolicyDirectoryStatus { path: path.clone(), run_ns: run_at.as_nanos(), error: outcome.errors.first().cloned() };
    put_status(store, stored, status_key(&policy.name, position), &status).await?;
    Ok(outcome)
}

async fn take(local: &Local, path: &str, name: &str, created: &mut Vec<String>) -> Result<()> {
    match directory_snapshots::create(local, path, name).await {
        Ok(_) => created.push(format!("{path}@{name}")),
        // Another run has taken it in the same millisecond.
        Err(Error::Exists(_)) => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

async fn prune(local: &Local, policy: &Policy, path: &str, deleted: &mut Vec<String>) -> Result<()> {
    let expired = expired(policy, snapshots(local, policy, path).await?);
    for snapshot in local.clock().await?.deletable("the retention of snapshots", expired) {
        if snapshot_readers::is_directory_read(local, snapshot.id).await? {
            continue;
        }
        match directory_snapshots::delete(local, snapshot.id).await {
            Ok(()) => deleted.push(format!("{path}@{}", snapshot.name)),
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PolicyCopy, Retention};
    use cairn_wire::mds::catalog::VolumeDetails;

    fn policy(name: &str, last: u16, paths: &[&str]) -> Policy {
        let keep = Retention { last, ..Retention::default() };
        let directories = paths.iter().map(|it| it.to_string());
        let name = name.to_owned();
        let every_seconds = Some(60);
        Policy { name, every_seconds, keep, directories: directories.collect(), ..Policy::default() }
    }

    #[test]
    fn stored_records_are_read_and_a_policy_of_directories_selects_no_volume() {
        let page = std::fs::read_to_string("../../../docs/formats/bridge.md").unwrap();
        let sample = |key: &str| page.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        let stored = sample("policy/rule/homes ");
        let status = sample("policy/directory/NAME/POSITION ");
        let homes: Policy = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&homes).unwrap(), stored);
        assert_eq!(serde_json::from_str::<PolicyDirectoryStatus>(status).unwrap().path, homes.directories[0]);
        assert!(crate::applying(&[PolicyInfo::new(homes, None)], &VolumeDetails::default()).is_empty());
    }

    #[test]
    fn paths_are_stored_in_one_form_and_keep_their_commas_and_spaces() {
        let typed = policy("p", 1, &["/home/", "//home", "home/.", "/srv//a, b /", "/home2"]);
        assert_eq!(typed.check(), Ok(()));
        assert_eq!(typed.normalized().unwrap().directories, ["/home", "/srv/a, b ", "/home2"]);
    }

    #[test]
    fn directories_that_cannot_get_snapshots_are_refused_with_the_reason() {
        let copy = Some(PolicyCopy { tier: Some(1), peer: None, keep: policy("p", 1, &[]).keep });
        let many = (0..=DIRECTORIES_MAX).map(|number| format!("/{number}")).collect();
        for (policy, reason) in [
            (policy("p", 1, &[""]), "the path is empty"),
            (policy("p", 1, &["/a/../b"]), "contains `..`"),
            (policy("p", 500, &["/a"]), "at most 499"),
            (Policy { copy, ..policy("p", 1, &["/a"]) }, "cannot be copied"),
            (Policy { directories: many, ..policy("p", 1, &[]) }, "at most 64"),
        ] {
            assert!(policy.check().unwrap_err().to_string().contains(reason), "{reason}");
        }
        assert_eq!([policy("p", 499, &["/a"]).check(), policy("p", 500, &[]).check()], [Ok(()), Ok(())]);
    }

    #[test]
    fn policies_share_a_directory_within_its_limit() {
        let all = [PolicyInfo::new(policy("old", 299, &["/a"]), None)];
        let beside = |name, last, path| check_beside(&policy(name, last, &[path]), &all);
        assert_eq!(beside("new", 199, "/a"), Ok(()));
        assert!(beside("new", 200, "/a").unwrap_err().to_string().contains("other policies need 300"));
        assert_eq!([beside("new", 499, "/a/b"), beside("old", 499, "/a")], [Ok(()), Ok(())]);
    }

    #[test]
    fn only_the_snapshots_of_the_policy_expire_and_decide_what_is_due() {
        let gold = policy("gold", 2, &["/a"]);
        let other = policy("gold-2", 1, &["/a"]);
        let at = |minute: u64| Timestamp::from_secs(minute * 60);
        let snapshot = |minute: u64| {
            let name = match minute {
                0 => "mine".to_owned(),
                1 | 6 => other.snapshot_name(at(minute)),
                2 => "auto-gold-keep".to_owned(),
                _ => gold.snapshot_name(at(minute)),
            };
            let id = minute;
            let path = "/a".to_owned();
            let created_at = at(minute);
            DirectorySnapshot {
                id,
                path,
                inode: 7,
                name,
                created_ns: created_at.as_nanos(),
                inexact: false,
                kept_files: None,
                kept_bytes: None,
            }
        };
        let own = owned(&gold, (0..7).map(snapshot).collect());
        let newest = &own.last().unwrap().name;
        assert!(gold.is_current(newest, at(6) - std::time::Duration::from_nanos(1)) && !gold.is_current(newest, at(6)));
        assert_eq!(expired(&gold, own), [snapshot(3)]);
    }
}
