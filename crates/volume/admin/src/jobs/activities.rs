//! Long operations that run in the process which was asked for them: imports, exports, restores of files and the
//! copies of policies. Format: `docs/formats/services.md`.
//!
//! Such a job is claimed from its start, and no other process takes it over. Its record is only for display, so the
//! operation continues if the record cannot be written.

mod tracker;

pub use tracker::Tracker;

use super::Job;
use crate::{Error, Result};
use cairn_export::Cluster;
use cairn_service::queue::{self, Queued};
use cairn_service::{Record, Store};
use cairn_types::{ClientId, Timestamp};
use serde::{Deserialize, Serialize};

/// What an activity does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Creates a volume from an image.
    Import,
    /// Writes a volume or a snapshot as an image.
    Export,
    /// Copies the snapshots of a policy to another tier.
    Copy,
    /// Restores files from a snapshot of a directory.
    RestoreFiles,
    /// A kind that a later release has added.
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Running,
    Cancelling,
    Done,
    Failed(String),
    Cancelled,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Activity {
    id: u64,
    kind: Kind,
    subject: String,
    state: State,
    created_ns: Timestamp,
    step: Option<String>,
    done: u64,
    /// Zero when it is not known.
    total: u64,
}

impl Record for Activity {}

impl Queued for Activity {
    const UNFINISHED: &'static str = "activities/running/";
    const CLAIMS: &'static str = "activities/claims/";
    const FINISHED: &'static str = "activities/finished/";
    const COUNTER: &'static str = "activities/next";
    const FIRST_ID: u64 = 2_000_000_001;

    fn id(&self) -> u64 {
        self.id
    }

    fn set_id(&mut self, id: u64) {
        self.id = id;
    }
}

impl Activity {
    fn is_final(&self) -> bool {
        !matches!(self.state, State::Running | State::Cancelling)
    }

    fn claim_key(&self) -> String {
        format!("{}{}", Self::CLAIMS, self.id)
    }

    /// Marks an unfinished activity as failed, because no process has its claim.
    fn abandoned(self) -> Self {
        if self.is_final() { self } else { Self { state: State::Failed("its process has gone".to_owned()), ..self } }
    }

    fn describe(self, owner: Option<ClientId>) -> Job {
        let (state, error) = match self.state {
            State::Running => ("running", None),
            State::Cancelling => ("cancelling", None),
            State::Done => ("done", None),
            State::Failed(error) => ("failed", Some(error)),
            State::Cancelled => ("cancelled", None),
        };
        Job {
            id: self.id,
            kind: match self.kind {
                Kind::Import => "import",
                Kind::Export => "export",
                Kind::Copy => "copy",
                Kind::RestoreFiles => "restore-files",
                Kind::Unknown => "unknown",
            },
            subject: self.subject,
            // An import has no volume until its end, and a token that is limited to a tag must not cancel it.
            volume_id: None,
            state,
            agent: owner.map(|owner| owner.0),
            done_bytes: self.done,
            total_bytes: self.total,
            error,
            created_ns: self.created_ns.as_nanos(),
            seconds_left: None,
            step: self.step,
        }
    }
}

pub(super) async fn list(cluster: &Cluster, unfinished: bool) -> Result<Vec<Job>> {
    let mut all = describe_running(cluster, queue::unfinished(cluster).await?).await?;
    if !unfinished {
        let finished = queue::finished::<Activity>(cluster).await?;
        all.retain(|job| finished.iter().all(|activity| activity.id != job.id));
        all.extend(finished.into_iter().map(|activity| activity.describe(None)));
    }
    Ok(all)
}

pub(super) async fn get(cluster: &Cluster, id: u64) -> Result<Option<Job>> {
    match queue::get::<Activity>(cluster, id).await? {
        Some(activity) if !activity.is_final() => Ok(describe_running(cluster, vec![activity]).await?.pop()),
        other => Ok(other.map(|activity| activity.describe(None))),
    }
}

async fn describe_running(cluster: &Cluster, running: Vec<Activity>) -> Result<Vec<Job>> {
    if running.is_empty() {
        return Ok(Vec::new());
    }
    let owners = queue::owners::<Activity>(cluster).await?;
    let mut all = Vec::new();
    for activity in running {
        all.push(match owners.get(&activity.id) {
            Some(owner) => activity.describe(Some(*owner)),
            // It may have ended between the two reads.
            None => queue::get(cluster, activity.id).await?.unwrap_or(activity).abandoned().describe(None),
        });
    }
    Ok(all)
}

pub(super) async fn cancel(store: &Store, id: u64) -> Result<()> {
    let change = |activity: Option<Activity>| match activity {
        Some(Activity { kind: Kind::Copy, .. }) => {
            Err(Error::Refused(format!("job {id} (copy) cannot be cancelled: its policy would start it again")))
        }
        Some(activity) => Ok(Some(Activity { state: State::Cancelling, ..activity })),
        None => Err(Error::Refused(format!("job {id} has already ended"))),
    };
    store.update(&format!("{}{id}", Activity::UNFINISHED), change).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_activity_is_read_and_fails_with_its_process() {
        let stored = r#"{"id":2000000001,"kind":"import","subject":"vm1","state":"running","created_ns":5,
            "step":"importing","done":4096,"total":8192}"#;
        let activity: Activity = serde_json::from_str(stored).unwrap();
        let job = activity.clone().describe(Some(ClientId(7)));
        assert_eq!((job.kind, job.state, job.agent, job.done_bytes), ("import", "running", Some(7), 4096));
        assert_eq!(activity.clone().abandoned().describe(None).state, "failed");
        assert_eq!(Activity { state: State::Done, ..activity }.abandoned().state, State::Done);
    }
}
