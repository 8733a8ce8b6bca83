//! Finds the host that an operator has named. Records have the name that a host had when they began, and its id.

use crate::{Local, Result, nodes};
use std::collections::BTreeSet;

pub(super) struct NamedHost<'a> {
    pub name: &'a str,
    /// Those of the hosts that have this name now, and of those that [`NamedHost::add`] has found.
    pub ids: BTreeSet<String>,
    /// The names under which these have attached a volume.
    pub names: BTreeSet<String>,
}

impl<'a> NamedHost<'a> {
    /// `name` may be an id too.
    pub async fn find(local: &Local, name: &'a str) -> Result<Self> {
        let nodes = nodes::status(local).await?.nodes.into_iter();
        let named = nodes.filter(|node| node.name == name && node.expelled_ns.is_none() && !node.host_id.is_empty());
        Ok(Self { name, ids: named.map(|node| node.host_id).collect(), names: [name.to_owned()].into() })
    }

    /// True if a record with this name and id may be of that host.
    pub fn is(&self, name: &str, id: &str) -> bool {
        name == self.name || id == self.name || self.ids.contains(id)
    }

    /// Takes in the host of a record, if it may be the one that is meant.
    pub fn add(&mut self, name: &str, id: &str) {
        if self.is(name, id) {
            self.ids.insert(id.to_owned());
            self.names.insert(name.to_owned());
        }
    }
}
