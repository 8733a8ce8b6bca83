//! Volumes that are block devices or sockets of hosts. Format: `docs/formats/devices.md`.

pub mod claims;
mod fence;
mod hosts;
mod requests;

pub use cairn_records::attachments::{Attachment, AttachmentKind, key};
pub use fence::{fence, raise_epoch};
pub use requests::{Action, Executor, attach, detach, serve};

use crate::{Error, Local, Result, volumes};
use cairn_layers::admin::Target;
use cairn_macros::boxed;
use cairn_records::attachments::ATTACHMENTS;
use cairn_records::claims::{Claim, Server};
use cairn_service::{Handle, Store, Stored, table};
use cairn_types::{GlobalId, VolumeId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const POLL_PERIOD: Duration = Duration::from_millis(100);
/// Attachments must follow a resize within this many periods: 1 minute.
const RESIZE_POLLS_MAX: u32 = 600;
const HOST_NAME_SIZE_MAX: usize = 64;

/// How a volume is to be attached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachOptions {
    #[serde(rename = "as")]
    pub kind: AttachmentKind,
    pub migratable: bool,
    /// Guests on several hosts write at the same time.
    #[serde(default)]
    pub shared: bool,
    pub persistent: bool,
}

/// A volume or snapshot as attachments name it.
pub struct Subject {
    /// The global id, which is also that of its attachments.
    pub id: String,
    pub name: String,
    pub volume: u64,
    pub snapshot: Option<u64>,
}

/// Looks up a volume, or a snapshot given as `VOLUME@NAME`.
#[boxed]
pub async fn identify(local: &Local, name: &str) -> Result<Subject> {
    Ok(match local.cluster.resolve(name).await? {
        Target::Volume(info) => {
            let id = volumes::get(local, info.volume).await?.global_id;
            Subject { id, name: info.name, volume: info.volume.0, snapshot: None }
        }
        Target::Snapshot(snapshot) => Subject {
            id: match local.client.cluster().filter(|_| local.client.trust().is_limited()) {
                // A received snapshot has the id of its original, which the metadata servers cannot tie to a project.
                Some(cluster) => GlobalId { cluster, id: snapshot.layer.0 }.to_string(),
                None => snapshot.label.id.to_string(),
            },
            name: format!("{}@{}", snapshot.volume_name, snapshot.label.name),
            volume: snapshot.volume.0,
            snapshot: Some(snapshot.layer.0),
        },
    })
}

/// Refuses a name that cannot be a part of a key.
pub fn check_host_name(name: &str) -> Result<()> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/');
    if name.is_empty() || name.len() > HOST_NAME_SIZE_MAX || !is_plain {
        return Err(Error::Invalid(format!(
            "a host name has 1 to {HOST_NAME_SIZE_MAX} characters, and no slash or space"
        )));
    }
    Ok(())
}

/// The attachments of all hosts, by volume and host.
#[boxed]
pub async fn list(store: &Store) -> Result<Vec<Attachment>> {
    let mut all: Vec<Attachment> = store.list(ATTACHMENTS).await?.into_iter().map(|stored| stored.value).collect();
    all.sort_by(|a, b| (&a.volume, &a.host).cmp(&(&b.volume, &b.host)));
    Ok(all)
}

/// As [`list`], with the guests of `nbd serve` and `vhost serve` that keep a volume in use while their server is down.
#[boxed]
pub async fn list_with_guests(local: &Local) -> Result<Vec<Attachment>> {
    let mut all = list(&Handle::attach(&local.client, &local.cluster).store()).await?;
    all.extend(claims::unserved(local).await?.into_iter().map(|(name, claim)| describe_unserved(name, claim)));
    all.sort_by(|a, b| (&a.volume, &a.host).cmp(&(&b.volume, &b.host)));
    Ok(all)
}

fn describe_unserved(volume: String, claim: Claim) -> Attachment {
    let kind = if claim.server == Server::Vhost { AttachmentKind::Vhost } else { AttachmentKind::Nbd };
    let endpoints = Vec::from_iter(claim.endpoints).join(",");
    Attachment {
        volume,
        volume_id: claim.volume,
        host: claim.host,
        by_id: String::new(),
        device: endpoints,
        kernel_device: String::new(),
        driver: String::new(),
        read_only: claim.read_only,
        kind,
        migratable: false,
        persistent: false,
        in_service: false,
        size: None,
        error: Some(format!("`{} serve` is down, and its guest may come back", kind.name())),
    }
}

/// Refuses to attach `id` while another host has it, unless both only read. `host` is the id of this host.
#[boxed]
pub async fn check_free(store: &Store, id: &str, host: &str, read_only: bool) -> Result<()> {
    let all = store.list::<Attachment>(&key(id, "")).await?;
    match all.iter().find(|stored| stored.key != key(id, host) && !(read_only && stored.value.read_only)) {
        Some(Stored { value: Attachment { volume, host, .. }, .. }) => {
            Err(Error::Refused(format!("volume {volume} is attached on the host {host}; detach it there first")))
        }
        None => Ok(()),
    }
}

/// Waits until every attachment of a volume that has just been resized presents its size.
#[boxed]
pub async fn await_size(local: &Local, volume: VolumeId) -> Result<()> {
    let mut polls = 0;
    loop {
        let current = volumes::get(local, volume).await?;
        let all = table::list::<Attachment>(&local.cluster, &key(&current.global_id, "")).await?;
        // A socket has no size until its guest arrives.
        let is_behind = |attachment: &Attachment| {
            attachment.size.map_or(attachment.kind == AttachmentKind::Device, |size| size != current.size)
        };
        let Some(late) = all.into_iter().map(|(_, attachment)| attachment).find(is_behind) else { return Ok(()) };
        let why = match late.error {
            Some(error) => error,
            None if polls < RESIZE_POLLS_MAX => {
                tokio::time::sleep(POLL_PERIOD).await;
                polls += 1;
                continue;
            }
            None => "run `cairn attach status` there".to_owned(),
        };
        let text =
            format!("volume {} is resized, but the host {} has not confirmed that: {why}", late.volume, late.host);
        return Err(Error::Partial(Error::Refused(text).into()));
    }
}
