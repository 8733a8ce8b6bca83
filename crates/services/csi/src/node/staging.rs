//! Staging: a volume gets its device, and its file system is created and mounted once for the node.

use super::{Node, filesystem, mounts};
use crate::capability::FILE_SYSTEMS;
use crate::devices::{Action, Device};
use crate::proto::{MountVolume, VolumeCapability};
use crate::{Error, Result};
use std::path::Path;
use tonic::Code;

impl Node {
    /// Stages a volume unless it is staged. A device that has failed is replaced once no pod has it.
    pub(super) fn ensure_staged(&self, volume: &str, staging: &Path, capability: &VolumeCapability) -> Result<Device> {
        let mut found = self.ask(volume, Action::Find)?;
        if found.take_if(|device| !device.is_alive).is_some() {
            self.release(volume, staging)?;
        }
        if let Some(mount) = mounts::at(staging)? {
            let is_wanted = |wanted: &MountVolume| wanted.fs_type.is_empty() || wanted.fs_type == mount.fs_type;
            let device = found.filter(|it| mount.uses(&it.path) && capability.mount.as_ref().is_some_and(is_wanted));
            let text = format!("{} has another volume or another type of file system", staging.display());
            return device.ok_or_else(|| Error::new(Code::AlreadyExists, text));
        }
        let device = self.ask(volume, Action::Attach)?.filter(|device| device.is_alive);
        let device =
            device.ok_or_else(|| Error::new(Code::Unavailable, "the device failed right after it was made"))?;
        let Some(wanted) = &capability.mount else { return Ok(device) };
        let mounted = self.mount(volume, &device, staging, wanted, device.read_only || capability.is_read_only());
        // After a final error the kubelet does not unstage, so the volume would stay in use.
        if mounted.is_err()
            && found.is_none()
            && let Err(error) = self.release(volume, staging)
        {
            tracing::warn!("volume {volume} stays attached: {error}");
        }
        mounted.map(|()| device)
    }

    fn mount(
        &self,
        volume: &str,
        device: &Device,
        staging: &Path,
        wanted: &MountVolume,
        read_only: bool,
    ) -> Result<()> {
        if device.is_formatting || filesystem::is_blank(&device.path)? {
            if read_only {
                return Err(Error::refused(format!("volume {volume} has no file system and is read-only")));
            }
            let fs_type = if wanted.fs_type.is_empty() { FILE_SYSTEMS[0] } else { &wanted.fs_type };
            // An interrupted mkfs leaves a device that is neither blank nor usable. The mark says to start over.
            self.ask(volume, Action::SetFormatting(true))?;
            filesystem::create(&device.path, fs_type)?;
            self.ask(volume, Action::SetFormatting(false))?;
            tracing::info!("created an {fs_type} file system on volume {volume}");
        }
        let fs_type = filesystem::recognize(&device.path)?;
        if !FILE_SYSTEMS.contains(&fs_type.as_str()) || !(wanted.fs_type.is_empty() || wanted.fs_type == fs_type) {
            let content = if fs_type.is_empty() { "data without a file system" } else { &fs_type };
            return Err(Error::refused(format!("volume {volume} holds {content}, so it is not formatted or mounted")));
        }
        std::fs::create_dir_all(staging).map_err(Error::io(format!("create {}", staging.display())))?;
        filesystem::mount(&device.path, staging, &fs_type, &wanted.mount_flags, read_only)?;
        tracing::info!("mounted volume {volume} on {}", staging.display());
        // A clone may be larger than its origin.
        if let Some(mount) = mounts::at(staging)?.filter(|mount| !mount.is_read_only())
            && let Err(error) = filesystem::grow(&device.path, &mount)
        {
            tracing::warn!("the file system of volume {volume} keeps its size: {error}");
        }
        Ok(())
    }

    /// Unstages a volume. It is refused while the volume is published, because its device name may be reused.
    pub(super) fn release(&self, volume: &str, staging: &Path) -> Result<()> {
        if let Some(device) = self.ask(volume, Action::Find)? {
            let users: Vec<_> = mounts::all()?.into_iter().filter(|mount| mount.uses(&device.path)).collect();
            if let Some(other) = users.iter().find(|mount| mount.point != staging) {
                let state = if device.is_alive { "" } else { " has failed, and" };
                let text = format!("volume {volume}{state} is still mounted on {}", other.point.display());
                return Err(Error::refused(text));
            }
            users.iter().try_for_each(|mount| mounts::unmount(&mount.point))?;
        }
        self.ask(volume, Action::Detach).map(drop)
    }
}
