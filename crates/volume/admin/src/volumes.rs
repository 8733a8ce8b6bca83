//! Block volumes.

use crate::access::Scope;
use crate::dependents::{self, Operation};
use crate::health::VolumeHealth;
use crate::protection::Protection;
use crate::qos::{self, Qos};
use crate::settings::with_settings;
use crate::{Error, Local, Result, clients, inheritance, keys, locks, sectors, snapshot_protection, snapshots, trash};
use crate::{key_rule, plans};
pub use cairn_access::clients::explain_open;
use cairn_client::LocalClient;
use cairn_env::block::{BlockDevice, BlockOp};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_records::s3::VOLUME_PREFIX as S3_PREFIX;
pub use cairn_records::volumes::{check_not_internal, is_internal, is_of_s3};
use cairn_records::volumes::{keys_of, prefixes_of};
use cairn_service::{Batch, Handle};
use cairn_types::{BLOCK_SIZE_U64, ClusterId, GlobalId, VolumeId, format_size};
use cairn_wire::mds::ask;
use cairn_wire::mds::catalog::{CatalogRequest, VolumeChange, VolumeDetails, VolumeSource};
use cairn_wire::mds::encryption::{Encryption, KEY_TAG};
use cairn_wire::mds::layers::{ChainOf, SnapshotInfo};
use cairn_wire::mds::safeguards::{TRASH_PREFIX, in_trash_text};
use cairn_wire::mds::{MdsError, MdsRequest, VolumeInfo};
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

const COUNT_PAGE_SIZE: u32 = 256;

/// A block volume.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Volume {
    /// Its id within the cluster; never reused.
    pub id: u64,
    /// Its id across clusters.
    pub global_id: String,
    /// Its name.
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
    /// The size of its chunks in bytes.
    pub chunk_size: u64,
    /// Number of replicas and the minimum needed for writes, such as `3:2`.
    pub replicas: String,
    /// Its erasure coding scheme, such as `3+2`. Then `replicas` applies only to data that is not sealed yet.
    pub encoding: Option<String>,
    /// `zstd` if its data is compressed once it rests.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub compression: Option<&'static str>,
    /// Bytes of data in its sealed layers, after compression and before parity.
    pub sealed_bytes: u64,
    /// The id of the key with which its data is encrypted.
    pub encryption_key: Option<String>,
    /// The failure domain that no two replicas share.
    pub failure_domain: &'static str,
    /// Its tier, 0 to 3.
    pub tier: u8,
    /// Number of chunks allocated.
    pub chunks: u64,
    /// Bytes that it and its snapshots use at most, before replication. A chunk counts in full from its first write.
    #[schema(required = false)]
    pub used: u64,
    /// In a list: the state of its worst chunk.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub health: Option<VolumeHealth>,
    /// Its creation time in nanoseconds since 1970.
    pub created_ns: u64,
    /// The client that has it open for writing.
    pub holder: Option<Holder>,
    /// The snapshot that its present content descends from, as `VOLUME@NAME`.
    pub parent: Option<String>,
    /// The template that was last applied to it.
    pub template: Option<String>,
    /// Most operations per second; 0 for no limit.
    pub iops_limit: u64,
    /// Most bytes read and written per second; 0 for no limit.
    pub bandwidth_limit: u64,
    /// Its fast replicas and further limits, with the keys of a change.
    #[serde(skip_serializing_if = "Qos::is_empty")]
    #[schema(value_type = BTreeMap<String, u64>, required = false)]
    pub qos: Qos,
    /// The limits at its present size: `iops` and `bandwidth` after `total_`, `read_`, `write_` or `burst_`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(required = false)]
    pub effective_limits: BTreeMap<String, u64>,
    /// Its tags.
    pub tags: BTreeMap<String, String>,
    /// In the response to a change: settings that were not applied, and what the change has put at risk.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
}

/// The holder of a volume's exclusive lease.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct Holder {
    /// Id of the client.
    pub client: u64,
    /// Epoch of the lease.
    pub epoch: u64,
}

