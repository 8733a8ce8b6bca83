//! File volumes. The device service mounts each once for the node, and pods get bind mounts of that.

use super::{Node, create_target, filesystem, mounts};
use crate::devices::{Action, Device, has_failed};
use crate::proto::{NodeGetVolumeStatsResponse, VolumeCapability, VolumeCondition};
use crate::{Error, Result};
use std::path::Path;
use tonic::Code;

const DEAD: &str = "the mount of the volume has ended or was revoked; restart the pods that use it";

impl Node {
    /// Has a file volume mounted, or mounted again if its mount has failed.
    pub(super) fn stage_directory(&self, volume: &str, capability: &VolumeCapability) -> Result<Device> {
        let flags = capability.mount.iter().flat_map(|mount| mount.mount_flags.clone()).collect();
        self.ask(volume, Action::Mount(flags))?.ok_or_else(|| Error::new(Code::Internal, "there is no mount"))
    }

    pub(super) fn publish_directory(
        &self,
        volume: &str,
        capability: &VolumeCapability,
        target: &Path,
        read_only: bool,
    ) -> Result<()> {
        let staged = self.stage_directory(volume, capability)?;
        let point = mounts::checked_path("the mount point", &staged.path.to_string_lossy())?;
        let Some(source) = mounts::at(&point)? else {
            let text = format!("the mount on {} has not reached this pod; its parent must be shared", point.display());
            return Err(Error::new(Code::Internal, text));
        };
        let has_option = capability.mount.iter().flat_map(|mount| &mount.mount_flags).any(|flag| flag == "ro");
        let read_only = read_only || capability.is_read_only() || staged.read_only || has_option;
        if has_failed(target) {
            mounts::unmount(target)?;
        }
        match mounts::at(target)? {
            Some(mount) if mount.is_copy_of(&source) && mount.is_read_only() == read_only => Ok(()),
            Some(_) => {
                let text = format!("{} has another volume or another access mode", target.display());
                Err(Error::new(Code::AlreadyExists, text))
            }
            None => {
                create_target(target, false).map_err(Error::io(format!("create {}", target.display())))?;
                mounts::bind(&point, target, read_only)
            }
        }
    }
}

/// The quota and the usage of a file volume that is published on `path`.
pub(super) fn stats(volume: &str, path: &Path) -> Result<NodeGetVolumeStatsResponse> {
    if mounts::at(path)?.is_none_or(|mount| !mount.fs_type.ends_with(".cairn")) {
        return Err(super::not_mounted(volume, &path.to_string_lossy()));
    }
    let abnormal = has_failed(path);
    let (usage, message) = if abnormal { (Vec::new(), DEAD) } else { (filesystem::usage(path)?, "mounted") };
    let volume_condition = Some(VolumeCondition { abnormal, message: message.to_owned() });
    Ok(NodeGetVolumeStatsResponse { usage, volume_condition })
}
