//! Decides whether a limited host has what a request needs. A foreign id is refused as one that does not exist.

use super::rules::{Need, denied, too_long};
use super::{files, leases, records, table, volumes};
use crate::layers;
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::versioned::{Cut, DataRole, Layer};
use crate::tx::Tx;
use cairn_types::{ClientId, InodeId, LayerId, VolumeId};
use cairn_wire::mds::jobs::JobKind;
use cairn_wire::mds::projects::{KeyState, LimitedHost, Project, Right};
use cairn_wire::mds::small_files::is_pack;
use cairn_wire::mds::{CsState, MdsError};
use cairn_wire::pass::HostKey;

/// Most layers that are searched for a clone which the caller may read.
const DESCENDANTS_MAX: usize = 4096;

pub(super) struct Caller<'a> {
    pub meta: &'a Meta,
    pub key: HostKey,
    /// None for an invitation, and for a key that is expelled or unknown.
    pub host: Option<LimitedHost>,
}

impl<'a> Caller<'a> {
    pub fn new(meta: &'a Meta, key: HostKey) -> Self {
        Self { meta, key, host: table::host(&meta.tx, key).filter(|host| host.state == KeyState::Joined) }
    }

    pub fn tx(&self) -> &'a Tx {
        &self.meta.tx
    }

    pub fn check(&self, need: &Need<'_>) -> Result<(), MdsError> {
        let tx = self.tx();
        let cut = |id: u64| tx.row::<Cut>(&keys::one(keys::CUT, id));
        match *need {
            Need::Admin => Err(denied()),
            Need::TooLong(max) => Err(too_long(max)),
            Need::Link => Ok(()),
            _ if self.host.is_none() => Err(MdsError::Refused("this host has not joined, or was expelled".into())),
            Need::Host => Ok(()),
            Need::Volume(volume, right) => {
                self.check_right(table::project_of(tx, volume).and(Some(volume)), right, &volume)
            }
            Need::Owner(owner, right) => {
                self.check_right(Some(owner).filter(|_| right == Right::Read || !is_pack(owner)), right, &owner)
            }
            Need::File(ref need) => files::check(self, need),
            Need::Cut(file) if self.may_file(InodeId(file.0), Right::Use) => Ok(()),
            Need::Cut(owner) => self.check(&Need::Owner(owner, Right::Manage)),
            Need::Open(file) if self.may_file(InodeId(file.0), Right::Read) => Ok(()),
            Need::Open(owner) => self.check_right(Some(owner), Right::Use, &owner),
            Need::Lease(data) if self.shares_data(data) => Ok(()),
            Need::Failure(data, cs) if self.shares_data(data) && self.is_down(cs) => Ok(()),
            Need::Lease(data) | Need::Failure(data, _) => self.check(&Need::Data(data)),
            Need::Job(id) => self.check_right(self.subject_of_job(id), Right::Manage, &format_args!("job {id}")),
            Need::Data(data) if leases::holds_freed(self, data, Right::Use) => Ok(()),
            Need::Data(data) => self.check_right(writer_of(tx, data), Right::Use, &data),
            Need::Snapshot(id, right) => {
                self.check_right(layers::layer(tx, id).ok().map(|layer| layer.volume), right, &"the snapshot")
            }
            Need::Layer(layer) => found(self.reads_layer(layer), &layer),
            Need::Content(data) => found(self.reads_data(data), &data),
            Need::Session(client, right) => found(self.covers(client, right), &format_args!("session {client}")),
            Need::OwnSession(client) => {
                found(self.owns(client) || !self.meta.sessions.contains_key(&client), &format_args!("session {client}"))
            }
            Need::OwnCut(id) => found(cut(id).is_none_or(|cut| self.owns(cut.requester)), &format_args!("cut {id}")),
            Need::CutMember(id) => {
                let has_member = |cut: Cut| cut.members.iter().any(|member| self.may_open(member.volume, Right::Use));
                found(cut(id).is_none_or(has_member), &format_args!("cut {id}"))
            }
            Need::Name(name, volume) => volumes::check_name(self, name, volume),
            Need::SnapshotName(name) => volumes::check_snapshot_name(self, name),
            Need::Tags(change) => volumes::check_tags(change),
            Need::Records(transaction) => records::check(self, transaction),
            Need::All(ref needs) => needs.iter().try_for_each(|need| self.check(need)),
        }
    }

    fn check_right(
        &self,
        volume: Option<VolumeId>,
        right: Right,
        what: &dyn std::fmt::Display,
    ) -> Result<(), MdsError> {
        match volume.and_then(|volume| project_of(self.tx(), volume)) {
            Some(project) if self.right_in(&project).is_some() => self.check_right_in(&project, right),
            _ => found(false, what),
        }
    }

    pub fn check_right_in(&self, project: &str, needed: Right) -> Result<(), MdsError> {
        let right = self.right_in(project).ok_or_else(|| super::no_project(project))?;
        if right < needed {
            return Err(MdsError::Refused(format!(
                "this needs the right `{}` in project `{project}`, and this host has `{}`",
                needed.name(),
                right.name()
            )));
        }
        Ok(())
    }

    fn is_down(&self, cs: cairn_types::CsId) -> bool {
        !matches!(self.meta.cs_state(cs), Some(CsState::Active | CsState::Draining))
    }

    pub fn right_in(&self, project: &str) -> Option<Right> {
        self.host.as_ref()?.grants.get(project).copied()
    }

    /// The projects in which it has at least this right.
    pub fn projects(&self, right: Right) -> Vec<Project> {
        let grants = self.host.iter().flat_map(|host| &host.grants).filter(|(_, granted)| **granted >= right);
        grants.filter_map(|(name, _)| table::project(self.tx(), name).ok()).collect()
    }

    pub fn may(&self, volume: VolumeId, right: Right) -> bool {
        table::project_of(self.tx(), volume).is_some_and(|project| self.right_in(&project) >= Some(right))
    }

    /// As [`Caller::may`], also for a file or a pack.
    pub fn may_open(&self, owner: VolumeId, right: Right) -> bool {
        project_of(self.tx(), owner).is_some_and(|project| self.right_in(&project) >= Some(right))
    }

    pub fn writes_data(&self, data: VolumeId) -> bool {
        writer_of(self.tx(), data).is_some_and(|owner| self.may_open(owner, Right::Use))
            || leases::holds_freed(self, data, Right::Use)
    }

    /// True when it may have a shared lease without the right to write. Only files are leased so.
    pub fn shares_data(&self, data: VolumeId) -> bool {
        writer_of(self.tx(), data).is_some_and(|file| self.may_file(InodeId(file.0), Right::Read))
    }

    /// The volume or file whose manager may cancel a job.
    fn subject_of_job(&self, id: u64) -> Option<VolumeId> {
        match crate::jobs::job(self.tx(), &self.meta.sessions, id).ok()?.info.kind {
            JobKind::Merge { layer, .. } => writer_of(self.tx(), layers::layer(self.tx(), layer).ok()?.data),
            kind => kind.volume(),
        }
    }

    pub fn reads_data(&self, data: VolumeId) -> bool {
        match layers::role(self.tx(), data) {
            None => self.may_open(data, Right::Read) || leases::holds_freed(self, data, Right::Read),
            Some(DataRole::NextHead(volume)) => self.may_open(volume, Right::Read),
            Some(DataRole::Layer(layer)) => self.reads_layer(layer),
            Some(DataRole::Shard(sealed, _)) => self.reads_data(sealed),
            Some(DataRole::Draft) => false,
        }
    }

    /// An unnamed layer counts only through those that are built on it: a merge fills it with the blocks of its child,
    /// which may be a clone in another project.
    pub fn reads_layer(&self, id: LayerId) -> bool {
        let mut pending = vec![id];
        let mut budget = DESCENDANTS_MAX;
        while let Some(id) = pending.pop() {
            let Ok(layer) = layers::layer(self.tx(), id) else { continue };
            if !is_unnamed(&layer) && self.may_open(layer.volume, Right::Read) {
                return true;
            }
            if budget > 0 {
                let children = layers::children(self.tx(), id, budget);
                budget -= children.len();
                // The oldest child continues the layer's own volume.
                pending.extend(children.into_iter().rev());
            }
        }
        false
    }

    pub fn owns(&self, client: ClientId) -> bool {
        self.meta.sessions.get(&client).is_some_and(|session| session.key == Some(self.key))
    }

    /// True for its own session, and for that of a limited host which writes only where the caller has this right.
    pub fn covers(&self, client: ClientId, right: Right) -> bool {
        let other = self.meta.sessions.get(&client).and_then(|session| table::host(self.tx(), session.key?));
        let Some(other) = other else { return false };
        let mut written = other.grants.iter().filter(|(_, granted)| **granted >= Right::Use).peekable();
        other.key == self.key
            || (written.peek().is_some() && written.all(|(name, _)| self.right_in(name) >= Some(right)))
    }
}

