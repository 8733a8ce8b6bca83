//! The settings that a new volume inherits from the root directory, and notes about those that it does not inherit.

use crate::placement::{Layout, Placement, value};
use crate::protection::Protection;
use crate::qos::{Compression, Qos};
use crate::{Error, Local, Result, key_rule, keys, plans, templates, volumes};
use cairn_export::Cluster;
use cairn_export::keys::S3_KEY;
pub use cairn_export::keys::root_key;
use cairn_layers::stream::ReceiveOptions;
use cairn_macros::boxed;
use cairn_records::locks::Mark;
use cairn_types::text::shell_quote;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::ask;
use cairn_wire::mds::catalog::{Settings, VolumeChange};
use cairn_wire::mds::compression::COMPRESSION;
use cairn_wire::mds::encryption::{KEY_TAG, KeyId};
use cairn_wire::mds::stripes::Encoding;

/// In place of the name of a key: no encryption, whatever the root directory has.
pub const NO_KEY: &str = "none";

/// The attributes of the root directory that the metadata servers do not copy to a volume themselves.
struct RootDefaults {
    encoding: Option<Encoding>,
    compression: Option<Compression>,
    key: Option<KeyId>,
}

impl RootDefaults {
    async fn read(local: &Local) -> Result<Self> {
        let pairs = local.client.ask(ask::AttributesGet { inode: InodeId::ROOT }).await?;
        let key = pairs.iter().find(|(name, _)| name == "encryption").and_then(|(_, id)| KeyId::parse(id));
        Ok(Self { encoding: value(&pairs, "encoding").ok(), compression: value(&pairs, COMPRESSION).ok(), key })
    }
}

/// Creates an empty volume for a user. It has the encoding, the compression and the key of the root directory, unless
/// `change`, its template, its project or `key` says otherwise.
#[boxed]
pub async fn create(
    local: &Local,
    name: Option<String>,
    size: u64,
    key: Option<&str>,
    change: VolumeChange,
) -> Result<VolumeId> {
    create_with_key(local, name, size, choose_key(local, key, &change).await?, change).await
}

/// As [`create`], for a copy of data that had `key`. That data stays its owner's, wherever the copy is.
#[boxed]
pub async fn create_for_copy(
    local: &Local,
    name: Option<String>,
    size: u64,
    key: Option<&str>,
    change: VolumeChange,
) -> Result<VolumeId> {
    let key = match key.filter(|name| *name != NO_KEY) {
        Some(name) => Some(keys::id_of(local, name).await?),
        None => choose_key(local, key, &change).await?,
    };
    create_with_key(local, name, size, key, change).await
}

/// The key of a new volume: the one that is named, or else that of its project, or that of the root directory.
#[boxed]
pub async fn choose_key(local: &Local, named: Option<&str>, change: &VolumeChange) -> Result<Option<KeyId>> {
    let project = plans::project_of_new(local, change).await?;
    let Some(name) = named else {
        let owned = match &project {
            Some(project) => key_rule::owner(&local.cluster, project).await?.default_key(),
            None => None,
        };
        return Ok(owned.or(RootDefaults::read(local).await?.key));
    };
    let key = match keys::id_of(local, name).await {
        Err(error) if name == NO_KEY && error.is_not_found() => None,
        id => Some(id?),
    };
    key_rule::admit(&local.cluster, project.as_deref(), key).await?;
    Ok(key)
}

async fn create_with_key(
    local: &Local,
    name: Option<String>,
    size: u64,
    key: Option<KeyId>,
    mut change: VolumeChange,
) -> Result<VolumeId> {
    let root = RootDefaults::read(local).await?;
    plans::apply_defaults(local, &mut change).await?;
    if root.encoding.is_some() || root.compression.is_some() {
        let (settings, qos) = match &change.template {
            Some(name) => templates::get(&local.cluster, name).await.map(|it| (it.settings, it.qos))?,
            None => Default::default(),
        };
        let settings = change.settings.or(settings);
        if settings.redundancy.is_none() && settings.encoding.is_none() {
            change.settings.encoding = root.encoding;
        }
        let is_open = key.is_none() && Qos::of_change(&change.tags)?.or(qos).compression().is_none();
        if is_open && root.compression.is_some() && has_domains(local, &settings).await? {
            change.tags.extend(Qos::default().with_compression(root.compression).to_tags());
        }
    }
    let volume = volumes::create_copy(&local.cluster, name, size, key.map(keys::new_encryption), change).await?;
    if let Some(key) = key {
        keys::confirm_use(local, key).await?;
    }
    Ok(volume)
}