impl Volume {
    /// Joins what the metadata servers report about a volume. See [`crate::usage::with_details`].
    pub fn new(cluster: ClusterId, info: &VolumeInfo, mut details: VolumeDetails, used: u64) -> Self {
        let mut qos = Qos::take(&mut details.tags);
        Self {
            compression: qos.take_compression().map(qos::Compression::name),
            id: info.volume.0,
            global_id: crate::locks::global_id(GlobalId { cluster, id: info.volume.0 }, &details.tags),
            name: info.name.clone(),
            size: info.size,
            chunk_size: info.chunk_size,
            replicas: info.redundancy.to_string(),
            encoding: details.encoding.map(|encoding| encoding.to_string()),
            sealed_bytes: details.sealed_size,
            encryption_key: details.tags.remove(KEY_TAG),
            failure_domain: info.failure_domain.name(),
            tier: info.tier,
            chunks: info.chunks,
            used,
            health: None,
            created_ns: info.created_ns,
            holder: info.holder.map(|(client, epoch)| Holder { client: client.0, epoch: epoch.0 }),
            parent: details.parent_name,
            template: details.template,
            iops_limit: details.limits.iops,
            bandwidth_limit: details.limits.bandwidth,
            effective_limits: qos::by_key(&qos.effective(details.limits, info.size)),
            qos,
            tags: details.tags,
            warnings: Vec::new(),
        }
    }
}

with_settings! {
    /// A volume to create. Give either `size` or `snapshot`.
    NewVolume {
        /// Its name.
        #[schema(example = "vm1")]
        pub name: String,
        /// Size in bytes of an empty volume, a multiple of 4096.
        #[schema(example = 1073741824)]
        pub size: Option<u64>,
        /// The snapshot to clone, as `VOLUME@NAME`.
        pub snapshot: Option<String>,
        /// The project that it joins, whose default template and key it gets.
        #[schema(example = json!(null))]
        pub project: Option<String>,
        /// Encrypts an empty volume with the key of this name or id, or with `none` does not. The default is the key of
        /// the root directory. A clone is encrypted as its snapshot is.
        #[schema(example = json!(null))]
        pub encryption_key: Option<String>,
        /// A template that supplies the settings not given here.
        pub template: Option<String>,
        /// Its tags.
        #[serde(default)]
        pub tags: BTreeMap<String, String>,
    }
}

with_settings! {
    /// A change to a volume. Absent fields stay as they are.
    VolumeUpdate {
        /// A new name.
        pub name: Option<String>,
        /// A template to apply; it supplies the settings not given here.
        pub template: Option<String>,
        /// Tags to set, or to remove where the value is null. Other tags stay.
        #[serde(default)]
        pub tags: BTreeMap<String, Option<String>>,
    }
}

/// The volume with this name, id or global id. One outside `scope` is reported exactly as one that does not exist.
#[boxed]
pub async fn find(cluster: &Cluster, scope: &Scope, name: &str) -> Result<VolumeInfo> {
    let info = find_with_trash(cluster, scope, name).await?;
    if trash::contains(&info) { Err(Error::NotFound(in_trash_text(info.volume))) } else { Ok(info) }
}

/// As [`find`], also in the trash.
pub(crate) async fn find_with_trash(cluster: &Cluster, scope: &Scope, name: &str) -> Result<VolumeInfo> {
    if !scope.is_limited() {
        return Ok(cluster.volume(name).await?);
    }
    let hidden = || MdsError::NotFound(format!("volume `{name}`")).into();
    let info =
        cluster.volume(name).await.map_err(|error| if error.is_not_found() { hidden() } else { Error::from(error) })?;
    let details = cluster.details(&[info.volume]).await?.remove(0);
    if scope.allows(|key| details.tags.get(key).map(String::as_str)) { Ok(info) } else { Err(hidden()) }
}

/// All volumes by name, and their details in the same order. The metrics history and the trash are left out.
#[boxed]
pub async fn list(cluster: &Cluster) -> Result<(Vec<VolumeInfo>, Vec<VolumeDetails>)> {
    let (volumes, details) = list_with_trash(cluster).await?;
    Ok(volumes.into_iter().zip(details).filter(|(info, _)| !trash::contains(info)).unzip())
}

