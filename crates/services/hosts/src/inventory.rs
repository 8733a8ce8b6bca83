//! The hosts of a cluster, put together from their keys, their servers and their agents.

use crate::agent::{self, AgentStatus};
use crate::{Error, Result, network};
use cairn_admin::cluster::{self, mds_word};
use cairn_admin::nodes::records::{KNOWN, KnownHost};
use cairn_client::roster;
use cairn_macros::boxed;
use cairn_service::Local;
use cairn_wire::mds::{ClusterStat, CsInfo, CsState, MdsInfo};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Fewest digits of a host id that select a host.
const ID_PREFIX_MIN: usize = 8;

#[derive(Clone, Debug, Default)]
pub struct Host {
    /// Its id. That of a metadata server whose host is not known is empty.
    pub id: String,
    pub name: String,
    /// The addresses of its servers and of its agent.
    pub addresses: Vec<IpAddr>,
    /// Its chunk servers, but for dropped ones.
    pub chunk_servers: Vec<CsInfo>,
    /// The metadata servers at its addresses.
    pub metadata_servers: Vec<MdsInfo>,
    /// Its running agents. Clones of a host have one each.
    pub agents: Vec<AgentStatus>,
    /// An agent has run there under systemd.
    pub has_had_units: bool,
    /// Its name in high availability, if it has joined that.
    pub ha_node: Option<String>,
    /// It was removed from the cluster.
    pub is_removed: bool,
}

impl Host {
    /// True when it runs on this machine, as far as its addresses tell.
    pub fn is_here(&self) -> bool {
        self.addresses.iter().any(|ip| network::is_own(*ip))
    }

    /// Refuses a host that cannot be given a task. `otherwise` says what to do without an agent.
    pub(crate) fn check_reachable(&self, otherwise: &str) -> Result<()> {
        let name = &self.name;
        if self.is_removed || self.agents.is_empty() {
            return crate::refuse(format!("no agent of this cluster runs on {name}; start it, or {otherwise}"));
        }
        if self.machines().len() > 1 {
            return crate::refuse(format!(
                "several machines have the id of {name}; run `cairn node new-id` on the clone"
            ));
        }
        Ok(())
    }

    /// The machines that run under its id, each with a name and an address. Several are clones.
    pub fn machines(&self) -> Vec<(String, IpAddr)> {
        let agents = self.agents.iter().filter_map(|it| Some((it.name.clone(), it.address?)));
        let mut machines: Vec<(String, IpAddr)> = Vec::new();
        for (name, ip) in agents {
            machines.extend(machines.iter().all(|(_, other)| *other != ip).then_some((name, ip)));
        }
        // One machine may have servers at several addresses, or from before it was renamed.
        for cs in self.chunk_servers.iter().filter(|cs| cs.state.serves()) {
            let name = &cs.location.host_name;
            let ip = cs.addr.ip();
            machines.extend(machines.iter().all(|it| it.0 != *name && it.1 != ip).then(|| (name.clone(), ip)));
        }
        machines
    }
}

/// The hosts of a cluster at one moment.
#[derive(Clone, Debug)]
pub struct Inventory {
    /// The summary that it was made from.
    pub stat: ClusterStat,
    /// The hosts, by name.
    pub hosts: Vec<Host>,
}

impl Inventory {
    #[boxed]
    pub async fn read(local: &Local) -> Result<Self> {
        let stat = cluster::stat(&local.client).await?;
        let roster = roster::read(&local.client).await?;
        let store = crate::store(local);
        let stored = store.list::<KnownHost>(KNOWN).await?;
        let known: Vec<_> = stored.into_iter().map(|it| (it.key[KNOWN.len()..].to_owned(), it.value)).collect();
        // A removal ends with the expulsion, and must find its host when it is repeated.
        let is_removed = |id: &str| known.iter().any(|(other, host)| other == id && host.removed);
        let nodes = roster.nodes.into_values();
        let mut nodes: Vec<_> = nodes.filter(|node| node.expelled_ns.is_none() || is_removed(&node.host)).collect();
        nodes.sort_by_key(|node| node.joined_ns);
        let agents = store.list::<AgentStatus>(agent::PREFIX).await?.into_iter().map(|it| it.value).collect();
        let mut ha_nodes = cairn_ha::hosts::nodes(&store).await?;
        let mut inventory =
            Self::new(stat, nodes.into_iter().map(|node| (node.host, node.name)).collect(), known, agents);
        inventory.hosts.iter_mut().for_each(|host| host.ha_node = ha_nodes.remove(&host.id));
        Ok(inventory)
    }

