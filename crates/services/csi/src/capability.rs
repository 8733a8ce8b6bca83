//! The volume capabilities that the driver supports.

use crate::proto::{VolumeCapability, access_mode};
use crate::{Error, Result, names};

/// The supported file systems. The first is the default.
pub(crate) const FILE_SYSTEMS: [&str; 2] = ["ext4", "xfs"];

/// Checks that a request has a capability and that it is supported.
pub(crate) fn check(capability: Option<&VolumeCapability>) -> Result<&VolumeCapability> {
    use access_mode::*;
    let capability = capability.ok_or_else(|| Error::invalid("the volume capability is missing"))?;
    match (&capability.block, &capability.mount) {
        (Some(()), None) => {}
        (None, Some(mount)) if mount.fs_type.is_empty() || FILE_SYSTEMS.contains(&mount.fs_type.as_str()) => {}
        (None, Some(mount)) => {
            return Err(Error::invalid(format!(
                "the file system {:?} is not supported; use ext4 or xfs",
                mount.fs_type
            )));
        }
        _ => return Err(Error::invalid("a volume capability needs one access type: block or mount")),
    }
    match capability.mode() {
        SINGLE_NODE_WRITER | SINGLE_NODE_SINGLE_WRITER | SINGLE_NODE_MULTI_WRITER => Ok(capability),
        SINGLE_NODE_READER_ONLY | MULTI_NODE_READER_ONLY => Ok(capability),
        MULTI_NODE_SINGLE_WRITER | MULTI_NODE_MULTI_WRITER => Ok(capability),
        _ => Err(Error::invalid("the access mode is missing or unknown")),
    }
}

/// As [`check`], for the volume with this id.
pub(crate) fn check_for<'a>(volume: &str, capability: Option<&'a VolumeCapability>) -> Result<&'a VolumeCapability> {
    let capability = check(capability)?;
    match (names::directory(volume), &capability.mount) {
        (Some(_), None) => Err(Error::invalid(format!("volume {volume} is a directory, and not a block device"))),
        (None, Some(_)) if capability.is_multi_writer() => Err(Error::invalid(format!(
            "ReadWriteMany would corrupt the file system of the block volume {volume}; use a file volume"
        ))),
        _ => Ok(capability),
    }
}

impl VolumeCapability {
    fn mode(&self) -> i32 {
        self.access_mode.as_ref().map_or(0, |access| access.mode)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        matches!(self.mode(), access_mode::SINGLE_NODE_READER_ONLY | access_mode::MULTI_NODE_READER_ONLY)
    }

    /// True when several nodes may have the volume.
    pub(crate) fn is_shared(&self) -> bool {
        self.mode() == access_mode::MULTI_NODE_READER_ONLY || self.is_multi_writer()
    }

    /// True when other nodes may have the volume while one writes.
    pub(crate) fn is_multi_writer(&self) -> bool {
        matches!(self.mode(), access_mode::MULTI_NODE_SINGLE_WRITER | access_mode::MULTI_NODE_MULTI_WRITER)
    }
}