/// As [`list`], without the details.
#[boxed]
pub async fn infos(cluster: &Cluster) -> Result<Vec<VolumeInfo>> {
    let mut volumes = cluster.volumes().await?;
    volumes.retain(|info| info.name != cairn_metrics::HISTORY_VOLUME && !trash::contains(info));
    Ok(volumes)
}

/// As [`list`], with the volumes in the trash, which still use space and keys.
#[boxed]
pub async fn list_with_trash(cluster: &Cluster) -> Result<(Vec<VolumeInfo>, Vec<VolumeDetails>)> {
    let mut volumes = cluster.volumes().await?;
    volumes.retain(|info| info.name != cairn_metrics::HISTORY_VOLUME);
    let details = cluster.details(&volumes.iter().map(|info| info.volume).collect::<Vec<_>>()).await?;
    Ok((volumes, details))
}

/// The present state of a volume.
#[boxed]
pub async fn get(local: &Local, volume: VolumeId) -> Result<Volume> {
    let info = local.cluster.volume(&volume.0.to_string()).await?;
    let (details, used) = crate::usage::with_details(&local.cluster, std::slice::from_ref(&info)).await?.remove(0);
    Ok(Volume::new(local.client.cluster().unwrap_or_default(), &info, details, used))
}

/// False for a volume that lists leave out by default: one of the S3 store, or in the trash.
pub fn is_listed(info: &VolumeInfo) -> bool {
    !is_of_s3(&info.name) && !trash::contains(info)
}

/// The number of volumes that are not [listed](is_listed). Their names follow each other, so no others are read.
#[boxed]
pub async fn count_unlisted(cluster: &Cluster) -> Result<u64> {
    let mut count = 0;
    for prefix in [S3_PREFIX, TRASH_PREFIX] {
        let mut after = prefix.to_owned();
        while after.starts_with(prefix) {
            let ask::Page { items: page, is_last } =
                cluster.ask(ask::VolumeList { after, limit: COUNT_PAGE_SIZE }).await?;
            count += page.iter().filter(|volume| volume.name.starts_with(prefix) && !is_listed(volume)).count() as u64;
            after = page.last().filter(|_| !is_last).map(|last| last.name.clone()).unwrap_or_default();
        }
    }
    Ok(count)
}

/// Refuses a size that no volume can have.
pub fn check_size(size: u64) -> Result<()> {
    if size == 0 || !size.is_multiple_of(BLOCK_SIZE_U64) {
        return Err(Error::Invalid(format!("a volume's size is a positive multiple of {BLOCK_SIZE_U64} bytes")));
    }
    Ok(())
}

/// Refuses a volume of the S3 store. The store finds its volumes by name, and snapshots would retain deleted objects.
pub(crate) fn check_not_of_s3(info: &VolumeInfo) -> Result<()> {
    if info.name.starts_with(S3_PREFIX) {
        return Err(Error::Refused(format!("volume {} holds S3 objects; only the S3 gateways change it", info.name)));
    }
    Ok(())
}

/// Refuses the names that the metrics history, the S3 store and the trash use.
pub(crate) fn check_not_reserved(name: Option<&str>) -> Result<()> {
    match name {
        Some(name @ cairn_metrics::HISTORY_VOLUME) => {
            Err(Error::Invalid(format!("the name `{name}` is reserved for the metrics history")))
        }
        Some(name) if name.starts_with(S3_PREFIX) => {
            Err(Error::Invalid(format!("names that start with `{S3_PREFIX}` are reserved for S3 object storage")))
        }
        Some(name) if name.starts_with(TRASH_PREFIX) => {
            Err(Error::Invalid(format!("names that start with `{TRASH_PREFIX}` are reserved for the trash")))
        }
        _ => Ok(()),
    }
}

