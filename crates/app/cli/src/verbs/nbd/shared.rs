//! `cairn nbd serve --shared`: exports that other processes serve at the same time.

use anyhow::{Result, bail};
use cairn_client::ClientConfig;
use cairn_env::block::BlockDevice;
use cairn_service::Local;
use cairn_target::{Gateway, GatewayOptions, Unit, UnitDevice};
use cairn_types::VolumeId;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// Long enough for the lease of a client that has died to expire.
const OPEN_MAX: Duration = Duration::from_secs(30);

pub(crate) async fn start(local: &Local, config: &ClientConfig, link_ip: IpAddr) -> Result<Gateway> {
    Ok(Gateway::start(local, config, GatewayOptions { protocol: "nbd", portals: Vec::new(), link_ip }).await?)
}

/// Opens a volume and waits until it can be used.
pub(crate) async fn open(gateway: &Gateway, volume: VolumeId, read_only: bool) -> Result<Rc<dyn BlockDevice>> {
    wait_until_usable(gateway.open(volume, read_only).await?).await
}

pub(super) async fn wait_until_usable(unit: Rc<dyn Unit>) -> Result<Rc<dyn BlockDevice>> {
    let Ok(reached) = tokio::time::timeout(OPEN_MAX, unit.reservations()).await else {
        bail!("it is in use by a client that does not share it or cannot be reached; `cairn volume show` names that")
    };
    reached?;
    Ok(Rc::new(UnitDevice::new(unit)))
}
