//! The gateways as users see them.

use cairn_macros::boxed;
use cairn_service::{Error, Handle};
use cairn_target::Port;
use serde::Serialize;
use utoipa::ToSchema;

/// A running or stopped `cairn iscsi serve`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = IscsiGateway)]
pub struct GatewayInfo {
    /// Its port id, which is also its portal group tag.
    pub port: u16,
    /// The name of its host.
    pub host: String,
    /// The addresses at which it listens.
    pub addresses: Vec<String>,
    /// False once it has stopped, or its session has expired.
    pub up: bool,
}

/// The gateways that run or are expected back, by port id.
#[boxed]
pub async fn gateways(handle: &Handle) -> Result<Vec<GatewayInfo>, Error> {
    let describe = |port: Port| {
        let addresses = port.portals.iter().map(ToString::to_string).collect();
        GatewayInfo { port: port.id, host: port.host, addresses, up: port.is_up }
    };
    Ok(cairn_target::ports_in_service(&handle.store(), crate::PROTOCOL).await?.into_iter().map(describe).collect())
}

/// Removes a stopped gateway and its portals from all listings, until it starts again.
#[boxed]
pub async fn delete_gateway(handle: &Handle, port: u16) -> Result<(), Error> {
    cairn_target::retire_port(&handle.store(), crate::PROTOCOL, port).await
}
