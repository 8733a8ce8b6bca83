//! The bridge as one more gateway of a volume, so that a guest can have its disk open in two clusters as it migrates.

use crate::daemon::HostOptions;
use crate::site::Site;
use cairn_admin::{Error, Result};
use cairn_env_real::runtime::timeout;
use cairn_target::{Gateway, GatewayOptions, Unit};
use cairn_types::VolumeId;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{OnceCell, watch};

/// How long an attachment waits for the holder of the volume.
const REACH_WAIT: Duration = Duration::from_secs(5);

pub(super) struct Sharing {
    host: Option<HostOptions>,
    gateway: OnceCell<Gateway>,
    recalled: watch::Sender<BTreeSet<VolumeId>>,
}

/// While it exists, no peer shares the volume.
pub(crate) struct Recall<'a>(&'a Sharing, VolumeId);

impl Drop for Recall<'_> {
    fn drop(&mut self) {
        self.0.recalled.send_modify(|all| _ = all.remove(&self.1));
    }
}

impl Sharing {
    pub(super) fn new(host: Option<HostOptions>) -> Self {
        Self { host, gateway: OnceCell::new(), recalled: watch::Sender::default() }
    }

    /// Starts the gateway at its first use, because it takes a port. Without one, attachments are exclusive.
    pub(super) async fn gateway(&self, site: &Site) -> Option<&Gateway> {
        let host = self.host.as_ref()?;
        let options = GatewayOptions { protocol: "nbd", portals: Vec::new(), link_ip: host.link_ip };
        let started = self.gateway.get_or_try_init(|| Gateway::start(&site.local, &host.client, options)).await;
        started.inspect_err(|error| tracing::warn!("peers cannot share volumes with this cluster: {error}")).ok()
    }

    pub(super) async fn closed(&self, volume: VolumeId) {
        if let Some(gateway) = self.gateway.get() {
            gateway.closed(volume).await;
        }
    }

    pub(super) fn recall(&self, volume: VolumeId) -> Recall<'_> {
        self.recalled.send_modify(|all| _ = all.insert(volume));
        Recall(self, volume)
    }

    pub(super) fn is_recalled(&self, volume: VolumeId) -> bool {
        self.recalled.borrow().contains(&volume)
    }

    pub(super) async fn recalled(&self, volume: VolumeId) {
        let _ = self.recalled.subscribe().wait_for(|all| all.contains(&volume)).await;
    }
}

/// Waits until the holder of the volume answers.
pub(super) async fn reach(unit: &Rc<dyn Unit>) -> Result<()> {
    match timeout(REACH_WAIT, unit.reservations()).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(Error::Refused("the volume is in use by a client that does not share it".to_owned())),
    }
}