/// Compression needs a failure domain for each replica, and a default must not keep a volume from being created.
async fn has_domains(local: &Local, settings: &Settings) -> Result<bool> {
    let placement = Placement::of_inode(&local.client, InodeId::ROOT).await?.with(settings);
    let replicas = Protection::of_inode(&local.client, InodeId::ROOT).await?.with(settings).redundancy.replicas();
    Ok(Layout::fetch(&local.client).await?.require(placement, "compression", replicas.into()).is_ok())
}

/// For a volume that [`create`] did not make, notes on the attributes of the root directory that it lacks.
#[boxed]
pub async fn missed_defaults(local: &Local, volume: &VolumeInfo) -> Result<Vec<String>> {
    let root = RootDefaults::read(local).await?;
    let details = local.cluster.details(&[volume.volume]).await?.remove(0);
    let name = &volume.name;
    let mut notes = Vec::new();
    if root.key.is_some() && !details.tags.contains_key(KEY_TAG) {
        notes.push(format!("volume {name} is not encrypted, although the root directory is"));
    }
    if let Some(encoding) = root.encoding.filter(|_| details.encoding.is_none()) {
        let command = format!("cairn volume set {} encoding={encoding}", shell_quote(name));
        notes.push(format!("volume {name} does not have the encoding of the root directory; `{command}` sets it"));
    }
    let may_compress = !details.tags.contains_key(KEY_TAG) && Qos::of_tags(&details.tags).compression().is_none();
    if let Some(compression) = root.compression.filter(|_| may_compress) {
        let command = format!("cairn volume set {} compression={compression}", shell_quote(name));
        notes.push(format!("volume {name} does not have the compression of the root directory; `{command}` sets it"));
    }
    Ok(notes)
}

/// True if the root directory is encrypted, and the S3 store was created without a key.
pub(crate) async fn has_plain_store(local: &Local) -> Result<bool> {
    let exists =
        async |key: &str| crate::table::get::<Mark>(&local.cluster, key.to_owned()).await.map(|it| it.is_some());
    Ok(root_key(&local.cluster).await?.is_some() && exists(cairn_records::s3::LAYOUT).await? && !exists(S3_KEY).await?)
}

/// How a user's stream is received. `key` may be [`NO_KEY`], which admits plain data although the root is encrypted.
#[boxed]
pub async fn receive_options(local: &Local, force: bool, key: Option<&str>) -> Result<ReceiveOptions> {
    match key {
        None => Ok(ReceiveOptions { force, needs_encryption: root_key(&local.cluster).await?.is_some() }),
        Some(NO_KEY) => Ok(ReceiveOptions { force, needs_encryption: false }),
        Some(_) => Err(Error::Invalid(format!("a stream keeps its own key, so the only choice is `{NO_KEY}`"))),
    }
}

/// Says what a new clone has not taken from its origin, and which of its own settings the shared data lacks.
pub async fn clone_notes(cluster: &Cluster, origin: &VolumeInfo, clone: &VolumeInfo) -> Result<Vec<String>> {
    let details = cluster.details(&[origin.volume, clone.volume]).await?;
    let theirs = &details[0];
    let ours = &details[1];
    let mut notes = Vec::new();
    let their_qos = Qos::of_tags(&theirs.tags);
    let our_qos = Qos::of_tags(&ours.tags);
    let is_missing = |key: &String| !ours.tags.contains_key(key) && !key.starts_with("cairn.");
    let missed = [
        ("IOPS limit", theirs.limits.iops > 0 && ours.limits.iops == 0),
        ("bandwidth limit", theirs.limits.bandwidth > 0 && ours.limits.bandwidth == 0),
        ("QoS limits", their_qos.limits().0.keys().any(|key| our_qos.get(key).is_none())),
        ("template", theirs.template.is_some() && ours.template.is_none()),
        ("tags", theirs.tags.keys().any(is_missing)),
    ];
    let missed: Vec<&str> = missed.into_iter().filter_map(|(what, is_missed)| is_missed.then_some(what)).collect();
    if !missed.is_empty() {
        notes.push(format!("the clone does not take these from {}: {}", origin.name, missed.join(", ")));
    }
    let placement = |info: &VolumeInfo| (info.redundancy, info.failure_domain, info.tier);
    if (placement(origin), theirs.encoding, their_qos.placement())
        != (placement(clone), ours.encoding, our_qos.placement())
    {
        notes.push(shared_data_note(&clone.name));
    }
    Ok(notes)
}

/// Says that the placement of a clone does not cover what it shares with its origin.
pub fn shared_data_note(clone: &str) -> String {
    let command = format!("cairn volume flatten {}", shell_quote(clone));
    format!("the data that {clone} shares with its origin keeps the placement of the origin until `{command}`")
}
