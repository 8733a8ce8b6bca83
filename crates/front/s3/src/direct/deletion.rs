//! Deletes a bucket with its objects. Object lock holds against this too.

use super::{BucketAccess, DirectError, Result};
use crate::documents;
use cairn_objects::catalog::Bucket;
use cairn_objects::model::{Condition, Grantee, Which};
use cairn_objects::{After, Entry, Error, Kind, Listing, clock};
use cairn_records::disaster::{self, Recovery};
use cairn_service::consent::Consent;
use futures::{Stream, TryStreamExt, stream};
use s3s::dto::ObjectLockConfiguration;

const PAGE_SIZE: usize = 1000;
/// Versions that are read or deleted at a time.
const REQUESTS_MAX: usize = 64;

impl BucketAccess {
    /// Deletes the bucket, with `id` only if it still is that one. One that is not empty needs `consent`.
    pub async fn delete_bucket(&self, id: Option<&str>, consent: Consent) -> Result {
        let catalog = self.objects.catalog();
        let missing = || DirectError::NotFound(format!("bucket `{}` does not exist", self.bucket));
        let found = catalog.refresh().await?.bucket(&self.bucket).await?;
        let bucket = found.filter(|it| id.is_none_or(|id| id == format!("{:016x}", it.id))).ok_or_else(missing)?;
        let has_lock = self.may_have_locks(&bucket).await?;
        if self.objects.find_gateway().await? {
            match self.objects.delete_bucket(&bucket).await {
                Err(Error::BucketNotEmpty) => {}
                outcome => return Ok(outcome?),
            }
        } else if catalog.status().await?.shards == 0 {
            return self.purge(&bucket).await;
        } else if has_lock {
            return Err(DirectError::NoGateway);
        }
        if has_lock {
            self.refuse_if_locked(&bucket, "").await?;
        }
        // The shards publish their counts a little later.
        let content = match catalog.usage().await?.get(&bucket.id).filter(|usage| usage.objects > 0) {
            Some(usage) => format!("its {} object(s) ({})", usage.objects, cairn_types::format_size(usage.bytes)),
            None => "all its objects".to_owned(),
        };
        consent.check(format!("deleting bucket {}", bucket.name), [content])?;
        if has_lock { self.empty_and_delete(&bucket).await } else { self.purge(&bucket).await }
    }

    /// Fails if object lock would keep [`BucketAccess::delete_bucket`] from deleting it.
    pub async fn check_unlocked(&self) -> Result {
        let catalog = self.objects.catalog();
        let found = catalog.refresh().await?.bucket(&self.bucket).await?;
        let Some(bucket) = found else { return Ok(()) };
        if !self.may_have_locks(&bucket).await? {
            return Ok(());
        }
        if self.objects.find_gateway().await? {
            self.refuse_if_locked(&bucket, "").await
        } else if catalog.status().await?.shards == 0 {
            Ok(())
        } else {
            Err(DirectError::NoGateway)
        }
    }

    /// A recovery of the metadata can lose the setting of a bucket, while its versions keep their locks.
    pub(super) async fn may_have_locks(&self, bucket: &Bucket) -> Result<bool> {
        if documents::has::<ObjectLockConfiguration>(bucket) {
            return Ok(true);
        }
        let recovery = self.objects.catalog().handle().store().get::<Recovery>(disaster::KEY).await?;
        let has_lived_through = |it: &Recovery| bucket.created_ms <= it.recovered_ns.as_nanos() / 1_000_000;
        Ok(recovery.is_some_and(|it| has_lived_through(&it.value)) || bucket.is_recovered())
    }

    /// The shards free the objects later, and look at no lock.
    async fn purge(&self, bucket: &Bucket) -> Result {
        let is_deleted = self.objects.catalog().delete_bucket_as_read(bucket).await?;
        let changed = || DirectError::Refused("the bucket was changed meanwhile, and stays; try again".to_owned());
        is_deleted.then_some(()).ok_or_else(changed)
    }

    /// Fails if a version whose key begins with `prefix` is locked.
    pub(super) async fn refuse_if_locked(&self, bucket: &Bucket, prefix: &str) -> Result {
        clock::refresh(self.objects.catalog().handle()).await?;
        let check = |(key, version): (String, Which)| async move {
            match self.objects.get(bucket, &key, version, false).await {
                Ok(found) if found.object.is_locked(clock::lock_ms(), false) => Err(Error::Locked),
                Ok(_) | Err(Error::NoSuchVersion) => Ok(()),
                Err(error) => Err(error),
            }
        };
        match self.versions(bucket, prefix.to_owned()).try_for_each_concurrent(REQUESTS_MAX, check).await {
            Err(Error::Locked) => Err(DirectError::Refused(format!(
                "a retention or a legal hold of object lock keeps some of this in bucket {}, so nothing was deleted",
                bucket.name
            ))),
            outcome => Ok(outcome?),
        }
    }

    /// The shards check each lock again, so a version that was locked meanwhile stays, and its bucket too.
    async fn empty_and_delete(&self, bucket: &Bucket) -> Result {
        let delete = |(key, version): (String, Which)| async move {
            self.objects
                .delete(bucket, &key, version, Grantee::BucketOwner, Condition::default(), false)
                .await
                .map(drop)
        };
        let deletion = async {
            self.versions(bucket, String::new()).try_for_each_concurrent(REQUESTS_MAX, delete).await?;
            self.objects.delete_bucket(bucket).await
        };
        let stays = |error| format!("the bucket stays, but some of its versions may have been deleted: {error}");
        deletion.await.map_err(|error| DirectError::Unavailable(stays(error)))
    }

    fn versions<'a>(
        &'a self,
        bucket: &'a Bucket,
        prefix: String,
    ) -> impl Stream<Item = std::result::Result<(String, Which), Error>> + 'a {
        let delimiter = String::new();
        let first = Listing { kind: Kind::Versions, prefix, delimiter, after: None, limit: PAGE_SIZE };
        let page = move |listing: Option<Listing>| async move {
            let Some(listing) = listing else { return Ok::<_, Error>(None) };
            let page = self.objects.list(bucket, &listing).await?;
            let after = page.entries.last().filter(|_| page.is_truncated).map(|last| After {
                key: last.key.clone(),
                sequence: last.object.as_ref().map(|object| object.sequence),
            });
            let version = |Entry { key, object, .. }| {
                let object = object?;
                Some(Ok((key, if object.is_null { Which::Null } else { Which::Id(object.sequence) })))
            };
            let versions: Vec<_> = page.entries.into_iter().filter_map(version).collect();
            Ok(Some((stream::iter(versions), after.map(|after| Listing { after: Some(after), ..listing }))))
        };
        stream::try_unfold(Some(first), page).try_flatten()
    }
}
