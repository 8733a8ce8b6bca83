//! The work on small files, snapshots and locks, done by limited hosts in the directory of a project. One more mount
//! may only read. An [`Intruder`] sends any request, and two [`trespassers`] go beyond the rights that they have.

mod forwarded_writes;
mod trespassers;

use super::mount::Mount;
use crate::checkers::shadow::Invariant;
use crate::scenario::projects::intruder::{Intruder, Targets};
use crate::sites::machine::Machine;
use crate::sites::{Role, Sites, Verdict};
use crate::world::NodeIndex;
use cairn_admin::projects::{self, ProjectUpdate};
use cairn_mds::MdsCore;
use cairn_stdx::Rng;
use cairn_types::{ClientId, HostId, InodeId, NodeId, Timestamp};
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::projects::{KeyState, LimitedHost, ProjectRequest, Right};
use cairn_wire::pass::{HostKey, PassRules};
use std::net::SocketAddr;
use std::rc::Rc;

/// Each has the directory of its name. That of the workload is the last, so its packs sort behind the others.
pub(super) const PROJECTS: [&str; 3] = ["spare", "extra", "work"];
const EMPTY_PROJECT: &str = "empty";
/// The processes with limited keys. The third mount and the agent are administrators.
const HOSTS: [(&str, &[(&str, Right)]); 7] = [
    ("first", &[("work", Right::Use)]),
    ("second", &[("work", Right::Use)]),
    ("requester", &[("work", Right::Manage)]),
    ("viewer", &[("work", Right::Read)]),
    ("vandal", &[("work", Right::Read), ("spare", Right::Manage)]),
    ("stranger", &[("spare", Right::Manage), ("extra", Right::Manage)]),
    ("intruder", &[(EMPTY_PROJECT, Right::Manage)]),
];

/// What a seed with projects has set up.
#[derive(Clone, Copy)]
pub(super) struct Projects {
    /// In the order of [`PROJECTS`].
    pub directories: [InodeId; 3],
    intruder: NodeIndex,
}

fn key_of(name: &str) -> Option<HostKey> {
    HOSTS.iter().position(|(host, _)| *host == name).map(|index| HostKey([1 + index as u8; 32]))
}

fn hosts() -> Vec<LimitedHost> {
    let host = |(name, grants): &(&str, &[(&str, Right)])| LimitedHost {
        key: key_of(name).expect("it is listed"),
        state: KeyState::Joined,
        name: String::new(),
        host: HostId::default(),
        joined: Timestamp::default(),
        grants: grants.iter().map(|(project, right)| ((*project).to_owned(), *right)).collect(),
    };
    HOSTS.iter().map(host).collect()
}

pub(in crate::sites) fn run(sites: &mut Sites, seed: u64, has_faults: bool) -> Verdict {
    sites.shared.workspace.has_projects.set(true);
    match seed % 4 {
        2 => sites.run_snapshots(has_faults).map(drop)?,
        3 => sites.run_counters(seed, has_faults)?,
        _ => sites.run_small_files(has_faults)?,
    }
    tend_intruder(sites);
    sites.verdict()
}

/// Gives the machine of a process its limited key, before its first link.
pub(in crate::sites) fn limit(sites: &mut Sites, machine: &Machine) {
    if sites.shared.workspace.has_projects.get() {
        let key = machine.name.split('-').next().and_then(key_of);
        machine.nodes.iter().for_each(|node| sites.world.nodes[node.0].limited_key = key);
    }
}

pub(super) fn set_up(sites: &mut Sites) -> Verdict {
    let directories = sites.check("the projects", async |sites| {
        let local = &sites[0].local;
        projects::create(local, EMPTY_PROJECT, ProjectUpdate::default()).await?;
        let mut directories = [InodeId::ROOT; 3];
        for (inode, name) in directories.iter_mut().zip(PROJECTS) {
            let settings = ProjectUpdate {
                directory: Some(name.to_owned()),
                own_settings: Some(true),
                ..ProjectUpdate::default()
            };
            projects::create(local, name, settings).await?;
            *inode = cairn_admin::directories::walk(local, &[name], false).await?.inode;
        }
        local.client.call(MdsRequest::Project(ProjectRequest::Add { hosts: hosts() })).await?;
        Ok(directories)
    })?;
    let world = &mut sites.world;
    let rules = world.inspect(sites.servers[0].nodes[0], |core: &mut MdsCore| core.meta().pass_rules().cloned());
    let ended = PassRules { generation: 0, ..rules.flatten().expect("the cluster has projects") };
    let key = key_of("intruder").expect("it is listed");
    let intruder = world.add_node(SocketAddr::from(([10, 66, 0, 1], 1)), NodeId::Client(ClientId(0)), Vec::new());
    world.nodes[intruder.0].limited_key = Some(key);
    world.start(intruder, Box::new(Intruder::new(key, ended, Rng::new(sites.rng.next_u64()))));
    sites.shared.workspace.projects.set(Some(Projects { directories, intruder }));
    Ok(())
}

/// Adds the mount that may only read, if the seed has projects.
pub(super) fn add_viewer(sites: &mut Sites, read: impl AsyncFn(Mount) + Clone + 'static) {
    if !sites.shared.workspace.has_projects.get() {
        return;
    }
    let shared = Rc::clone(&sites.shared);
    let process = sites.processes.len();
    sites.add(("viewer", Some(0), Role::Holder), move |machine, config| {
        let shared = Rc::clone(&shared);
        let read = read.clone();
        async move { read(Mount::new(shared, process, &machine, config, false).await).await }
    });
}

pub(super) fn add_trespassers(sites: &mut Sites) {
    let Some(projects) = sites.shared.workspace.projects.get() else { return };
    for name in ["vandal", "stranger"] {
        let shared = Rc::clone(&sites.shared);
        sites.add((name, Some(0), Role::Spared), move |_, config| {
            trespassers::run(Rc::clone(&shared), config, projects, name == "vandal")
        });
    }
}

/// Tells the intruder real ids, and takes its verdict.
pub(super) fn tend_intruder(sites: &mut Sites) {
    let Some(Projects { intruder, .. }) = sites.shared.workspace.projects.get() else { return };
    let mds = sites.servers[0].nodes[0];
    let addr = sites.world.nodes[mds.0].addr;
    let targets = sites.world.inspect(mds, |core: &mut MdsCore| Targets::of(core.meta(), addr));
    if let Some(what) = sites.world.inspect(intruder, |intruder: &mut Intruder| intruder.update(targets)).flatten() {
        sites.shared.ledger.fail_as(Invariant::I22, what);
    }
}
