//! Finds the buckets and the objects that depend on a master key.

use crate::catalog::LAYOUT;
use crate::catalog::{Bucket, Catalog};
use crate::encryption::{Envelope, KeySource};
use crate::listing::{After, Entry, Kind, Listing};
use crate::model::Which;
use crate::{Error, Objects};
use cairn_admin::key_rule::{self, Owner};
use cairn_admin::keys::{EncryptionKey, WrappedKey, are_buckets_known, buckets_of};
use cairn_export::keys::{KeyReference, S3_KEY, root_key};
use cairn_records::keys::{BUCKET_USE_AGE_MAX, Reference};
use cairn_service::{Batch, Local};
use cairn_wire::mds::encryption::KeyId;

/// The master key for `aws:kms` without a key id.
pub const DEFAULT_KEY: &str = "default";
/// Objects whose attributes are asked for at once.
const QUESTIONS_MAX: usize = 128;

/// The name or id of a master key in a key id of S3, which may be an ARN or an alias.
pub fn key_name(key_id: &str) -> &str {
    key_id.rsplit(['/', ':']).next().unwrap_or(key_id)
}

/// The name or id of the master key in a bucket's default encryption. The gateway has written that document itself.
pub fn default_key(bucket: &Bucket) -> Option<&str> {
    let document = bucket.documents.get("encryption")?;
    let text = |element: &str| document.split_once(&format!("<{element}>"))?.1.split('<').next();
    let key_id = text("KMSMasterKeyID").filter(|it| !it.is_empty()).unwrap_or(DEFAULT_KEY);
    (text("SSEAlgorithm")? == "aws:kms").then(|| key_name(key_id))
}

fn defaults_to(bucket: &Bucket, name: &str, id: &str) -> bool {
    default_key(bucket).is_some_and(|key| key == name || key == id)
}

impl Catalog {
    async fn owner_of(&self, bucket: &Bucket) -> Result<Option<Owner>, cairn_service::Error> {
        let view = self.view();
        let Some(project) = view.user(&bucket.owner).await?.and_then(|user| user.project.clone()) else {
            return Ok(None);
        };
        let key = format!("owner {project}");
        let read = async move |local: Local| match key_rule::owner(&local.cluster, &project).await {
            // The recovery of a site restores projects after their data.
            Err(error) if error.is_not_found() => Ok(None),
            found => found.map(Some).map_err(cairn_admin::Error::into_service),
        };
        Ok(Option::clone(&*view.derived(key, self.handle().run(read)).await?))
    }

    /// The key that the objects of this bucket get from its owner's project, unless they choose another of its keys.
    pub async fn project_key(&self, bucket: &Bucket) -> Result<Option<KeyId>, cairn_service::Error> {
        Ok(self.owner_of(bucket).await?.and_then(|owner| owner.default_key()))
    }

    /// Why a new object in this bucket cannot have `source`. A key that the client keeps is its owner's too.
    pub async fn key_refusal(
        &self,
        bucket: &Bucket,
        source: Option<&KeySource>,
    ) -> Result<Option<String>, cairn_service::Error> {
        let owner = self.owner_of(bucket).await?;
        let key = match source {
            Some(KeySource::Customer) => return Ok(None),
            Some(KeySource::Named(key, _)) => *key,
            Some(KeySource::Store) | None => return Ok(key_rule::check(owner.as_ref(), None, None).err()),
        };
        let read = async move |local: Local| {
            key_rule::customer_of(&local.cluster, key).await.map_err(cairn_admin::Error::into_service)
        };
        let customer = self.view().derived(format!("customer {key}"), self.handle().run(read)).await?;
        // The name of another customer is not the client's business.
        let refusal = key_rule::check(owner.as_ref(), Some(key), customer.as_deref()).err();
        Ok(refusal.map(|_| "the bucket's owner may not use this key".to_owned()))
    }

    /// A new bucket in a project with a plan has the project's first key as its default encryption.
    pub(crate) async fn with_project_key(&self, mut bucket: Bucket) -> Result<Bucket, cairn_service::Error> {
        self.refresh().await?;
        if let Some(key) = self.project_key(&bucket).await? {
            let document = format!(
                "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>\
                 <KMSMasterKeyID>{key}</KMSMasterKeyID><SSEAlgorithm>aws:kms</SSEAlgorithm>\
                 </ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>"
            );
            bucket.documents.entry("encryption".to_owned()).or_insert(document);
        }
        Ok(bucket)
    }

    /// The id of the master key that encrypts all volumes of the store.
    pub async fn store_key(&self) -> Result<Option<String>, cairn_service::Error> {
        Ok(self.handle().store().get::<Reference>(S3_KEY).await?.map(|stored| stored.value.0.id))
    }

    /// Adds to the `used_by` of each key the buckets that have it as their default, or have encrypted objects with it.
    pub async fn add_key_users(&self, keys: &mut [EncryptionKey]) -> Result<(), cairn_service::Error> {
        let buckets = self.refresh().await?.buckets().await?;
        for key in keys.iter_mut().filter(|_| !buckets.is_empty()) {
            let used = buckets_of(&self.handle().store(), &key.id).await?;
            let users = buckets.iter().filter(|it| used.contains(&it.id) || defaults_to(it, &key.name, &key.id));
            key.used_by.extend(users.map(|it| format!("bucket {}", it.name)));
        }
        Ok(())
    }

