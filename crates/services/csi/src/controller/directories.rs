//! File volumes: directories of the shared file system, whose quota is their size. Format: `docs/formats/csi.md`.
//!
//! A record marks a directory as the driver's before it is created. Its quota is set last, so a repeated request knows
//! by that whether steps are left.
//!
//! A deletion marks the record first, which *retires* the volume: CSI no longer finds it. A directory that has
//! snapshots then stays until the last of them is deleted. Without the trash, it is emptied at once.

use super::admission::Needs;
use super::create::Source;
use super::size::Range;
use super::{Controller, parameters};
use crate::error::if_found;
use crate::proto::{CreateVolumeRequest, CreateVolumeResponse, Volume};
use crate::{Error, Result, names, publication};
use cairn_admin::directories::{self, Directory, NewDirectory};
use cairn_admin::quotas::{self, QuotaChange};
use cairn_admin::{directory_snapshots, inheritance, trash};
use cairn_records::csi::directories::{Owned, key};
use cairn_service::Batch;
use cairn_types::InodeId;
use cairn_wire::mds::catalog::{Settings, VolumeChange};
use cairn_wire::mds::compression::{COMPRESSION, Compression};
use cairn_wire::mds::{MdsRequest, ask};

use tonic::Code;

/// The parameter that limits the number of files.
pub(super) const QUOTA_FILES: &str = "quota-files";

fn size_of(directory: &Directory) -> Option<u64> {
    directory.quota.as_ref()?.quota_bytes
}

/// What the parameters of a class mean for a directory.
struct Wanted {
    change: VolumeChange,
    compression: Option<Compression>,
    quota_files: Option<u64>,
}

impl Wanted {
    fn attributes(&self) -> Vec<(String, String)> {
        let Settings { redundancy, encoding, failure_domain, tier, chunk_size, .. } = self.change.settings;
        let all = [
            ("failure-domain", failure_domain.map(|it| it.to_string())),
            ("tier", tier.map(|it| it.to_string())),
            ("chunk-size", chunk_size.map(|it| it.to_string())),
            ("replicas", redundancy.map(|it| it.to_string())),
            ("encoding", encoding.map(|it| it.to_string())),
            (COMPRESSION, self.compression.map(|it| it.to_string())),
        ];
        all.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
    }
}

impl Controller {
    /// The file volume at `path`, unless its claim was deleted.
    pub(super) async fn directory(&self, path: &str) -> Result<Directory> {
        let directory = directories::get(&self.local, path).await?;
        if self.is_directory_retired(path).await? {
            return Err(Error::new(Code::NotFound, format!("the volume at {path} does not exist any more")));
        }
        Ok(directory)
    }

    pub(super) async fn is_directory_retired(&self, path: &str) -> Result<bool> {
        Ok(self.store.get::<Owned>(&key(path)).await?.is_some_and(|owned| owned.value.deleted))
    }

    async fn wanted(&self, mut words: Vec<String>) -> Result<Wanted> {
        let not_a_number = |_| Error::invalid(format!("{QUOTA_FILES} is a number of files, or 0 for no limit"));
        let quota_files = parameters::take(&mut words, QUOTA_FILES).map(|it| it.parse().map_err(not_a_number));
        let compression = parameters::take(&mut words, COMPRESSION).map(|it| it.parse().map_err(Error::invalid));
        let change = self.change(&words).await?;
        let Settings { iops_limit, bandwidth_limit, .. } = change.settings;
        if iops_limit.max(bandwidth_limit) > Some(0) || change.template.is_some() || !change.tags.is_empty() {
            let text = "a ReadWriteMany file system is a directory, which has no iops-limit, bandwidth-limit, template \
                        or tags, and no other limits or fast replicas; use a class without them";
            return Err(Error::invalid(text));
        }
        Ok(Wanted { change, compression: compression.transpose()?, quota_files: quota_files.transpose()? })
    }

    async fn set_attributes(&self, directory: &Directory, pairs: Vec<(String, String)>) -> Result<()> {
        if !pairs.is_empty() {
            self.local.client.call(MdsRequest::AttributesSet { inode: InodeId(directory.inode), pairs }).await?;
        }
        Ok(())
    }

