//! The changes that disaster recovery makes to groups. The bridge decides on them. Design: `docs/design/machines.md`.

mod definition;
mod xml;

pub use definition::{Definition, Disk, LocalizeError, Origin};

use crate::cores::change::{Change, RECOVERY};
use crate::cores::scheduler::Scheduler;
use crate::model::{Group, Kind, Protocol, Snapshot, check_name};
use crate::operations::{GROUP_SIZE_MAX, GROUPS_MAX, check_allowed, check_unique, depends_on};
use crate::{Error, Result, records};
use cairn_macros::boxed;
use cairn_service::{Batch, Store};
use cairn_wire::mds::Severity;
use std::collections::BTreeMap;

/// The prefixes of the records that [`Groups`] and [`Definition`] read.
pub const PREFIXES: [&str; 2] = [records::STATE, definition::PREFIX];

const ATTEMPTS_MAX: usize = 16;

/// The groups as they were read. A change fails with a conflict if its group has changed since.
pub struct Groups {
    store: Store,
    snapshot: Snapshot,
}

impl Groups {
    #[boxed]
    pub async fn read(store: &Store) -> Result<Self> {
        Ok(Self { store: store.clone(), snapshot: records::load(store).await? })
    }

    /// False in a cluster that has never had high availability.
    pub fn was_used(&self) -> bool {
        self.snapshot.version != 0
    }

    pub fn all(&self) -> &BTreeMap<String, Group> {
        &self.snapshot.state.groups
    }

    /// Why no node could start a group now.
    pub fn obstacle(&self, name: &str, group: &Group) -> Option<String> {
        if self.snapshot.state.members.is_empty() {
            return Some("no host has run `cairn ha join`".to_owned());
        }
        let unplaced = Group { owner: None, previous: None, failed_on: Vec::new(), ..group.clone() };
        Scheduler::trusting(&self.snapshot)
            .choose(&self.snapshot.state, name, &unplaced)
            .err()
            .map(|error| error.to_string())
    }

    /// Fails unless a group can be added and started.
    pub fn check_new(&self, name: &str, group: &Group) -> Result<()> {
        if self.all().contains_key(name) {
            return Err(Error::Exists(format!("the HA group {name} exists; remove it with `cairn ha delete {name}`")));
        }
        check(&self.snapshot, name, group)?;
        self.obstacle(name, group).map_or(Ok(()), |why| Err(Error::Refused(format!("{name} cannot be placed: {why}"))))
    }

    /// Replaces a group, or deletes it if it has no resources. `news` follows its name in the event log.
    #[boxed]
    pub async fn put(&self, name: &str, group: Group, news: Option<&str>) -> Result<()> {
        if self.all().get(name) == Some(&group) {
            return Ok(());
        }
        self.commit(name, &group, news, Batch::new()).await
    }

    /// Stores a group that no administrator of this cluster has defined, with the definitions of its domains.
    #[boxed]
    pub async fn put_copy(
        &self,
        name: &str,
        group: Group,
        definitions: &BTreeMap<String, Definition>,
        news: &str,
    ) -> Result<()> {
        let mut batch = Batch::new();
        let mut has_changed = self.all().get(name) != Some(&group);
        for (domain, definition) in group.domains().filter_map(|it| definitions.get_key_value(it)) {
            if Definition::read(&self.store, Origin::Copied, domain).await?.as_ref() != Some(definition) {
                batch = batch.put(Origin::Copied.key(domain), definition);
                has_changed = true;
            }
        }
        if !has_changed {
            return Ok(());
        }
        check(&self.snapshot, name, &group)?;
        for resource in &group.resources {
            if let Kind::Portal { protocol: protocol @ (Protocol::Iscsi | Protocol::Nvme), .. } = resource.kind {
                records::register_standby_gateway(&self.store, protocol).await?;
            }
        }
        self.commit(name, &group, Some(news), batch).await
    }

    async fn commit(&self, name: &str, group: &Group, news: Option<&str>, batch: Batch) -> Result<()> {
        let old = self.all().get(name);
        let mut snapshot = self.snapshot.clone();
        let mut attempts = 0;
        loop {
            if !group.resources.is_empty()
                && old.is_none_or(|it| it.resources != group.resources || it.after != group.after)
            {
                check(&snapshot, name, group)?;
            }
            let mut change = Change::new(&snapshot);
            change.put(name, group.clone());
            change.events.extend(news.map(|news| (Severity::Info, RECOVERY, format!("{name} {news}"))));
            let Err(error) = records::commit_with(&self.store, &snapshot, &change, batch.clone()).await else {
                return Ok(());
            };
            attempts += 1;
            records::refresh(&self.store, &mut snapshot).await?;
            let is_conflict = matches!(error, cairn_service::Error::Conflict { .. });
            if !is_conflict || attempts == ATTEMPTS_MAX || snapshot.state.groups.get(name) != old {
                return Err(error.into());
            }
        }
    }
}

/// The checks of `ha create`, for a whole group.
fn check(snapshot: &Snapshot, name: &str, group: &Group) -> Result<()> {
    check_name("group", name)?;
    let mut state = snapshot.state.clone();
    state.groups.remove(name);
    if state.groups.len() >= GROUPS_MAX {
        return Err(Error::Refused(format!("a cluster has at most {GROUPS_MAX} groups")));
    }
    if group.resources.is_empty() || !serde_json::to_vec(group).is_ok_and(|json| json.len() <= GROUP_SIZE_MAX) {
        return Err(Error::Invalid(format!(
            "the definition of {name} is empty, or longer than {GROUP_SIZE_MAX} bytes"
        )));
    }
    if group.after.iter().any(|other| depends_on(&state, other, name)) {
        return Err(Error::Invalid(format!("{name} would wait for a group that waits for it")));
    }
    for resource in &group.resources {
        resource.check()?;
        check_unique(&state, name, resource)?;
        check_allowed(&state, resource)?;
        state.groups.entry(name.to_owned()).or_default().resources.push(resource.clone());
    }
    Ok(())
}
