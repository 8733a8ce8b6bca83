//! Finds the host that a drain is about, whether it is an HA node, has servers, or is only a client.

use crate::model::Member;
use crate::{Error, Result};
use cairn_admin::Local;
use cairn_records::hosts::{KNOWN, KnownHost};
use cairn_wire::mds::{CsInfo, CsState, MdsInfo};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// One source's knowledge of a host.
struct Entry {
    id: String,
    name: String,
    address: Option<IpAddr>,
}

/// The names and addresses of all hosts.
pub(super) struct HostMap<'a> {
    entries: Vec<Entry>,
    members: &'a BTreeMap<String, Member>,
    metadata_servers: &'a [MdsInfo],
}

/// A host to drain.
#[derive(Debug)]
pub(super) struct DrainedHost {
    /// The name of its HA node, or else its host name, or else its address.
    pub name: String,
    addresses: Vec<IpAddr>,
}

impl<'a> HostMap<'a> {
    pub async fn read(
        local: &Local,
        members: &'a BTreeMap<String, Member>,
        chunk_servers: &[CsInfo],
        metadata_servers: &'a [MdsInfo],
    ) -> Result<Self> {
        let mut entries = Vec::new();
        for cs in chunk_servers.iter().filter(|cs| cs.state != CsState::Dropped) {
            let id = cs.location.host.to_string();
            entries.push(Entry { id, name: cs.location.host_name.clone(), address: Some(cs.addr.ip()) });
        }
        for member in members.values() {
            entries.push(Entry { id: member.host_id.clone(), name: member.host_name.clone(), address: member.address });
        }
        let known = super::store(local).list::<KnownHost>(KNOWN).await?;
        for node in cairn_client::roster::read(&local.client).await?.nodes.into_values() {
            let record = known.iter().find(|stored| stored.key[KNOWN.len()..] == node.host).map(|stored| &stored.value);
            if node.expelled_ns.is_none() && record.is_none_or(|record| !record.removed) {
                entries.push(Entry {
                    id: node.host,
                    name: node.name,
                    address: record.and_then(|record| record.address),
                });
            }
        }
        Ok(Self { entries, members, metadata_servers })
    }

    /// `word` is the name of an HA node, or the name or an address of a host.
    pub fn find(&self, word: &str) -> Result<DrainedHost> {
        let address = word.parse::<IpAddr>().ok();
        let mut names = self.entries.iter().filter(|entry| address.is_some() && entry.address == address);
        let host_name = names.next().map_or(word, |entry| &entry.name);
        if names.any(|other| other.name != host_name) {
            return Err(Error::Invalid(format!("several hosts have the address {word}; give the name of one")));
        }
        let mut nodes = self.members.iter().filter(|(_, member)| member.host_name == host_name);
        let node = self.members.get_key_value(word).or(nodes.next().filter(|_| nodes.next().is_none()));
        let is_own = |entry: &&Entry| node.map_or(entry.name == host_name, |(_, member)| entry.id == member.host_id);
        let own: Vec<&Entry> = self.entries.iter().filter(is_own).collect();
        if own.is_empty() && self.metadata_servers.iter().all(|mds| Some(mds.addr.ip()) != address) {
            return Err(Error::NotFound(format!(
                "{word:?} is neither an HA node nor a host of this cluster; `cairn node list` shows the hosts"
            )));
        }
        Ok(DrainedHost {
            name: node.map_or(host_name, |(name, _)| name).to_owned(),
            addresses: own.iter().filter_map(|entry| entry.address).chain(address).collect(),
        })
    }

    /// Why the metadata servers would, or might, have no majority without a host.
    pub fn quorum_problem(&self, host: &DrainedHost, is_current: &dyn Fn(&MdsInfo) -> bool) -> Option<String> {
        let voters = || self.metadata_servers.iter().filter(|mds| mds.voter);
        let remaining = || voters().filter(|mds| is_current(mds) && !host.addresses.contains(&mds.addr.ip()));
        let all = voters().count();
        let left = remaining().count();
        if left <= all / 2 {
            return Some(format!("only {left} of {all} metadata servers would be left, which is no majority"));
        }
        // A host without an agent or a chunk server has not told its address.
        let has_no_host = |mds: &&MdsInfo| self.entries.iter().all(|entry| entry.address != Some(mds.addr.ip()));
        let unassigned = remaining().find(has_no_host).filter(|_| host.addresses.is_empty() && left - 1 <= all / 2)?;
        Some(format!(
            "{} at {} may run on it, and is needed for a majority; start the agent of {}, so that its address is known",
            unassigned.mds, unassigned.addr, host.name
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::MdsId;

    /// The name and the quorum problem of a host, while the metadata server `down` does not run.
    fn drain(word: &str, down: u64) -> Result<(String, String)> {
        let ip = |last: u8| IpAddr::from([10, 0, 0, last]);
        let mds = |id: u8| MdsInfo {
            mds: MdsId(id.into()),
            addr: (ip(id), 2510).into(),
            voter: true,
            repository: String::new(),
        };
        let hosts = [("storage", Some(1)), ("voter", Some(2)), ("agentless", None), ("client", Some(9))];
        let entries =
            hosts.map(|(name, last)| Entry { id: name.to_owned(), name: name.to_owned(), address: last.map(ip) });
        let member = Member { host_id: "storage".to_owned(), host_name: "storage".to_owned(), ..Member::default() };
        let members = BTreeMap::from([("node1".to_owned(), member)]);
        let map = HostMap { entries: entries.into(), members: &members, metadata_servers: &[1, 2, 3].map(mds) };
        let host = map.find(word)?;
        let problem = map.quorum_problem(&host, &|mds| mds.mds.0 != down);
        Ok((host.name, problem.unwrap_or_default()))
    }

    #[test]
    fn every_kind_of_host_is_found_and_checked_against_the_quorum() {
        for (word, name, down, problem) in [
            ("node1", "node1", 2, "only 1 of 3"),
            ("storage", "node1", 2, "only 1 of 3"),
            ("voter", "voter", 1, "only 1 of 3"),
            ("10.0.0.2", "voter", 1, "only 1 of 3"),
            ("10.0.0.3", "10.0.0.3", 1, "only 1 of 3"),
            ("agentless", "agentless", 1, "MDS#3 at 10.0.0.3:2510 may run on it"),
        ] {
            assert_eq!(drain(word, 0).unwrap(), (name.to_owned(), String::new()));
            assert!(drain(word, down).unwrap().1.starts_with(problem), "{word}");
        }
        assert_eq!(drain("client", 1).unwrap().1, "");
        for word in ["nobody", "10.0.0.77", ""] {
            assert!(matches!(drain(word, 0), Err(Error::NotFound(_))), "{word}");
        }
    }
}
