//! `CreateVolume`: an empty volume, or a clone of a snapshot or of a volume.
//!
//! A volume gets the digest of its request in the command that creates it. A repeated request finds it by name,
//! compares the digests, and does the steps that are left.

use super::admission::Needs;
use super::size::Range;
use super::{Controller, parameters};
use crate::error::if_found;
use crate::names::{self, required};
use crate::proto::{CreateVolumeRequest, CreateVolumeResponse, Volume, VolumeContentSource};
use crate::{Error, Result, publication};
use cairn_admin::{inheritance, volumes};
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::catalog::VolumeChange;
use tonic::Code;

#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Empty,
    Snapshot(&'a str),
    Volume(&'a str),
}

impl<'a> Source<'a> {
    fn new(source: Option<&'a VolumeContentSource>) -> Result<Self> {
        match source.map(|source| (&source.snapshot, &source.volume)) {
            None => Ok(Self::Empty),
            Some((Some(snapshot), None)) => Ok(Self::Snapshot(required("the snapshot id", &snapshot.snapshot_id)?)),
            Some((None, Some(volume))) => Ok(Self::Volume(required("the source volume id", &volume.volume_id)?)),
            Some(_) => Err(Error::invalid("a content source is either a snapshot or a volume")),
        }
    }

    /// What two requests for one volume must have in common. A clone may still have to grow, so its size counts too.
    fn digest(self, range: Range, words: &[String]) -> String {
        let source = match self {
            Self::Empty => String::new(),
            Self::Snapshot(id) | Self::Volume(id) => format!("{id} {}", range.required),
        };
        let parts: Vec<&str> = [&source].into_iter().chain(words).map(String::as_str).collect();
        names::digest(&parts)
    }
}

/// The name of the snapshot from which the volume `name` is cloned.
fn clone_snapshot(name: &str) -> String {
    format!("{}{name}", names::CLONE_PREFIX)
}

impl Controller {
    pub(super) async fn create_volume(&self, request: CreateVolumeRequest) -> Result<CreateVolumeResponse> {
        let name = names::in_cairn(required("the name", &request.name)?);
        let needs = Needs::new(&request.volume_capabilities)?;
        let range = Range::new(request.capacity_range.as_ref())?;
        let source = Source::new(request.volume_content_source.as_ref())?;
        let _claim = self.busy.claim("volume", &name)?;
        if needs.is_directory {
            return self.create_directory(&name, &request, needs, range, source).await;
        }
        let outcome = self.find_or_create(&name, &request, needs, range, source).await;
        if let Source::Volume(origin) = source
            && names::directory(origin).is_none()
        {
            // A failure here is reported in place of the outcome, so that the caller repeats the call.
            self.remove_snapshot(origin, &clone_snapshot(&name)).await?;
        }
        let volume = outcome?;
        let capacity_bytes = volume.size as i64;
        let content_source = request.volume_content_source;
        Ok(CreateVolumeResponse {
            volume: Some(Volume { capacity_bytes, volume_id: volume.global_id, content_source }),
        })
    }

    async fn find_or_create(
        &self,
        name: &str,
        request: &CreateVolumeRequest,
        needs: Needs<'_>,
        range: Range,
        source: Source<'_>,
    ) -> Result<volumes::Volume> {
        let mut words = parameters::words(&request.parameters);
        let digest = source.digest(range, &words);
        let id = match if_found(self.volume(name).await)? {
            Some(info) => info.volume,
            None => {
                let key = parameters::take_key(&mut words);
                words.extend(parameters::words(&request.mutable_parameters));
                let mut change = self.change(&words).await?;
                change.tags.extend(parameters::claim_tags(&request.parameters));
                change.tags.push((names::REQUEST_TAG.to_owned(), Some(digest.clone())));
                self.check_placement(InodeId::ROOT, &change).await?;
                let created = match source {
                    Source::Empty => self.create_empty(name, needs, range, key, change).await,
                    _ => self.create_clone(name, needs, range, source, key, change).await,
                };
                match created {
                    // Another controller, or an earlier call whose outcome was unknown, was faster.
                    Err(error) if error.code() == Code::AlreadyExists => self.volume(name).await?.volume,
                    other => self.report_created(name, other?).await,
                }
            }
        };
        let mut volume = volumes::get(&self.local, id).await?;
        let is_same = volume.tags.get(names::REQUEST_TAG) == Some(&digest);
        if is_same && volume.size < range.required && !matches!(source, Source::Empty) {
            volume.size = self.grow_clone(name, id, range).await?;
        }
        if !is_same || !range.contains(volume.size) {
            let text = format!("volume {name} exists with another size, source or parameters");
            return Err(Error::new(Code::AlreadyExists, text));
        }
        Ok(volume)
    }

    async fn create_empty(
        &self,
        name: &str,
        needs: Needs<'_>,
        range: Range,
        key: Option<String>,
        mut change: VolumeChange,
    ) -> Result<VolumeId> {
        needs.check_empty()?;
        let name = Some(name.to_owned());
        let size = range.for_empty(needs.size_min())?;
        change.tags.extend(needs.new_file_system().map(|it| (names::FILE_SYSTEM_TAG.to_owned(), Some(it.to_owned()))));
        Ok(match self.wanted_key(key, &change).await? {
            Some(key) => {
                volumes::create_encrypted(&self.local, name, size, &self.usable_key(&key).await?, change).await?
            }
            None => volumes::create(&self.local.cluster, name, size, change).await?,
        })
    }

    /// The key that the class names, or else that of any new volume in its project.
    async fn wanted_key(&self, named: Option<String>, change: &VolumeChange) -> Result<Option<String>> {
        if let Some(name) = named.as_ref().filter(|name| *name != inheritance::NO_KEY) {
            self.usable_key(name).await?;
        }
        Ok(inheritance::choose_key(&self.local, named.as_deref(), change).await?.map(|key| key.to_string()))
    }

    async fn create_clone(
        &self,
        name: &str,
        needs: Needs<'_>,
        range: Range,
        source: Source<'_>,
        key: Option<String>,
        mut change: VolumeChange,
    ) -> Result<VolumeId> {
        let (snapshot, was_in_use) = match source {
            Source::Empty => unreachable!("a clone has a source"),
            Source::Snapshot(id) if names::directory_snapshot(id).is_some() => {
                let text = format!("snapshot {id} is of a directory; restore it to a ReadWriteMany file system");
                return Err(Error::invalid(text));
            }
            Source::Snapshot(id) => (self.snapshot(id).await?, self.was_in_use(id).await?),
            Source::Volume(id) if names::directory(id).is_some() => {
                return Err(Error::invalid(format!("volume {id} is a directory, and those cannot be cloned")));
            }
            Source::Volume(id) => {
                let was_in_use = publication::has_writer(&self.store, id).await?;
                (self.take_snapshot(self.volume(id).await?.volume, &clone_snapshot(name)).await?, was_in_use)
            }
        };
        range.at_least(snapshot.size)?;
        let mut origin = volumes::get(&self.local, snapshot.volume).await?;
        let fs_type = origin.tags.remove(names::FILE_SYSTEM_TAG);
        needs.check_clone(fs_type.as_deref(), was_in_use)?;
        change.tags.extend(fs_type.map(|it| (names::FILE_SYSTEM_TAG.to_owned(), Some(it))));
        let wanted = match &origin.encryption_key {
            Some(_) => key.filter(|key| key != inheritance::NO_KEY),
            None => self.wanted_key(key, &change).await?,
        };
        let wanted = match wanted {
            Some(key) => Some(self.usable_key(&key).await?),
            None => None,
        };
        if let Some(key) = wanted.as_ref().filter(|key| origin.encryption_key.as_ref().is_some_and(|own| own != *key)) {
            return Err(Error::invalid(format!(
                "a clone of an encrypted source has its key, and not {key}; use a class whose `encryption` is that of \
                 the source, or `none`"
            )));
        }
        let plain = origin.encryption_key.is_none().then_some(inheritance::NO_KEY);
        Ok(volumes::clone(&self.local, Some(name.to_owned()), &snapshot, wanted.as_deref().or(plain), change).await?)
    }

    async fn report_created(&self, name: &str, id: VolumeId) -> VolumeId {
        tracing::info!("created volume {name}");
        if let Ok(info) = self.local.cluster.volume(name).await {
            let notes = inheritance::missed_defaults(&self.local, &info).await.unwrap_or_default();
            notes.iter().for_each(|note| tracing::warn!("{note}"));
        }
        id
    }

    /// Grows a new clone to the required size. After a final error nobody would delete the clone, so this does.
    async fn grow_clone(&self, name: &str, id: VolumeId, range: Range) -> Result<u64> {
        let size = range.at_least(1)?;
        match volumes::grow(&self.local.cluster, id, size).await.map_err(Error::from) {
            Err(error) if !error.may_pass() => {
                volumes::delete(&self.local, &self.volume(name).await?, &[]).await?;
                Err(error)
            }
            other => other.map(|()| size),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_of_a_request_never_changes() {
        let digest = Source::Empty.digest(Range::new(None).unwrap(), &["tier=1".to_owned()]);
        assert_eq!(digest, "2b419db3cba06a1223416ad13b282a49");
    }
}
