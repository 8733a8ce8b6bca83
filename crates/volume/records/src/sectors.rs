//! The sector size of a volume. Partition tables and file systems count in sectors, so it belongs to the volume.
//!
//! The first export records it in a tag, which goes along to clones, copies, replicas and other clusters.

use crate::iscsi::{TARGETS, Target};
use crate::nvme::{SUBSYSTEMS, SubsystemRecord};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_service::operation::{Error, Result};
use cairn_service::table;
use cairn_types::VolumeId;
use cairn_types::text::shell_quote;
use cairn_wire::mds::catalog::{CatalogRequest, VolumeChange};
use cairn_wire::mds::{MdsRequest, VolumeInfo};

/// The tag that holds the sector size: one of [`SIZES`].
pub const TAG: &str = "cairn.sector-size";
/// The sector sizes. `512e` has logical sectors of 512 bytes in physical ones of 4096.
pub const SIZES: [&str; 3] = [DEFAULT, "512e", "4096"];
/// The sector size of a volume that has none recorded.
pub const DEFAULT: &str = "512";

/// The bytes of a logical sector.
pub fn logical_size(size: &str) -> u32 {
    if size == "4096" { 4096 } else { 512 }
}

/// The entry of [`SIZES`] that has this text.
pub fn parse_size(text: &str) -> Option<&'static str> {
    SIZES.into_iter().find(|size| *size == text)
}

async fn recorded(cluster: &Cluster, volume: VolumeId) -> Result<Option<&'static str>> {
    Ok(cluster.details(&[volume]).await?.remove(0).tags.get(TAG).and_then(|size| parse_size(size)))
}

/// The sector size of a volume, if it has one. Exports of release 0.2.0 have it only in their own record.
#[boxed]
pub async fn of(cluster: &Cluster, volume: VolumeId) -> Result<Option<&'static str>> {
    if let Some(size) = recorded(cluster, volume).await? {
        return Ok(Some(size));
    }
    let targets = table::list::<Target>(cluster, TARGETS).await?;
    let subsystems = table::list::<SubsystemRecord>(cluster, SUBSYSTEMS).await?;
    let luns = targets.iter().flat_map(|(_, target)| &target.luns).filter(|export| export.volume == volume.0);
    let namespaces =
        subsystems.iter().flat_map(|(_, subsystem)| &subsystem.namespaces).filter(|export| export.volume == volume.0);
    let mut sizes =
        luns.map(|lun| lun.sector_size.to_string()).chain(namespaces.map(|namespace| namespace.block_size.to_string()));
    Ok(sizes.find_map(|size| parse_size(&size)))
}

/// The sector size for a new export: the one that is wanted, or else the volume's own. One that would make the
/// volume's data unreadable is refused.
#[boxed]
pub async fn choose(cluster: &Cluster, info: &VolumeInfo, wanted: Option<&str>) -> Result<&'static str> {
    let own = of(cluster, info.volume).await?;
    let wanted = wanted.and_then(parse_size);
    if let Some((own, wanted)) = own.zip(wanted).filter(|(own, wanted)| logical_size(own) != logical_size(wanted))
        && (info.chunks > 0 || cluster.details(&[info.volume]).await?.remove(0).parent.is_some())
    {
        return Err(Error::Refused(format!(
            "volume {} was written with the sector size {own}, and with {wanted} its partitions would be unreadable; \
             leave the size out, or change it first with `cairn volume set {} tag.{TAG}={wanted}`",
            info.name,
            shell_quote(&info.name)
        )));
    }
    Ok(wanted.or(own).unwrap_or(DEFAULT))
}

/// Records the sector size with which a volume is exported.
#[boxed]
pub async fn record(cluster: &Cluster, info: &VolumeInfo, size: &str) -> Result<()> {
    if recorded(cluster, info.volume).await? == Some(size) {
        return Ok(());
    }
    let change = VolumeChange { tags: vec![(TAG.to_owned(), Some(size.to_owned()))], ..VolumeChange::default() };
    check(&change)?;
    cluster.call(MdsRequest::Catalog(CatalogRequest::Change { volume: info.volume, change })).await?;
    Ok(())
}

/// Records the sector size of an export that is about to be removed, unless the volume has one, or is gone.
#[boxed]
pub async fn keep(cluster: &Cluster, volume: u64, size: &str) -> Result<()> {
    match cluster.volume(&volume.to_string()).await {
        Ok(info) if size != DEFAULT && recorded(cluster, info.volume).await?.is_none() => {
            record(cluster, &info, size).await
        }
        Err(error) if !error.is_not_found() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Gives a new clone or copy of `origin` its sector size, unless `change` has another.
#[boxed]
pub async fn inherit(cluster: &Cluster, origin: &VolumeInfo, change: &mut VolumeChange) -> Result<()> {
    if let Some(size) = of(cluster, origin.volume).await? {
        change.tags.insert(0, (TAG.to_owned(), Some(size.to_owned())));
    }
    Ok(())
}

/// Refuses a value of the tag that is no sector size.
pub fn check(change: &VolumeChange) -> Result<()> {
    let is_wrong =
        |(key, value): &(String, Option<String>)| key == TAG && value.iter().any(|size| parse_size(size).is_none());
    if change.tags.iter().any(is_wrong) {
        Err(Error::Invalid(format!("the tag {TAG} is one of {}", SIZES.join(", "))))
    } else {
        Ok(())
    }
}
