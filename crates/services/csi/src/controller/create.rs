//! `CreateVolume`: an empty volume, or a clone of a snapshot or of a volume.
//!
//! A volume gets the digest of its request in the command that creates it. A repeated request finds it by name,
//! compares the digests, and does the steps that are left.

use super::size::Range;
use super::{Controller, parameters};
use crate::error::if_found;
use crate::names::{self, required};
use crate::proto::{CreateVolumeRequest, CreateVolumeResponse, Volume, VolumeContentSource};
use crate::{Error, Result, capability};
use cairn_admin::{inheritance, volumes};
use cairn_types::VolumeId;
use cairn_wire::mds::catalog::VolumeChange;
use tonic::Code;

#[derive(Clone, Copy)]
enum Source<'a> {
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
        capability::check(request.volume_capabilities.first())?;
        for capability in &request.volume_capabilities[1..] {
            capability::check(Some(capability))?;
        }
        let range = Range::new(request.capacity_range.as_ref())?;
        let source = Source::new(request.volume_content_source.as_ref())?;
        let _claim = self.busy.claim("volume", &name)?;
        let outcome = self.find_or_create(&name, &request, range, source).await;
        if let Source::Volume(origin) = source {
            // A failure here is reported in place of the outcome, so that the caller repeats the call.
            self.remove_snapshot(origin, &clone_snapshot(&name)).await?;
        }
        let volume = outcome?;
        let (capacity_bytes, content_source) = (volume.size as i64, request.volume_content_source);
        Ok(CreateVolumeResponse {
            volume: Some(Volume { capacity_bytes, volume_id: volume.global_id, content_source }),
        })
    }

    async fn find_or_create(
        &self,
        name: &str,
        request: &CreateVolumeRequest,
        range: Range,
        source: Source<'_>,
    ) -> Result<volumes::Volume> {
        let mut words = parameters::words(&request.parameters);
        let digest = source.digest(range, &words);
        let id = match if_found(self.volume(name).await)? {
            Some(info) => info.volume,
            None => {
                words.extend(parameters::words(&request.mutable_parameters));
                let mut change = self.change(&words).await?;
                change.tags.extend(parameters::claim_tags(&request.parameters));
                change.tags.push((names::REQUEST_TAG.to_owned(), Some(digest.clone())));
                match self.create(name, range, source, change).await {
                    // Another controller, or an earlier call whose outcome was unknown, was faster.
                    Err(error) if error.code() == Code::AlreadyExists => self.volume(name).await?.volume,
                    other => other?,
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

    async fn create(&self, name: &str, range: Range, source: Source<'_>, change: VolumeChange) -> Result<VolumeId> {
        let cluster = &self.local.cluster;
        let snapshot = match source {
            Source::Empty => None,
            Source::Snapshot(id) => Some(self.snapshot(id).await?),
            Source::Volume(id) => Some(self.take_snapshot(self.volume(id).await?.volume, &clone_snapshot(name)).await?),
        };
        let id = match snapshot {
            None => volumes::create(cluster, Some(name.to_owned()), range.for_empty()?, change).await?,
            Some(snapshot) => {
                range.at_least(snapshot.size)?;
                volumes::clone(cluster, Some(name.to_owned()), &snapshot, change).await?
            }
        };
        tracing::info!("created volume {name}");
        if let Ok(info) = cluster.volume(name).await {
            let notes = inheritance::missed_defaults(&self.local, &info).await.unwrap_or_default();
            notes.iter().for_each(|note| tracing::warn!("{note}"));
        }
        Ok(id)
    }

    /// Grows a new clone to the required size. After a final error nobody would delete the clone, so this does.
    async fn grow_clone(&self, name: &str, id: VolumeId, range: Range) -> Result<u64> {
        let size = range.at_least(1)?;
        match volumes::grow(&self.local.cluster, id, size).await.map_err(Error::from) {
            Err(error) if matches!(error.code(), Code::InvalidArgument | Code::FailedPrecondition) => {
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
