//! The volume of the log archive, and the form in which commands enter it. Design: `docs/design/log-archive.md`.
//!
//! The volume has no name, so no command can address it. Its content can be made again: it never keeps a server from
//! being removed, and it is dropped when a part of it is lost.

use crate::command::{Answer, Command};
use crate::damage::listing;
use crate::monitor::stat;
use crate::nodes::servers;
use crate::projects::passes;
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::record::{Inode, Policy, Standing};
use crate::storage::tiers::Tiers;
use crate::tx::Tx;
use cairn_types::{InodeId, Redundancy, VolumeId};
use cairn_wire::mds::archive::{ARCHIVE_BIT, ArchiveReply, ArchiveStatus, CHUNK_SIZE, VOLUME_SIZE};
pub(crate) use cairn_wire::mds::parameters::LOG_ARCHIVE as ENABLED;
use cairn_wire::mds::projects::ProjectRequest;
use cairn_wire::mds::{InodeKind, MdsError, MdsReply, MdsRequest, Severity};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What events and reports call the volume.
pub(crate) const NAME: &str = "(log archive)";
const REPLICAS: usize = 3;

/// It exists from the first archive on, since chunk servers may have replicas of that one for long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Archive {
    pub volume: Option<VolumeId>,
}

pub(crate) fn load(tx: &Tx) -> Option<Archive> {
    tx.row(&[keys::ARCHIVE])
}

impl Command {
    /// True if a recovery would miss the command. The others concern sessions, leases and replicas, which it drops or
    /// learns from the chunk servers. The archive's own writes cause only those.
    pub fn is_lasting(&self) -> bool {
        use MdsRequest::*;
        match self {
            Self::Call { call, .. } => !matches!(
                call.request,
                SessionOpen { .. }
                    | SessionClose
                    | LeaseAcquire { .. }
                    | LeaseRelease { .. }
                    | CsHeartbeat { .. }
                    | CsReport { .. }
                    | CsMark { .. }
                    | CsBusy { .. }
                    | CsHot { .. }
                    | CsHeard { .. }
                    | Replicas(_)
                    | ChunksFollow { .. }
                    | ReplicaSlow { .. }
                    | ReadsSlow { .. }
                    | Project(ProjectRequest::Heard { .. })
            ),
            // A new leader cannot tell what the archive has of earlier terms. This entry stands for them.
            Self::MdsLeads { .. } => true,
            _ => false,
        }
    }
}

impl Meta {
    /// The volume of the archive.
    pub fn archive(&self) -> Option<VolumeId> {
        self.upkeep.archive?.volume
    }

    /// True if chunk servers may have replicas of an archive, which a recovery would find.
    pub fn has_had_archive(&self) -> bool {
        self.upkeep.archive.is_some()
    }

    /// The part of the status that the state knows.
    pub fn archive_status(&self) -> ArchiveStatus {
        let policy = self.archive_policy();
        ArchiveStatus {
            is_enabled: self.tx.config(ENABLED) == 1,
            volume: self.archive(),
            replicas: policy.map_or(0, |policy| policy.replicas),
            free: policy.map_or(0, |policy| stat::space_for(&self.tx, &self.fleet, &policy).1),
            ..ArchiveStatus::default()
        }
    }

    /// What the archive gets in place of the next command, if that depends on the key of the passes.
    pub fn archived_form(&self, command: &Command) -> Option<Command> {
        let Command::Call { call, wall_ns } = command else { return None };
        let MdsRequest::Project(request) = &call.request else { return None };
        let request = MdsRequest::Project(passes::without_key(&self.tx, request)?);
        Some(Command::Call { call: cairn_wire::mds::Call { request, ..call.clone() }, wall_ns: *wall_ns })
    }

    /// Three replicas, or as many as there are failure domains. None without chunk servers.
    fn archive_policy(&self) -> Option<Policy> {
        let root = self.tx.inode(InodeId::ROOT).ok()?.policy;
        let tier = root.tiers.base();
        let is_strict = self.tx.config("mds.alloc.strict_tier") == 1;
        let slots = servers::slots(&self.tx, &self.fleet).iter().zip(self.fleet.servers.values());
        let staying = slots.filter(|(slot, server)| {
            !matches!(server.standing(), Standing::Gone | Standing::Leaving | Standing::SilentLeaving)
                && (slot.tier == tier || !is_strict)
        });
        let domains = BTreeSet::from_iter(staying.map(|(slot, _)| slot.domains[root.domain as usize]));
        let replicas = domains.len().min(REPLICAS) as u8;
        (replicas > 0).then(|| Policy {
            replicas,
            minimum: Redundancy::derived_minimum(replicas),
            domain: root.domain,
            tiers: Tiers::only(tier),
            chunk_shift: CHUNK_SIZE.trailing_zeros() as u8,
        })
    }

    pub(crate) fn set_archive(&mut self, volume: Option<VolumeId>) {
        let archive = Archive { volume };
        self.tx.put_row(&[keys::ARCHIVE], &archive);
        self.upkeep.archive = Some(archive);
    }

    pub(crate) fn create_archive(&mut self) -> Answer {
        if let Some(volume) = self.archive() {
            return Ok(MdsReply::Archive(ArchiveReply::Volume(volume)));
        }
        if self.tx.config(ENABLED) == 0 {
            return Err(MdsError::Refused(format!("the log archive is switched off by {ENABLED}")));
        }
        let no_servers = || MdsError::Refused("no chunk server can hold the log archive".to_owned());
        let policy = self.archive_policy().ok_or_else(no_servers)?;
        let volume = VolumeId(ARCHIVE_BIT + self.layers().fresh_id());
        let mut inode = Inode::new(InodeKind::Volume, 0o600, 0, 0, policy, self.tx.globals.wall_ns);
        inode.size = VOLUME_SIZE;
        self.tx.put_inode(InodeId(volume.0), &inode);
        self.set_archive(Some(volume));
        Ok(MdsReply::Archive(ArchiveReply::Volume(volume)))
    }

    /// Lets the archive follow the servers and the settings of the cluster.
    pub(crate) fn run_archive(&mut self) {
        let Some(volume) = self.archive() else { return };
        let is_lost = listing::has_loss(&self.tx, &self.fleet, &self.upkeep, volume);
        if is_lost {
            let text = "a part of the log archive is lost, so an agent starts a new one".to_owned();
            self.tx.event(Severity::Warning, "MDS-1090", text);
        }
        match self.archive_policy().filter(|_| self.tx.config(ENABLED) == 1 && !is_lost) {
            Some(policy) => self.volumes().set_data_policy(volume, policy),
            None => {
                self.layers().free_data(volume);
                self.set_archive(None);
            }
        }
    }
}
