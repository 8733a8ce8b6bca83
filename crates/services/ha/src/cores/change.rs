//! A transaction on the records, as data.

use crate::model::{Group, Lease, Snapshot, State};
use cairn_wire::mds::Severity;
use std::collections::{BTreeMap, BTreeSet};

/// Groups that an agent changes in one transaction. The others wait for its next round.
const GROUPS_MAX: usize = 64;

// The codes of events.
pub const CONFIGURED: &str = "HAM-1001";
pub const PLACED: &str = "HAM-1002";
pub const MAINTENANCE: &str = "HAM-1003";
pub const RECOVERY: &str = "HAM-1004";
pub const FENCED: &str = "HAM-2001";
pub const FAILED: &str = "HAM-2002";
pub const ABANDONED: &str = "HAM-2003";
pub const STRAY_STOPPED: &str = "HAM-2005";
pub const LINK_LOST: &str = "HAM-2006";

/// It takes effect only if the state still has the version from which it was made.
#[derive(Clone, Debug)]
pub struct Change {
    pub version: u64,
    /// The state with this change applied.
    pub state: State,
    /// The revisions that leases must still have.
    pub expected: BTreeMap<String, u64>,
    /// Leases to write or delete.
    pub leases: BTreeMap<String, Option<Lease>>,
    pub events: Vec<(Severity, &'static str, String)>,
    edited: BTreeSet<String>,
}

impl Change {
    pub fn new(snapshot: &Snapshot) -> Self {
        Self {
            version: snapshot.version,
            state: snapshot.state.clone(),
            expected: BTreeMap::new(),
            leases: BTreeMap::new(),
            events: Vec::new(),
            edited: BTreeSet::new(),
        }
    }

    pub fn is_empty(&self, snapshot: &Snapshot) -> bool {
        self.leases.is_empty() && self.events.is_empty() && self.state == snapshot.state
    }

    pub fn is_full(&self) -> bool {
        self.edited.len() >= GROUPS_MAX || self.events.len() >= 2 * GROUPS_MAX
    }

    pub fn event(&mut self, severity: Severity, code: &'static str, text: String) {
        self.events.push((severity, code, text));
    }

    /// Replaces a group, or deletes it if it has no resources left.
    pub fn put(&mut self, name: &str, group: Group) {
        if self.state.groups.get(name) == Some(&group) {
            return;
        }
        self.edited.insert(name.to_owned());
        if group.resources.is_empty() {
            self.state.groups.remove(name);
        } else {
            self.state.groups.insert(name.to_owned(), group);
        }
    }

    /// Lets `edit` change a copy of each group in turn, as long as the transaction has space.
    pub fn edit_groups(&mut self, mut edit: impl FnMut(&mut Self, &str, &mut Group)) {
        for (name, mut group) in self.state.groups.clone() {
            if self.is_full() {
                return;
            }
            edit(self, &name, &mut group);
            self.put(&name, group);
        }
    }
}
