//! In seeds with projects, an administrator keeps ending the passes of the honest hosts, which must not notice.

use super::Task;
use crate::world::SECOND;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::catalog::VolumeChange;
use cairn_wire::mds::projects::{PROJECT_TAG, ProjectRequest, Right};
use cairn_wire::pass::HostKey;

/// It has all volumes of the workload.
pub(crate) const PROJECT: &str = "work";
pub(crate) const SPARE_PROJECT: &str = "spare";

pub(crate) fn key_of(client: usize) -> HostKey {
    HostKey([client as u8; 32])
}

pub(crate) fn into_project() -> VolumeChange {
    VolumeChange { tags: vec![(PROJECT_TAG.to_owned(), Some(PROJECT.to_owned()))], ..VolumeChange::default() }
}

impl Task {
    pub(super) async fn change_rights(self) {
        while self.pause(4 * SECOND).await {
            let key = key_of(1 + self.below(2) as usize);
            for right in [Some(Right::Read), None] {
                let request = ProjectRequest::Grant { key, project: SPARE_PROJECT.to_owned(), right };
                if let Err(error) = self.cluster.call(MdsRequest::Project(request)).await {
                    self.judge("a change of rights", &error);
                }
            }
        }
    }
}