    pub(super) async fn create_directory(
        &self,
        name: &str,
        request: &CreateVolumeRequest,
        needs: Needs<'_>,
        range: Range,
        source: Source<'_>,
    ) -> Result<CreateVolumeResponse> {
        let source = match source {
            Source::Empty => None,
            Source::Snapshot(id) if names::directory_snapshot(id).is_some() => Some(id),
            Source::Snapshot(id) if !id.contains('@') => {
                return Err(Error::new(Code::NotFound, format!("snapshot `{id}` does not exist")));
            }
            _ => {
                let text = "a ReadWriteMany file system is a directory, whose data source can only be a snapshot of \
                            another such claim";
                return Err(Error::invalid(text));
            }
        };
        if source.is_none() {
            needs.check_empty()?;
        }
        let path = format!("{}/{name}", self.settings.files_dir);
        let words = parameters::words(&request.parameters);
        let digest = names::digest(&words.iter().map(String::as_str).chain(source).collect::<Vec<_>>());
        self.delete_directory_if_retired(&path).await?;
        self.reclaim_directory(&path).await?;
        let owned = self.store.get::<Owned>(&key(&path)).await?.map(|stored| stored.value);
        if owned.as_ref().is_some_and(|owned| owned.deleted) {
            return Err(Error::new(Code::AlreadyExists, format!("{path} keeps the snapshots of a deleted volume")));
        }
        let found = if_found(self.directory(&path).await)?;
        let is_foreign = found.is_some() && owned.is_none_or(|owned| owned.request != digest);
        let size = found.as_ref().and_then(size_of);
        if is_foreign || size.is_some_and(|size| !range.contains(size)) {
            return Err(Error::new(Code::AlreadyExists, format!("{path} exists with another size or parameters")));
        }
        let size = match size {
            Some(size) => size,
            None => {
                let size = match self.restore_size(source.unwrap_or_default()).await? {
                    0 => range.for_empty(1)?,
                    least => range.at_least(least)?,
                };
                let words = [words, parameters::words(&request.mutable_parameters)].concat();
                self.make_directory(&path, digest, words, size, source).await?;
                size
            }
        };
        let volume_id = format!("{}{path}", names::DIRECTORY_PREFIX);
        let content_source = request.volume_content_source.clone();
        Ok(CreateVolumeResponse { volume: Some(Volume { capacity_bytes: size as i64, volume_id, content_source }) })
    }

    /// `source` is the id of the snapshot that it is restored from.
    async fn make_directory(
        &self,
        path: &str,
        request: String,
        mut words: Vec<String>,
        size: u64,
        source: Option<&str>,
    ) -> Result<()> {
        let named_key = parameters::take_key(&mut words);
        let wanted = self.wanted(words).await?;
        let quota = QuotaChange { quota_bytes: Some(size), quota_files: wanted.quota_files };
        quotas::check(quota)?;
        // Every user of a pod may write to its volume. Those of other mounts do not get that far.
        let Directory { path: above, inode, mode, .. } = self.find_or_make(&self.settings.files_dir, "0700").await?;
        if !mode.ends_with('0') {
            let text =
                format!("{above} has the mode {mode}, so all users could reach the volume; run `chmod o=` on it");
            return Err(Error::refused(text));
        }
        let parent = InodeId(inode);
        self.check_placement(parent, &wanted.change).await?;
        let mut attributes = wanted.attributes();
        let encryption = self.encryption(parent, named_key).await?;
        let mut snapshot = None;
        match source {
            // One that exists is complete, and needs its source no more. It has the key of that.
            Some(_) if if_found(self.directory(path).await)?.is_some() => {}
            Some(id) => {
                let key = encryption.as_deref().filter(|key| *key != inheritance::NO_KEY);
                snapshot = Some(self.restore_source(id, key).await?);
            }
            None => attributes.extend(encryption.map(|key| ("encryption".to_owned(), key))),
        }
        self.store.commit(Batch::new().put(key(path), &Owned { request, deleted: false, is_recovered: false })).await?;
        if let Some(snapshot) = snapshot {
            // The record stays after a failure, because another controller may be restoring to this path.
            self.restore_directory(&snapshot, path).await?;
        }
        let steps = async {
            let directory = match source {
                Some(_) => self.directory(path).await?,
                None => self.find_or_make(path, "0777").await?,
            };
            self.set_attributes(&directory, attributes).await?;
            Ok::<_, Error>(directories::set_quota(&self.local, path, quota).await?)
        };
        if let Err(error) = steps.await {
            // After a final error nobody would delete it.
            if !error.may_pass() && source.is_some() {
                self.retire_directory(path).await?;
                self.remove_directory(path).await?;
            } else if !error.may_pass() {
                if_found(directories::remove(&self.local, path).await)?;
                self.store.commit(Batch::new().delete(key(path))).await?;
            }
            return Err(error);
        }
        tracing::info!("created the directory {path}");
        Ok(())
    }