/// Creates an empty volume with exactly these settings; see [`inheritance::create`] for the defaults that users get.
/// Without a name it is listed under its global id.
#[boxed]
pub async fn create(cluster: &Cluster, name: Option<String>, size: u64, change: VolumeChange) -> Result<VolumeId> {
    check_size(size)?;
    check_not_reserved(name.as_deref())?;
    sectors::check(&change)?;
    qos::check_change(&change)?;
    add(cluster, ask::catalog::Create { name, source: VolumeSource::Empty(size), change }).await
}

/// As [`create`], for a copy of a volume that has this encryption.
#[boxed]
pub async fn create_copy(
    cluster: &Cluster,
    name: Option<String>,
    size: u64,
    encryption: Option<Encryption>,
    change: VolumeChange,
) -> Result<VolumeId> {
    let Some(encryption) = encryption else { return create(cluster, name, size, change).await };
    check_size(size)?;
    check_not_reserved(name.as_deref())?;
    sectors::check(&change)?;
    qos::check_change(&change)?;
    let source = VolumeSource::Encrypted(size, encryption);
    add(cluster, ask::catalog::Create { name, source, change }).await
}

async fn add(cluster: &Cluster, request: ask::catalog::Create) -> Result<VolumeId> {
    if let Some(project) = plans::named_project(&request.change) {
        let encryption = match request.source {
            VolumeSource::Empty(_) => None,
            VolumeSource::Encrypted(_, encryption) | VolumeSource::EncryptedClone(_, encryption) => Some(encryption),
            VolumeSource::Clone(layer) => cluster.encryption(ChainOf::Layer(layer)).await?,
        };
        key_rule::admit(cluster, Some(&project), encryption.map(|it| it.key)).await?;
    }
    match cluster.ask(request).await {
        Ok(info) => Ok(info.volume),
        Err(error) => Err(trash::name_in_refusal(cluster, error).await.into()),
    }
}

/// As [`create`], for a volume that is encrypted with the key of this name or id. The key need not be loaded here.
#[boxed]
pub async fn create_encrypted(
    local: &Local,
    name: Option<String>,
    size: u64,
    key: &str,
    change: VolumeChange,
) -> Result<VolumeId> {
    let encryption = keys::new_encryption(keys::id_of(local, key).await?);
    let volume = create_copy(&local.cluster, name, size, Some(encryption), change).await?;
    keys::confirm_use(local, encryption.key).await?;
    Ok(volume)
}

/// Creates a volume with the content of a snapshot. If that is plain, the clone's own data gets a key as a new volume
/// does. If not, the clone has the key of the snapshot.
#[boxed]
pub async fn clone(
    local: &Local,
    name: Option<String>,
    snapshot: &SnapshotInfo,
    key: Option<&str>,
    change: VolumeChange,
) -> Result<VolumeId> {
    let cluster = &local.cluster;
    snapshots::finish(cluster, snapshot).await?;
    let own = cluster.encryption(ChainOf::Layer(snapshot.layer)).await?.map(|it| it.key);
    let chosen = match (own, key) {
        (Some(own), None) => {
            key_rule::admit(cluster, plans::project_of_new(local, &change).await?.as_deref(), Some(own)).await?;
            Some(own)
        }
        _ => inheritance::choose_key(local, key, &change).await?,
    };
    let source = match (own, chosen) {
        (None, Some(key)) => VolumeSource::EncryptedClone(snapshot.layer, keys::new_encryption(key)),
        _ if own == chosen => VolumeSource::Clone(snapshot.layer),
        _ => return Err(Error::Invalid("a clone of an encrypted snapshot has its key, and no other".to_owned())),
    };
    let volume = add_clone(cluster, name, snapshot, source, change).await?;
    if let VolumeSource::EncryptedClone(_, encryption) = source {
        keys::confirm_use(local, encryption.key).await?;
    }
    Ok(volume)
}

/// As [`clone`], for the test of a recovery. The clone is encrypted as the snapshot is, whoever owns that.
#[boxed]
pub async fn clone_for_test(cluster: &Cluster, name: String, snapshot: &SnapshotInfo) -> Result<VolumeId> {
    snapshots::finish(cluster, snapshot).await?;
    add_clone(cluster, Some(name), snapshot, VolumeSource::Clone(snapshot.layer), VolumeChange::default()).await
}

