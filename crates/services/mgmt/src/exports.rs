//! Guards that need the configuration of every kind of export.

use cairn_admin::{Error, Local, Result};
use cairn_service::Handle;
use cairn_wire::mds::VolumeInfo;

/// Refuses a volume that is a LUN or a namespace. Its lease protects it only while a gateway serves it.
///
/// # Errors
/// [`Error::Refused`], or those of the store.
pub async fn refuse_exported(local: &Local, info: &VolumeInfo) -> Result<()> {
    if !local.cluster.has_layers().await? {
        return Ok(());
    }
    let (handle, id) = (Handle::attach(&local.client, &local.cluster), info.volume.0);
    let refuse = |what: &str, command: &str| {
        Err(Error::Refused(format!("volume {} is {what}; remove that first (`{command}` shows it)", info.name)))
    };
    if cairn_iscsi::config::targets(&handle).await?.iter().flat_map(|it| &it.luns).any(|it| it.volume_id == id) {
        return refuse("an iSCSI LUN", "cairn iscsi list");
    }
    if cairn_nvme::config::list(&handle).await?.iter().flat_map(|it| &it.namespaces).any(|it| it.volume_id == id) {
        return refuse("an NVMe namespace", "cairn nvme list");
    }
    Ok(())
}