    /// A bucket or an object that needs a key, as a sentence. `objects` is awaited only if objects must be examined.
    pub async fn key_user(
        &self,
        key: &WrappedKey,
        objects: impl Future<Output = cairn_admin::Result<Objects>>,
    ) -> cairn_admin::Result<Option<String>> {
        if self.refresh().await?.buckets().await?.is_empty() {
            return Ok(None);
        }
        // After this time, a gateway that uses the key makes its deletion fail.
        tokio::time::sleep(BUCKET_USE_AGE_MAX).await;
        let mut buckets = self.refresh().await?.buckets().await?.to_vec();
        if let Some(bucket) = buckets.iter().find(|it| defaults_to(it, &key.name, &key.id)) {
            return Ok(Some(format!("it is the default encryption of bucket {}", bucket.name)));
        }
        if self.layout().await?.is_none() {
            return Ok(None);
        }
        let unknown = |why: String| cairn_admin::Error::Refused(format!("key {} may encrypt objects: {why}", key.name));
        let store = self.handle().store();
        let has_gateway = !self.gateways().await?.is_empty();
        let used = buckets_of(&store, &key.id).await?;
        if !has_gateway {
            if are_buckets_known(&store, &key.id).await? && !buckets.iter().any(|it| used.contains(&it.id)) {
                return Ok(None);
            }
            return Err(unknown("start an S3 gateway, so that they can be examined".to_owned()));
        }
        // A recovery of the metadata can lose records of uses, so here they only say where to look first.
        let objects = objects.await?;
        buckets.sort_by_key(|it| !used.contains(&it.id));
        for bucket in &buckets {
            for (kind, what) in [(Kind::Versions, "object"), (Kind::Uploads, "the unfinished upload of")] {
                match objects.first_with_key(bucket, kind, &key.id).await {
                    Ok(Some(name)) => return Ok(Some(format!("{what} {name:?} in bucket {} needs it", bucket.name))),
                    Ok(None) | Err(Error::NoSuchBucket | Error::BucketClosed) => {}
                    Err(error) => return Err(unknown(format!("examine bucket {}: {error}", bucket.name))),
                }
            }
        }
        Ok(None)
    }
}

impl Objects {
    async fn first_with_key(&self, bucket: &Bucket, kind: Kind, id: &str) -> Result<Option<String>, Error> {
        let (prefix, delimiter) = Default::default();
        let mut listing = Listing { kind, prefix, delimiter, after: None, limit: QUESTIONS_MAX };
        loop {
            let page = self.list(bucket, &listing).await?;
            let questions = Vec::from_iter(page.entries.iter().map(|entry| self.has_key(bucket, kind, entry, id)));
            if let Some(index) = futures::future::try_join_all(questions).await?.iter().position(|has_key| *has_key) {
                return Ok(Some(page.entries[index].key.clone()));
            }
            let Some(last) = page.entries.last().filter(|_| page.is_truncated) else { return Ok(None) };
            listing.after = Some(After { key: last.key.clone(), sequence: last.object.as_ref().map(|it| it.sequence) });
        }
    }

    async fn has_key(&self, bucket: &Bucket, kind: Kind, entry: &Entry, id: &str) -> Result<bool, Error> {
        let Some(object) = entry.object.as_ref().filter(|it| !it.is_delete_marker) else { return Ok(false) };
        let which = if object.is_null { Which::Null } else { Which::Id(object.sequence) };
        let found = match kind {
            Kind::Uploads => self.upload(bucket, &entry.key, object.sequence, false).await,
            _ => self.get(bucket, &entry.key, which, false).await,
        };
        let envelope = match found {
            Err(Error::NoSuchKey | Error::NoSuchVersion | Error::NoSuchUpload) => None,
            found => Envelope::of(&found?.object.attributes)?,
        };
        Ok(envelope.is_some_and(|it| matches!(it.source, KeySource::Named(key, _) if key.to_string() == id)))
    }
}

/// Gives a store that does not exist yet the key of the root directory, unless it was given another.
pub(crate) async fn inherit_root_key(
    cluster: &cairn_export::Cluster,
    store: &cairn_service::Store,
) -> Result<(), cairn_service::Error> {
    let Some(key) = root_key(cluster).await? else { return Ok(()) };
    let reference = Reference(KeyReference { id: key.to_string() });
    match store.commit(Batch::new().expect(S3_KEY, 0).expect(LAYOUT, 0).put(S3_KEY, &reference)).await {
        Ok(_) | Err(cairn_service::Error::Conflict { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_key_of_a_bucket_is_found_however_it_is_named() {
        for (algorithm, key, expected) in [
            ("aws:kms", "<KMSMasterKeyID>hr</KMSMasterKeyID>", Some("hr")),
            ("aws:kms", "<KMSMasterKeyID>arn:aws:kms:r:1:key/hr</KMSMasterKeyID>", Some("hr")),
            ("aws:kms", "<KMSMasterKeyID></KMSMasterKeyID>", Some("default")),
            ("aws:kms", "", Some("default")),
            ("AES256", "", None),
        ] {
            let document = format!("<Rule>{key}<SSEAlgorithm>{algorithm}</SSEAlgorithm></Rule>");
            let bucket = Bucket { documents: [("encryption".into(), document)].into(), ..Bucket::default() };
            assert_eq!(default_key(&bucket), expected, "{key}");
        }
    }
}