    /// The attribute `encryption` of a new directory in `parent`, if it needs that: the id of a key, or none.
    async fn encryption(&self, parent: InodeId, named_key: Option<String>) -> Result<Option<String>> {
        let inherited = self.local.client.ask(ask::AttributesGet { inode: parent }).await?;
        let inherited_key = inherited.into_iter().find(|(name, _)| name == "encryption").map(|(_, key)| key);
        Ok(match named_key.or(inherited_key.clone()).filter(|key| key != inheritance::NO_KEY) {
            Some(key) => Some(self.usable_key(&key).await?),
            None if inherited_key.is_none_or(|key| key == inheritance::NO_KEY) => None,
            None => Some(inheritance::NO_KEY.to_owned()),
        })
    }

    async fn find_or_make(&self, path: &str, mode: &str) -> Result<Directory> {
        let parents = true;
        let mode = Some(mode.to_owned());
        let new = NewDirectory { path: path.to_owned(), parents, mode, ..NewDirectory::default() };
        match directories::create(&self.local, &new).await {
            Err(cairn_admin::Error::Exists(_)) => self.directory(path).await,
            made => Ok(made?),
        }
    }

    pub(super) async fn delete_directory(&self, id: &str, path: &str) -> Result<()> {
        if if_found(self.directory(path).await)?.is_some() {
            self.reclaim_directory(path).await?;
            if self.store.get::<Owned>(&key(path)).await?.is_none() {
                return Err(Error::refused(format!("{path} was not created by this driver, so it is not deleted")));
            }
            if let Some(node) = publication::any_node(&self.store, id).await? {
                return Err(Error::refused(format!("volume {id} is published to node {node}")));
            }
            if self.directory_snapshots(path).await?.is_empty() {
                // The snapshots of a directory below it are not the driver's to keep or to delete.
                directory_snapshots::check_none_within(&self.local, path).await?;
            }
        }
        self.retire_directory(path).await?;
        self.delete_directory_if_retired(path).await
    }

    async fn retire_directory(&self, path: &str) -> Result<()> {
        let retire = |owned: Option<Owned>| -> Result<_> { Ok(owned.map(|owned| Owned { deleted: true, ..owned })) };
        self.store.update(&key(path), retire).await.map(drop)
    }

    pub(super) async fn delete_directory_if_retired(&self, path: &str) -> Result<()> {
        if !self.is_directory_retired(path).await? {
            return Ok(());
        }
        let settings = trash::Settings::read(&self.local).await?;
        if settings.is_default {
            self.trash_directory(path, settings.retention_seconds).await
        } else {
            self.remove_directory(path).await
        }
    }

    /// Removes a retired directory and its record, or only its files while it has snapshots that a user has taken.
    pub(super) async fn remove_directory(&self, path: &str) -> Result<()> {
        let snapshots = self.directory_snapshots(path).await?;
        if snapshots.iter().any(|snapshot| !names::is_automatic(&snapshot.name)) {
            return if_found(directories::clear(&self.local, path).await).map(drop);
        }
        for snapshot in snapshots {
            if_found(directory_snapshots::delete(&self.local, snapshot.id).await)?;
        }
        if if_found(directories::remove_tree(&self.local, path).await)?.is_some() {
            tracing::info!("deleted the directory {path}");
        }
        Ok(self.store.commit(Batch::new().delete(key(path))).await.map(drop)?)
    }

    /// Raises the quota, and returns it.
    pub(super) async fn expand_directory(&self, path: &str, range: Range) -> Result<u64> {
        let size = range.at_least(size_of(&self.directory(path).await?).unwrap_or(1))?;
        directories::set_quota(&self.local, path, QuotaChange { quota_bytes: Some(size), quota_files: None }).await?;
        Ok(size)
    }

    /// The attributes apply to the files that are created from now on.
    pub(super) async fn modify_directory(&self, path: &str, words: Vec<String>) -> Result<()> {
        let directory = self.directory(path).await?;
        let wanted = self.wanted(words).await?;
        self.set_attributes(&directory, wanted.attributes()).await?;
        if wanted.quota_files.is_some() {
            let change = QuotaChange { quota_bytes: None, quota_files: wanted.quota_files };
            directories::set_quota(&self.local, path, change).await?;
        }
        Ok(())
    }
}
