//! What the hosts at the other ends of forwarding links may do. Design: `docs/design/projects.md`.
//!
//! The metadata servers are asked once for each link and volume, and again every second. While they do not answer, the
//! last answer holds, as a pass does.

use cairn_client::LocalClient;
use cairn_env_real::runtime::{sleep, spawn};
use cairn_stdx::planted;
use cairn_types::{Duration, VolumeId};
use cairn_wire::LinkId;
use cairn_wire::mds::ask;
use cairn_wire::mds::projects::{RIGHTS_MAX, Right};
use cairn_wire::pass::HostKey;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

const RECHECK_PERIOD: Duration = Duration::from_secs(1);
/// Most volumes whose rights are kept for one link. Others are asked for again.
const LINK_VOLUMES_MAX: usize = 256;

struct Peer {
    /// None for a host with full access, and for this host's own key.
    key: Option<HostKey>,
    rights: BTreeMap<VolumeId, Right>,
}

/// A link that is not up has no right.
pub(crate) struct PeerRights {
    /// None where no limited host is admitted.
    client: Option<LocalClient>,
    peers: RefCell<BTreeMap<LinkId, Peer>>,
    is_rechecking: Cell<bool>,
}

impl PeerRights {
    pub fn new(client: Option<LocalClient>) -> Rc<Self> {
        Rc::new(Self { client, peers: RefCell::default(), is_rechecking: Cell::new(false) })
    }

    pub fn add(&self, link: LinkId, key: Option<HostKey>) {
        self.peers.borrow_mut().insert(link, Peer { key, rights: BTreeMap::new() });
    }

    pub fn remove(&self, link: LinkId) {
        self.peers.borrow_mut().remove(&link);
    }

    pub fn clear(&self) {
        self.peers.take();
    }

    pub fn limited_key(&self, link: LinkId) -> Option<HostKey> {
        self.peers.borrow().get(&link)?.key
    }

    pub fn known(&self, link: LinkId, volume: VolumeId) -> Option<Right> {
        let peers = self.peers.borrow();
        let peer = peers.get(&link)?;
        if peer.key.is_none() || planted!("forwarder_trusts_limited_hosts") {
            return Some(Right::Manage);
        }
        peer.rights.get(&volume).copied()
    }

    pub async fn fetch(self: &Rc<Self>, link: LinkId, volume: VolumeId) -> Option<Right> {
        if let Some(right) = self.known(link, volume) {
            return Some(right);
        }
        let right = self.ask(vec![(self.limited_key(link)?, volume)]).await?.pop()??;
        let mut peers = self.peers.borrow_mut();
        let rights = &mut peers.get_mut(&link)?.rights;
        if rights.len() >= LINK_VOLUMES_MAX {
            rights.pop_first();
        }
        rights.insert(volume, right);
        if !self.is_rechecking.replace(true) && !planted!("forwarder_keeps_rights") {
            spawn(Rc::clone(self).recheck());
        }
        Some(right)
    }

    async fn ask(&self, asked: Vec<(HostKey, VolumeId)>) -> Option<Vec<Option<Right>>> {
        let rights = self.client.as_ref()?.ask(ask::projects::Rights { asked }).await;
        rights.inspect_err(|error| tracing::warn!("could not read the rights of a client host: {error}")).ok()
    }

    /// Runs for as long as any right is known.
    async fn recheck(self: Rc<Self>) {
        loop {
            sleep(RECHECK_PERIOD).await;
            let mut known = Vec::new();
            for (link, peer) in self.peers.borrow().iter() {
                let Some(key) = peer.key else { continue };
                known.extend(peer.rights.keys().map(|volume| (*link, key, *volume)));
            }
            if known.is_empty() {
                return self.is_rechecking.set(false);
            }
            for page in known.chunks(RIGHTS_MAX) {
                let rights = self.ask(page.iter().map(|(_, key, volume)| (*key, *volume)).collect()).await;
                for ((link, _, volume), right) in page.iter().zip(rights.unwrap_or_default()) {
                    self.update(*link, *volume, right);
                }
            }
        }
    }

    fn update(&self, link: LinkId, volume: VolumeId, right: Option<Right>) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&link)
            && peer.rights.remove(&volume).is_some()
            && let Some(right) = right
        {
            peer.rights.insert(volume, right);
        }
    }
}
