//! Where a host keeps the attachments of one cluster, and under which name the cluster knows them.

use crate::persistent::Persistent;
use cairn_device::state::{self, Slot, State};
use cairn_records::attachments::{Attachment, fence_key, fence_keys};
use cairn_records::claims::{Claim, Server};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

/// Replaces both directories, for a user other than root.
const DIR_VARIABLE: &str = "CAIRN_ATTACH_DIR";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub name: String,
    /// The last part of the keys of its records.
    pub id: String,
}

impl Identity {
    /// The keys of the fences of the attachment with this id. With an empty one, their prefixes.
    pub(crate) fn fence_keys(&self, id: &str) -> [String; 2] {
        fence_keys(&self.name, &self.id, id)
    }
}

#[derive(Clone, Debug)]
pub struct Host {
    pub cluster: String,
    pub identity: Identity,
    /// The directory of the links.
    pub(crate) root: PathBuf,
    pub(crate) persistent: Persistent,
}

fn directory(default: &str, name: &str) -> io::Result<PathBuf> {
    std::env::var_os(DIR_VARIABLE).map_or(Ok(default.into()), |dir| std::path::absolute(Path::new(&dir).join(name)))
}

fn root() -> io::Result<PathBuf> {
    directory(state::ROOT, "dev")
}

/// The volume behind the kernel's device `node`, if that is a guest's disk. It also works while the device is created.
pub fn guest_volume(node: &Path) -> io::Result<Option<String>> {
    let text = node.to_string_lossy();
    let Ok(index) = text.trim_start_matches(|letter: char| !letter.is_ascii_digit()).parse() else { return Ok(None) };
    let drivers = [cairn_device::Driver::Nbd, cairn_device::Driver::Ublk];
    let Some(driver) = drivers.into_iter().find(|driver| driver.node(index) == node) else { return Ok(None) };
    let owns = |state: &State| state.index.is_none_or(|own| own == index) && driver.owns(index, &state.id);
    Ok(state::list(&root()?)?.into_iter().filter(|state| state.migratable).find(owns).map(|state| state.name))
}

impl Host {
    pub fn new(cluster: &str, identity: Identity) -> io::Result<Self> {
        let persistent = Persistent::new(directory("/var/lib/cairn-attach", "lib")?.join(cluster));
        Ok(Self { cluster: cluster.to_owned(), identity, root: root()?, persistent })
    }

    pub(crate) fn slot(&self, id: &str) -> Slot {
        Slot::new(&self.root, id)
    }

    /// The service's lock and sockets are in a slot without a state.
    pub(crate) fn service_slot(&self) -> Slot {
        self.slot(&format!("@{}", self.cluster))
    }

    pub(crate) fn states(&self) -> io::Result<Vec<State>> {
        let mut all = state::list(&self.root)?;
        all.retain(|state| state.cluster == self.cluster);
        Ok(all)
    }

    pub(crate) fn claim(&self, state: &State) -> Claim {
        Claim {
            id: state.id.clone(),
            server: Server::Attachment,
            host: self.identity.name.clone(),
            host_id: self.identity.id.clone(),
            names: [state.name.clone()].into(),
            volume: state.volume,
            snapshot: state.snapshot,
            read_only: state.read_only,
            baseline: state.baseline,
            fence_key: Some(fence_key(&self.identity.name, &state.id)),
            ..Claim::default()
        }
    }

    pub(crate) fn describe(&self, state: &State) -> Attachment {
        let slot = self.slot(&state.id);
        let sockets = slot.socket_paths(state);
        // A device has only links, and so has a server that does not listen yet.
        let paths = if sockets[1].exists() { sockets } else { slot.links(state) };
        let [device, by_id] = paths.map(|link| link.display().to_string());
        Attachment {
            volume: state.name.clone(),
            volume_id: state.volume,
            host: self.identity.name.clone(),
            device,
            by_id,
            kernel_device: state.index.map(|index| state.driver.node(index).display().to_string()).unwrap_or_default(),
            driver: if state.is_device() { state.driver.name().to_owned() } else { String::new() },
            read_only: state.read_only,
            kind: state.kind,
            migratable: state.migratable,
            persistent: self.persistent.contains(&state.id),
            in_service: state.in_service,
            size: state.size,
            error: state.failure().map(|failure| failure.reason).or_else(|| state.error.clone()),
        }
    }
}
