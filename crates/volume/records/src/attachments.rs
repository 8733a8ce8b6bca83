//! Volumes that are local block devices of hosts. Format: `docs/formats/devices.md`.

use cairn_service::Record;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The prefix of [`key`].
pub const ATTACHMENTS: &str = "attachments/";
/// The prefix of [`fence_key`].
pub const FENCES: &str = "attach-fences/";
/// The purpose of the sessions of `cairn attach serve`.
pub const SERVICE_PURPOSE: &str = "attach";

/// How a volume appears on its host: as a kernel device, a vhost-user-blk socket or an NBD socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum AttachmentKind {
    #[default]
    Device,
    Vhost,
    Nbd,
}

impl AttachmentKind {
    /// Its name in commands and records.
    pub fn name(self) -> &'static str {
        match self {
            Self::Device => "device",
            Self::Vhost => "vhost",
            Self::Nbd => "nbd",
        }
    }
}

/// A volume or snapshot that is a block device or a socket of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Attachment {
    /// Name of the volume when it was attached, or a snapshot as `VOLUME@NAME`.
    pub volume: String,
    /// Id of the volume.
    pub volume_id: u64,
    /// Name of the host.
    pub host: String,
    /// The link to the device or socket by name: `/dev/cairn/NAME`.
    pub device: String,
    /// The link to the device by global id.
    pub by_id: String,
    /// The device of the kernel, such as `/dev/nbd0`. Empty for a socket.
    pub kernel_device: String,
    /// `ublk` or `nbd`. Empty for a socket.
    pub driver: String,
    /// Whether writes are refused.
    pub read_only: bool,
    #[serde(default, rename = "as")]
    pub kind: AttachmentKind,
    /// Whether its guest can migrate live.
    #[serde(default)]
    pub migratable: bool,
    /// Whether it comes back after a reboot.
    #[serde(default)]
    pub persistent: bool,
    /// Whether the host's attachment service serves it, and not a process of its own.
    #[serde(default)]
    pub in_service: bool,
    /// The size in bytes that the host presents, if it is known.
    pub size: Option<u64>,
    /// Why it is not served, or has not followed a resize.
    pub error: Option<String>,
}

impl Record for Attachment {}

/// The key of the attachment with the id `id` on the host with the id `host`.
pub fn key(id: &str, host: &str) -> String {
    format!("{ATTACHMENTS}{id}/{host}")
}

/// Keeps a host from using an attachment that it had. It outlasts all sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// Name of the volume, for messages.
    pub volume: String,
}

impl Record for Fence {}

/// The key of the fence of the attachment with the id `id` on the host with the name or the id `host`.
pub fn fence_key(host: &str, id: &str) -> String {
    format!("{FENCES}{host}/{id}")
}

/// The keys of the fences that a host obeys. Its id outlasts a rename, but is not known while the host is down.
pub fn fence_keys(host_name: &str, host_id: &str, id: &str) -> [String; 2] {
    [host_name, host_id].map(|host| fence_key(host, id))
}