async fn add_clone(
    cluster: &Cluster,
    name: Option<String>,
    snapshot: &SnapshotInfo,
    source: VolumeSource,
    mut change: VolumeChange,
) -> Result<VolumeId> {
    check_not_reserved(name.as_deref())?;
    sectors::check(&change)?;
    qos::check_change(&change)?;
    sectors::inherit(cluster, &info(cluster, snapshot.volume).await?, &mut change).await?;
    plans::apply_to_clone(cluster, snapshot.volume, &mut change).await?;
    let volume = add(cluster, ask::catalog::Create { name, source, change }).await?;
    cluster.record_head(volume).await;
    Ok(volume)
}

/// What a user should know about a new clone of `snapshot`.
#[boxed]
pub async fn clone_warnings(local: &Local, snapshot: &SnapshotInfo, clone: VolumeId) -> Result<Vec<String>> {
    let cluster = &local.cluster;
    let origin = info(cluster, snapshot.volume).await?;
    let clone = info(cluster, clone).await?;
    let before = Protection::of_volume(cluster, &origin).await?;
    let after = Protection::of_volume(cluster, &clone).await?;
    Ok([
        after.warnings(before, "the clone"),
        inheritance::clone_notes(cluster, &origin, &clone).await?,
        inheritance::missed_defaults(local, &clone).await?,
    ]
    .concat())
}

async fn info(cluster: &Cluster, volume: VolumeId) -> Result<VolumeInfo> {
    Ok(cluster.volume(&volume.0.to_string()).await?)
}

/// Changes the placement, limits or tags of a volume, all or nothing.
#[boxed]
pub async fn set(cluster: &Cluster, volume: VolumeId, change: VolumeChange) -> Result<()> {
    sectors::check(&change)?;
    qos::check_change(&change)?;
    if let Some((_, project)) = change.tags.iter().rfind(|(key, _)| key == cairn_wire::mds::projects::PROJECT_TAG) {
        key_rule::admit(cluster, project.as_deref(), key_rule::key_of(cluster, volume).await?).await?;
    }
    cluster.call(MdsRequest::Catalog(CatalogRequest::Change { volume, change })).await?;
    Ok(())
}

/// As [`set`], for a user. Returns warnings: that the redundancy is lower now, or that some data keeps its placement.
#[boxed]
pub async fn set_and_warn(cluster: &Cluster, old: &VolumeInfo, change: VolumeChange) -> Result<Vec<String>> {
    trash::check_outside(&old.name)?;
    check_not_internal(&old.name, "changed")?;
    let before = Protection::of_volume(cluster, old).await?;
    let sets_placement = !Qos::of_change(&change.tags)?.placement().is_empty();
    set(cluster, old.volume, change).await?;
    let compare = async {
        let new = info(cluster, old.volume).await?;
        let after = Protection::of_volume(cluster, &new).await?;
        let mut warnings = after.warnings(before, &format!("volume {}", new.name));
        if sets_placement || (after, new.tier) != (before, old.tier) {
            let chain = cluster.chain(ChainOf::Volume(new.volume)).await?;
            let is_shared = chain.layers.iter().any(|layer| layer.volume != new.volume);
            warnings.extend(is_shared.then(|| inheritance::shared_data_note(&new.name)));
        }
        Ok::<_, Error>(warnings)
    };
    compare.await.map_err(|error| Error::Partial(error.into()))
}

#[boxed]
pub async fn rename(cluster: &Cluster, volume: VolumeId, name: String) -> Result<()> {
    check_not_reserved(Some(&name))?;
    let info = info(cluster, volume).await?;
    check_not_of_s3(&info)?;
    trash::check_outside(&info.name)?;
    cluster.call(MdsRequest::VolumeRename { volume, name }).await?;
    Ok(())
}

