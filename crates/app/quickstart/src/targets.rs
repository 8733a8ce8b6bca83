//! The iSCSI and NVMe/TCP targets of a quickstart cluster. Each exports a volume of its own.

use super::children::Children;
use super::layout::{Layout, ServicePorts};
use anyhow::Result;
use cairn_command::context::Context;
use cairn_service::Handle;
use cairn_wire::mds::{MdsError, MdsRequest, VolumeOptions};

/// The name of the iSCSI target and of the NVMe subsystem.
const NAME: &str = "demo";
const ISCSI_VOLUME: &str = "demo-iscsi";
const NVME_VOLUME: &str = "demo-nvme";
/// A volume uses space only as it is written.
const VOLUME_SIZE: u64 = 4 << 30;

/// Starts both targets, and returns the environment variables that say where they are.
pub fn start(layout: &Layout, context: &Context, children: &mut Children<'_>) -> Result<Vec<(&'static str, String)>> {
    let (iqn, nqn) = match configure(context) {
        Ok(names) => names,
        // The user may have changed the demo exports.
        Err(error) => {
            eprintln!("note: continuing without the iSCSI and NVMe/TCP targets: {error:#}");
            return Ok(Vec::new());
        }
    };
    let ServicePorts { iscsi, nvme, .. } = layout.service_ports()?;
    let iscsi_addr = format!("127.0.0.1:{iscsi}");
    let nvme_addr = format!("127.0.0.1:{nvme}");
    let url = format!("iscsi://{iscsi_addr}/{iqn}/1");
    children.start_front_end("iscsi", &url, &["iscsi", "serve", "--listen", &iscsi_addr])?;
    children.start_front_end("nvme", &format!("{nvme_addr} {nqn}"), &["nvme", "serve", "--listen", &nvme_addr])?;
    children.wait_for_port("iscsi", &iscsi_addr)?;
    children.wait_for_port("nvme", &nvme_addr)?;
    Ok(vec![("CAIRN_ISCSI", url), ("CAIRN_NVME_PORT", nvme.to_string()), ("CAIRN_NVME_NQN", nqn)])
}

/// Creates what is missing, and returns the IQN and the NQN.
fn configure(context: &Context) -> Result<(String, String)> {
    context.with_cluster(async |client, cluster| {
        for name in [ISCSI_VOLUME, NVME_VOLUME].map(str::to_owned) {
            match client
                .call(MdsRequest::VolumeCreate { name, size: VOLUME_SIZE, options: VolumeOptions::default() })
                .await
            {
                Ok(_) | Err(MdsError::Exists(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let handle = Handle::attach(client, cluster);
        let iqn = cairn_iscsi::config::ensure_exported(&handle, NAME, ISCSI_VOLUME).await?;
        Ok((iqn, cairn_nvme::config::ensure_exported(&handle, NAME, NVME_VOLUME).await?))
    })
}