/// The project of a volume, a file or a pack.
pub(super) fn project_of(tx: &Tx, owner: VolumeId) -> Option<String> {
    if let Some(tree) = cairn_wire::mds::small_files::TreeId::of_pack(owner) {
        return super::trees::project_of(tx, tree);
    }
    table::project_of(tx, owner).or_else(|| files::project_of(tx, InodeId(owner.0)))
}

pub(super) fn found(is_visible: bool, what: &dyn std::fmt::Display) -> Result<(), MdsError> {
    if is_visible { Ok(()) } else { Err(MdsError::NotFound(what.to_string())) }
}

fn is_unnamed(layer: &Layer) -> bool {
    layer.state.is_fixed() && layer.snapshot.is_none()
}

/// The volume whose holder may write to a data volume. An unnamed layer belongs to its only child.
pub(super) fn writer_of(tx: &Tx, data: VolumeId) -> Option<VolumeId> {
    let mut id = match layers::role(tx, data) {
        None => return Some(data),
        Some(DataRole::NextHead(volume)) => return Some(volume),
        Some(DataRole::Draft | DataRole::Shard(..)) => return None,
        Some(DataRole::Layer(id)) => id,
    };
    loop {
        let layer = layers::layer(tx, id).ok()?;
        if !is_unnamed(&layer) {
            return Some(layer.volume);
        }
        let [child] = layers::children(tx, id, 2)[..] else { return None };
        id = child;
    }
}