/// Describes what shrinking a volume to `size` would lose: `volume vm1 from 2 GiB to 1 GiB and discard ...`.
pub fn shrink_plan(info: &VolumeInfo, size: u64) -> String {
    let old = format_size(info.size);
    let new = format_size(size);
    let lost = format_size(info.size.saturating_sub(size));
    format!("volume {} from {old} to {new} and discard its last {lost}", info.name)
}

/// Grows a volume. It is refused if the volume has meanwhile grown beyond `size`.
#[boxed]
pub async fn grow(cluster: &Cluster, volume: VolumeId, size: u64) -> Result<()> {
    check_size(size)?;
    if let Err(error) = cluster.call(MdsRequest::VolumeResize { volume, size, shrink: false }).await {
        return Err(trash::name_in_refusal(cluster, error).await.into());
    }
    if cluster.chain(ChainOf::Volume(volume)).await?.marker.is_some() {
        cluster.record_head(volume).await;
    }
    Ok(())
}

/// Opens a volume, and waits for its holder to give it back.
#[boxed]
pub async fn open(local: &Local, volume: VolumeId, read_only: bool) -> Result<cairn_export::Volume> {
    match local.cluster.open(ChainOf::Volume(volume), read_only).await {
        Ok(open) => Ok(open),
        Err(error) => Err(explain_open(local, error).await),
    }
}

/// Shrinks the volume `info`, which the caller has opened for writing after [`dependents::check`], and closes it.
/// Returns a note for the user, if there is one.
///
/// Data past the new end is discarded first, so that it does not reappear when the volume grows again. The exclusive
/// lease keeps other clients out in between.
#[boxed]
pub async fn shrink(
    cluster: &Cluster,
    info: &VolumeInfo,
    open: cairn_export::Volume,
    size: u64,
) -> Result<Option<String>> {
    check_size(size)?;
    check_not_of_s3(info)?;
    // The size may have changed while the user confirmed, or while the caller waited for the lease.
    if open.size() != info.size || size >= info.size {
        let name = &info.name;
        let now = format_size(open.size());
        return Err(Error::Refused(format!("volume {name} was resized to {now} in the meantime; it was not shrunk")));
    }
    let steps = async {
        open.run(BlockOp::Discard { offset: size, len: info.size - size }).await?;
        // The new size is durable at once, so the discard must be durable before it.
        open.run(BlockOp::Flush).await?;
        cluster.call(MdsRequest::VolumeResize { volume: info.volume, size, shrink: true }).await?;
        let stale = open.refresh().await.err();
        open.close().await?;
        Ok::<_, cairn_export::Error>(stale)
    };
    let stale = steps.await.map_err(|error| Error::Partial(Box::new(error.into())))?;
    Ok(stale.map(|error| format!("the header of volume {} was not updated: {error}", info.name)))
}

/// The snapshots that would be deleted with a volume. If there are any, the caller must have allowed that with
/// `with_snapshots`; `option` names the way to do so.
#[boxed]
pub async fn plan_delete(
    cluster: &Cluster,
    info: &VolumeInfo,
    with_snapshots: bool,
    option: &str,
) -> Result<Vec<SnapshotInfo>> {
    check_not_of_s3(info)?;
    let snapshots = cluster.snapshots(Some(info.volume)).await?;
    if !with_snapshots {
        check_no_snapshots(info, &snapshots, option)?;
    }
    Ok(snapshots)
}

/// Refuses to delete a volume that has snapshots. `option` is what the caller gives to delete them too.
pub fn check_no_snapshots(info: &VolumeInfo, snapshots: &[SnapshotInfo], option: &str) -> Result<()> {
    // The base snapshots of backups do not count, since the user did not take them.
    match snapshots
        .iter()
        .filter(|snapshot| crate::backup_jobs::target_of_snapshot(&snapshot.label.name).is_none())
        .count()
    {
        0 => Ok(()),
        count => {
            let name = &info.name;
            Err(Error::Refused(format!("volume {name} has {count} snapshot(s); delete them first, or add {option}")))
        }
    }
}

