//! Volumes that are local block devices of hosts. Format: `docs/formats/devices.md`.

use cairn_service::Record;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The prefix of [`key`].
pub const ATTACHMENTS: &str = "attachments/";

/// A volume or snapshot that is a block device of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Attachment {
    /// Name of the volume when it was attached, or a snapshot as `VOLUME@NAME`.
    pub volume: String,
    /// Id of the volume.
    pub volume_id: u64,
    /// Name of the host.
    pub host: String,
    /// The link to the device by name: `/dev/cairn/NAME`.
    pub device: String,
    /// The link to the device by global id.
    pub by_id: String,
    /// The device of the kernel, such as `/dev/nbd0`.
    pub kernel_device: String,
    /// `ublk` or `nbd`.
    pub driver: String,
    /// Whether writes are refused.
    pub read_only: bool,
}

impl Record for Attachment {}

/// The key of the attachment with the id `id` on the host with the id `host`.
pub fn key(id: &str, host: &str) -> String {
    format!("{ATTACHMENTS}{id}/{host}")
}
