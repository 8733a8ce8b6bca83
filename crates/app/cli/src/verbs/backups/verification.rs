//! How the last verification of each backup ended, as far as the list of jobs reaches.

use cairn_admin::backup_jobs::Kind;
use cairn_admin::jobs::Job;
use std::collections::BTreeMap;

/// The results by the id of the backup.
pub(super) struct Verifications(BTreeMap<String, &'static str>);

impl Verifications {
    /// From the jobs, oldest first.
    pub fn new(jobs: Vec<Job>) -> Self {
        let result = |job: &Job| {
            // The subject is `NAME (ID)`, or the id alone.
            let id = job.subject.rsplit('(').next()?.trim_end_matches(')').to_owned();
            match job.state {
                "done" => Some((id, "ok")),
                "failed" => Some((id, "failed")),
                _ => None,
            }
        };
        Self(jobs.iter().filter(|job| job.kind == Kind::Verify.name()).filter_map(result).collect())
    }

    pub fn of(&self, id: &str) -> Option<&'static str> {
        self.0.get(id).copied()
    }
}