/// Deletes a volume and the snapshots that [`plan_delete`] returned. It is refused while anything depends on it.
#[boxed]
pub async fn delete(local: &Local, volume: &VolumeInfo, snapshots: &[SnapshotInfo]) -> Result<()> {
    // Check again, since the user may have taken long to confirm.
    let info = info(&local.cluster, volume.volume).await?;
    dependents::check(local, &info, Operation::Delete).await?;
    remove(local, &info, snapshots).await
}

/// As [`delete`], but only a lease or a protected snapshot stops it. It is for a volume whose data has moved away or
/// was withdrawn.
#[boxed]
pub async fn remove(local: &Local, info: &VolumeInfo, snapshots: &[SnapshotInfo]) -> Result<()> {
    let cluster = &local.cluster;
    // The snapshots must not be deleted if the volume then cannot be.
    snapshot_protection::check_none(cluster, info, "deleted").await?;
    if !snapshots.is_empty()
        && cluster.chain(ChainOf::Volume(info.volume)).await.is_ok_and(|chain| chain.layers[0].held)
    {
        let by = match info.holder {
            Some((holder, _)) => format!("by {}", clients::describe(&local.client, holder).await),
            None => "by a client that reads it, which `cairn stat` lists".to_owned(),
        };
        return Err(Error::Used(format!("volume {} is in use {by}; stop that first. Nothing was deleted", info.name)));
    }
    let steps = async {
        // Oldest first: an agent that begins to merge meanwhile then copies each layer once.
        for snapshot in snapshots {
            cluster.delete_snapshot(snapshot.layer).await?;
        }
        let deleted = cluster.call_when_released(MdsRequest::VolumeDelete { volume: info.volume }).await;
        name_holder(&local.client, &info.name, deleted).await.map(drop)
    };
    steps.await.map_err(|error| if snapshots.is_empty() { error } else { Error::Partial(error.into()) })?;
    // Ids are never reused, so records that stay behind only take space.
    let _ = delete_records(local, info.volume).await;
    Ok(())
}

/// Deletes what gateways and policies have recorded about a volume that is gone.
pub(crate) async fn delete_records(local: &Local, volume: VolumeId) -> Result<()> {
    let mut batch = keys_of(volume).into_iter().fold(Batch::new(), |batch, key| batch.delete(key));
    if locks::is_locked(&local.cluster, volume).await? {
        batch = locks::set(batch, volume, false);
    }
    for prefix in prefixes_of(volume) {
        batch = crate::table::all(&local.cluster, &prefix)
            .await?
            .into_iter()
            .fold(batch, |all, entry| all.delete(entry.key));
    }
    Handle::attach(&local.client, &local.cluster).store().commit(batch).await?;
    Ok(())
}

/// Returns a volume that is not in use to one of its snapshots. What was written since its last snapshot is lost.
#[boxed]
pub async fn rollback(local: &Local, snapshot: &SnapshotInfo) -> Result<()> {
    dependents::check(local, &info(&local.cluster, snapshot.volume).await?, Operation::Rollback).await?;
    name_holder(&local.client, &snapshot.volume_name, local.cluster.rollback(snapshot).await).await
}

/// Refuses to receive a stream into the volume `name` while anything depends on it. Returns whether it exists.
#[boxed]
pub async fn check_receive(local: &Local, name: &str) -> Result<bool> {
    match local.cluster.volume(name).await {
        Ok(info) => dependents::check(local, &info, Operation::Overwrite).await.map(|()| true),
        Err(error) if error.is_not_found() => check_not_reserved(Some(name)).map(|()| false),
        Err(error) => Err(error.into()),
    }
}

/// Adds a description of the lease holder to the error of a volume that is in use.
pub async fn name_holder<T>(client: &LocalClient, volume: &str, outcome: Result<T, cairn_export::Error>) -> Result<T> {
    match outcome {
        Err(cairn_export::Error::Mds(MdsError::Held { holder, .. })) => {
            let who = clients::describe(client, holder).await;
            let advice = format!("Stop that, or end it by force with `cairn client delete {}`", holder.0);
            let text = format!("volume {volume} is in use: it is held by {who}; nothing was changed. {advice}");
            Err(Error::InUse { holder, text })
        }
        other => Ok(other?),
    }
}