    /// `joined` has the id and the name of each host in the roster.
    pub fn new(
        stat: ClusterStat,
        joined: Vec<(String, String)>,
        known: Vec<(String, KnownHost)>,
        agents: Vec<AgentStatus>,
    ) -> Self {
        let mut hosts: BTreeMap<String, Host> = BTreeMap::new();
        for (id, name) in joined {
            hosts.entry(id).or_default().name = name;
        }
        for cs in stat.cs.iter().filter(|cs| cs.state != CsState::Dropped) {
            let host = hosts.entry(cs.location.host.to_string()).or_default();
            host.name.clone_from(&cs.location.host_name);
            host.addresses.push(cs.addr.ip());
            host.chunk_servers.push(cs.clone());
        }
        for agent in agents {
            let host = hosts.entry(agent.host_id.clone()).or_default();
            if host.chunk_servers.is_empty() {
                host.name.clone_from(&agent.name);
            }
            host.addresses.extend(agent.address);
            host.agents.push(agent);
        }
        for (id, known) in known {
            let Some(host) = hosts.get_mut(&id) else { continue };
            host.is_removed = known.removed && host.chunk_servers.is_empty();
            host.has_had_units = known.has_units;
            host.addresses.extend(known.address);
        }
        // A host without an agent keeps its metadata server when its last disk is removed.
        for cs in stat.cs.iter().rev().filter(|cs| cs.state == CsState::Dropped) {
            let is_free = hosts.values().all(|host| host.is_removed || !host.addresses.contains(&cs.addr.ip()));
            if let Some(host) = hosts.get_mut(&cs.location.host.to_string())
                && is_free
                && host.addresses.is_empty()
            {
                host.addresses.push(cs.addr.ip());
            }
        }
        let mut hosts: Vec<Host> = hosts.into_iter().map(|(id, host)| Host { id, ..host }).collect();
        for mds in &stat.mds {
            let ip = mds.addr.ip();
            let mut owners = hosts.iter_mut().filter(|host| !host.is_removed && host.addresses.contains(&ip));
            match (owners.next(), owners.next()) {
                (Some(host), None) => host.metadata_servers.push(mds.clone()),
                (Some(_), Some(_)) => {}
                (None, _) => {
                    let name = ip.to_string();
                    let metadata_servers = vec![mds.clone()];
                    hosts.push(Host { name, addresses: vec![ip], metadata_servers, ..Host::default() });
                }
            }
        }
        hosts.sort_by(|a, b| a.name.cmp(&b.name));
        Self { stat, hosts }
    }

    /// The hosts that were not removed.
    pub fn members(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|host| !host.is_removed)
    }

    /// The host with an id.
    pub fn get(&self, id: &str) -> Option<&Host> {
        self.hosts.iter().find(|host| host.id == id)
    }

    /// The host with this name, address or start of its id. A removed one is found only if no other fits.
    pub fn find(&self, word: &str) -> Result<&Host> {
        let word = word.trim();
        let is_meant = |host: &&Host| {
            host.name.eq_ignore_ascii_case(word)
                || (word.len() >= ID_PREFIX_MIN && host.id.starts_with(word))
                || word.parse().is_ok_and(|ip| host.addresses.contains(&ip))
        };
        let found: Vec<&Host> = self.members().filter(is_meant).collect();
        match found[..] {
            [host] => Ok(host),
            [] => self.hosts.iter().find(is_meant).ok_or_else(|| {
                Error::NotFound(format!("no host `{word}` has joined; `cairn node list` shows those that have"))
            }),
            _ => {
                let ids: Vec<&str> = found.iter().map(|host| host.id.as_str()).collect();
                Err(Error::Invalid(format!(
                    "`{word}` names {} hosts; give one of the ids {}",
                    ids.len(),
                    ids.join(", ")
                )))
            }
        }
    }

    /// True when a metadata server answers the leader.
    pub fn is_running(&self, mds: &MdsInfo) -> bool {
        !matches!(mds_word(&self.stat, mds), "silent" | "stopped")
    }

    /// True when nothing of a host answers.
    pub fn is_down(&self, host: &Host) -> bool {
        host.agents.is_empty()
            && !host.chunk_servers.iter().any(|cs| cs.state.serves())
            && !host.metadata_servers.iter().any(|mds| self.is_running(mds))
    }

    /// True when nothing answers on the machine of a host. Several host ids can share a machine, as in a quickstart
    /// cluster, and then have the same name and address.
    pub fn is_machine_down(&self, host: &Host) -> bool {
        let shares_it =
            |other: &&Host| other.name == host.name && other.addresses.iter().any(|ip| host.addresses.contains(ip));
        self.is_down(host) && self.members().filter(shares_it).all(|other| self.is_down(other))
    }

    /// The name and the address of another machine that runs under this host id.
    pub fn twin_of(&self, id: &str) -> Option<(String, IpAddr)> {
        let host = self.get(id)?;
        let servers = host.chunk_servers.iter().filter(|cs| cs.state.serves());
        let servers = servers.map(|cs| (cs.location.host_name.clone(), cs.addr.ip()));
        host.machines().into_iter().chain(servers).find(|(_, ip)| !network::is_own(*ip))
    }
}
