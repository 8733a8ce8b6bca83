//! Restores the versions of a bucket into a new one, which gets its name and settings when it is complete. Or it adds
//! the current objects of a backup to a bucket that exists.

use super::bucket_quota::BucketQuota;
use super::{buckets, key_name, open, outcome};
use crate::access::of_store;
use crate::archive::catalogue::Catalogue;
use crate::archive::header;
use crate::archive::reading::{Checkpoint, Destination, Feed, Item, Reading};
use crate::archive::versions::{self, Selection, Versions};
use crate::format::{BackupId, Manifest, VolumeSettings};
use crate::tasks::{Attempt, restore};
use crate::{Error, Result};
use cairn_admin::protection::Protection;
use cairn_objects::Error::{Conflict, NoSuchKey, PreconditionFailed};
use cairn_objects::catalog::{Bucket, Catalog, User};
use cairn_objects::encryption::KeySource;
use cairn_objects::model::{Attributes, Condition, Grant, Grantee, Which};
use cairn_objects::policy::{Policy, Rename};
use cairn_objects::{Import, Objects, key_users};
use cairn_s3::admission::{self, AdmissionError};
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const TEMPORARY_PREFIX: &str = "restoring";
/// Objects of one group that are written at a time.
const WRITES_MAX: usize = 16;
/// The policy of a temporary bucket. Without the settings of the original, the grants of its objects would count.
const CLOSED: &str = r#"{"Statement":{"Effect":"Deny","Principal":"*","Action":"*","Resource":"*"}}"#;
/// Users that a remark names.
const NAMED_MAX: usize = 5;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Restore {
    pub backup: BackupId,
    pub name: String,
    pub place: Place,
    pub selection: Selection,
    /// An object that exists gets a new version, or is replaced.
    pub overwrite: bool,
    /// Damaged versions are left out.
    pub salvage: bool,
}

/// The bucket with that name.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Place {
    /// It is created for the user with this id.
    New {
        owner: String,
    },
    Existing {
        id: u64,
    },
}

/// True for the name of a bucket that a restore has not finished.
pub(crate) fn is_temporary(name: &str) -> bool {
    let is_number = |text: &str| text.len() >= 10 && text.bytes().all(|byte| byte.is_ascii_digit());
    matches!(*Vec::from_iter(name.split('-')), [TEMPORARY_PREFIX, job, time] if is_number(job) && is_number(time))
}

/// Says so if the S3 store protects objects less than the one of a backup did. All buckets share its scheme, so a
/// restore does not change that.
pub(crate) fn weaker_store(store: Protection, former: &VolumeSettings, name: &str) -> Result<Option<String>> {
    let former = store.with(&restore::placement(former)?);
    let warnings = store.warnings(former, name);
    let option =
        former.encoding.map_or_else(|| format!("--replicas {}", former.redundancy), |it| format!("--encoding {it}"));
    let advice = format!("its S3 store had `cairn s3 set {option}` and failure-domain={}", former.domain);
    Ok((!warnings.is_empty()).then(|| format!("{}; {advice}", warnings.join("; "))))
}

/// Says what becomes of the objects if the S3 store of a backup was encrypted, and this one is not.
pub(crate) async fn unencrypted_store(catalog: &Catalog, backup: &Manifest, name: &str) -> Result<Option<String>> {
    let effect = match &backup.key {
        Some(id) => format!("contents, but not names, get the backup's key {id}, which the gateways need"),
        None => "neither is the backup".to_owned(),
    };
    let note = format!("{name} came from an encrypted S3 store, and this store is not encrypted; {effect}");
    Ok(lacks_encryption(catalog, backup).await?.then_some(note))
}

async fn lacks_encryption(catalog: &Catalog, backup: &Manifest) -> Result<bool> {
    Ok(backup.settings.encryption_key.is_some() && catalog.store_key().await?.is_none())
}

/// Refuses a restore under a name that a `Deny` of an access key does not cover.
async fn check_denials(catalog: &Catalog, task: &Restore, original: &Bucket) -> Result<()> {
    let view = catalog.refresh().await?;
    let name = &task.name;
    let rename = Rename { old: &original.name, new: name };
    let has_lapsed_key = |user: &&User| {
        let mut policies = user.keys.iter().filter_map(|key| Policy::parse_for_key(key.policy.as_ref()?).ok());
        policies.any(|policy| rename.escapes(&policy))
    };
    let users = view.users().await?;
    let names = Vec::from_iter(users.iter().filter(has_lapsed_key).map(|user| user.name.as_str()));
    if names.is_empty() {
        return Ok(());
    }
    Err(Error::refused(format!(
        "policies of access keys deny access to {}, but not to {name}: {}; add the new name to each Deny first",
        original.name,
        some_users(&names)
    )))
}

fn some_users(names: &[&str]) -> String {
    format!("{} user(s), such as {}", names.len(), names[..names.len().min(NAMED_MAX)].join(", "))
}

/// Says so if a `Deny` of a restored policy names users that this cluster does not have.
fn unknown_denials(restored: &Bucket, users: &[User]) -> Option<String> {
    let policy = Policy::parse(restored.documents.get("policy")?).ok()?;
    let unknown = policy.unknown_denied(users);
    (!unknown.is_empty())
        .then(|| format!("a Deny of its policy names ids that this cluster lacks: {}", some_users(&unknown)))
}

/// Fits owners and grants to the users of this cluster.
struct Users {
    known: BTreeSet<String>,
    /// The id of the owner of the original bucket.
    former_owner: String,
}

impl Users {
    fn is_unknown(&self, grantee: &Grantee) -> bool {
        matches!(grantee, Grantee::User(id) if !self.known.contains(id))
    }

    /// What an unknown owner had goes to the owner of the bucket. The grants of other unknown users end.
    /// Returns true if anyone but the owner of the original bucket has lost something.
    fn adopt(&self, owner: &mut Grantee, grants: &mut Vec<Grant>) -> bool {
        let former_owner = Grantee::User(self.former_owner.clone());
        let is_lost = |grantee: &Grantee| self.is_unknown(grantee) && *grantee != former_owner;
        let has_loss = is_lost(owner) || grants.iter().any(|grant| is_lost(&grant.grantee));
        let heirs = [owner.clone(), former_owner];
        grants.retain(|grant| !self.is_unknown(&grant.grantee) || heirs.contains(&grant.grantee));
        for grantee in grants.iter_mut().map(|grant| &mut grant.grantee).chain([owner]) {
            if self.is_unknown(grantee) {
                *grantee = Grantee::BucketOwner;
            }
        }
        has_loss
    }

    /// The settings of the new bucket, and remarks on how they differ. Lifecycle rules could expire versions at once.
    fn settings(&self, mut bucket: Bucket, name: &str) -> Result<(Bucket, Vec<String>)> {
        const ENABLED: &str = "<Status>Enabled</Status>";
        let mut remarks = Vec::new();
        if self.adopt(&mut Grantee::BucketOwner, &mut bucket.grants) {
            remarks.push("its grants to users that this cluster lacks have ended".to_owned());
        }
        if let Some(rules) = bucket.documents.get_mut("lifecycle").filter(|rules| rules.contains(ENABLED)) {
            *rules = rules.replace(ENABLED, "<Status>Disabled</Status>");
            remarks.push("its lifecycle rules are disabled".to_owned());
        }
        // Old versions would overwrite the replicas of the original.
        for document in [cairn_objects::feeds::REPLICATION, cairn_objects::feeds::NOTIFICATION] {
            remarks.extend(bucket.documents.remove(document).map(|_| format!("its {document} rules are left out")));
        }
        if let Some(policy) = bucket.documents.get_mut("policy") {
            let renamed = Rename { old: &bucket.name, new: name }.apply(policy);
            let renamed =
                renamed.map_err(|why| Error::refused(format!("its policy cannot get another name: {why}")))?;
            *policy = renamed.text;
            if renamed.is_stricter {
                remarks.push("its policy may allow less, because a variable stood for the old name".to_owned());
            }
        }
        Ok((Bucket { name: name.to_owned(), ..bucket }, remarks))
    }
}

struct BucketWriter<'a> {
    task: &'a Restore,
    reading: &'a Reading<'a>,
    objects: &'a Objects,
    bucket: &'a Bucket,
    users: &'a Users,
    spare_key: Option<String>,
    /// Takes the place of the encryption of the store that the objects came from.
    store_key: Option<KeySource>,
    quota: BucketQuota,
}

impl BucketWriter<'_> {
    fn failed(&self, key: &str, error: cairn_objects::Error) -> Error {
        of_store(error, &format!("restore {key:?} to bucket {}", self.task.name))
    }

    fn spares_objects(&self) -> bool {
        matches!(self.task.place, Place::Existing { .. }) && !self.task.overwrite
    }

    fn spare(&self, key: &str) {
        self.reading.checkpoint.borrow_mut().spared.add(&format!("{key:?}"));
    }

    /// Treats an object as an upload to the bucket with its present settings. Returns the default key.
    async fn admit(&self, attributes: &mut Attributes) -> Result<Option<KeySource>> {
        let catalog = self.objects.catalog();
        let present = catalog.recent().await?.bucket(&self.bucket.name).await?;
        let bucket = present.as_deref().filter(|present| present.id == self.bucket.id).unwrap_or(self.bucket);
        let explain = |error| match error {
            AdmissionError::Unavailable(why) => Error::Waiting(why),
            AdmissionError::Refused(why) => Error::refused(format!("bucket {} refuses an object: {why}", bucket.name)),
        };
        let losses = admission::conform(bucket, attributes).map_err(explain)?;
        self.reading.checkpoint.borrow_mut().adjustments.extend(losses.into_iter().map(str::to_owned));
        admission::default_key(catalog, bucket).await.map_err(explain)
    }

    /// None if there is nothing to write.
    async fn begin(&self, item: &Item) -> Result<Option<(String, Import)>> {
        let (key, mut version) = versions::decode(&item.key, &item.value)?;
        let attributes = &mut version.object.attributes;
        if self.users.adopt(&mut attributes.owner, &mut attributes.grants) {
            let loss = "users that this cluster lacks have lost their grants, and the bucket's owner has their objects";
            self.reading.checkpoint.borrow_mut().adjustments.insert(loss.to_owned());
        }
        if self.spares_objects() {
            let present = match self.objects.get(self.bucket, &key, Which::Latest, false).await {
                Err(NoSuchKey) => None,
                found => Some(found.map_err(|error| self.failed(&key, error))?.object),
            };
            if let Some(present) = present.filter(|it| !it.is_delete_marker) {
                if (&present.etag, present.size) != (&version.object.etag, version.object.size) {
                    self.spare(&key);
                }
                return Ok(None);
            }
        }
        let mut default_key = None;
        if matches!(self.task.place, Place::Existing { .. }) {
            version.object.sequence = 0;
            default_key = self.admit(&mut version.object.attributes).await?;
        }
        let default_key = default_key.or_else(|| self.store_key.clone());
        self.quota.charge(self.objects, self.bucket, &key, &version.object).await?;
        let import =
            self.objects.import_with_default(self.bucket, &key, version, self.spare_key.as_deref(), default_key).await;
        let import = import.map_err(|error| self.failed(&key, error))?;
        Ok(Some((key, import)))
    }

    async fn end(&self, key: &str, import: Import) -> Result<()> {
        let condition = Condition { if_none_match: self.spares_objects().then(|| "*".into()), ..Condition::default() };
        match import.finish(self.bucket, key, condition).await {
            // An earlier attempt has written it.
            Ok(()) | Err(Conflict) => {}
            Err(PreconditionFailed) => self.spare(key),
            Err(error) => return Err(self.failed(key, error)),
        }
        Ok(())
    }

    /// Appends so many zeros, and then the bytes.
    async fn push(&self, key: &str, import: &mut Import, mut zeros: u64, bytes: &[u8]) -> Result<()> {
        while zeros > 0 {
            let count = zeros.min(ZEROS.len() as u64);
            import.push(&ZEROS[..count as usize]).await.map_err(|error| self.failed(key, error))?;
            zeros -= count;
        }
        import.push(bytes).await.map_err(|error| self.failed(key, error))
    }

    async fn write_one(&self, item: &Item, bytes: &[u8]) -> Result<()> {
        let Some((key, mut import)) = self.begin(item).await? else { return Ok(()) };
        self.push(key.as_str(), &mut import, 0, bytes).await?;
        self.end(&key, import).await
    }
}

impl Destination for BucketWriter<'_> {
    async fn write_small(&self, items: &[(&Item, &[u8])]) -> Result<()> {
        let writes = stream::iter(items).map(|&(item, bytes)| self.write_one(item, bytes));
        writes.buffer_unordered(WRITES_MAX).try_collect().await
    }

    /// An object that was interrupted starts again, since the shard collects its pieces.
    async fn write_large(&self, item: &Item, feed: &Feed<'_>) -> Result<()> {
        let Some((key, mut import)) = self.begin(item).await? else { return Ok(()) };
        // With holes it would not have its ETag.
        let mut pieces = feed.pieces(0, false);
        let mut end = 0;
        while let Some(piece) = pieces.try_next().await? {
            for (offset, bytes) in &piece.runs {
                self.push(key.as_str(), &mut import, offset - end, bytes).await?;
                end = offset + bytes.len() as u64;
            }
            if feed.is_checkpoint_due() {
                feed.save(end).await?;
            }
        }
        self.push(key.as_str(), &mut import, feed.size - end, &[]).await?;
        self.end(&key, import).await
    }
}

/// The bucket that takes the objects.
async fn find(attempt: &Attempt, task: &Restore, reading: &Reading<'_>, catalog: &Catalog) -> Result<Bucket> {
    let temporary = attempt.unique_name(TEMPORARY_PREFIX);
    let known = reading.checkpoint.borrow().temporary;
    let id = match (&task.place, known) {
        (Place::Existing { id }, _) => *id,
        (Place::New { .. }, Some((_, id))) => id,
        (Place::New { owner }, None) => {
            let name = temporary.clone();
            let documents = [("policy".to_owned(), CLOSED.to_owned())].into();
            catalog.create_bucket(Bucket { name, owner: owner.clone(), documents, ..Bucket::default() }).await?;
            let made = catalog.refresh().await?.bucket(&temporary).await?.filter(|it| it.owner == *owner);
            let id = made.ok_or_else(|| Error::refused(format!("another user has made the bucket {temporary}")))?.id;
            reading.checkpoint.borrow_mut().temporary = Some((0, id));
            reading.save().await.map(|()| id)?
        }
    };
    let found = catalog.refresh().await?.buckets().await?.iter().find(|it| it.id == id).cloned();
    found.ok_or_else(|| Error::refused(format!("the bucket for {} was deleted meanwhile", task.name)))
}

pub(crate) async fn run(attempt: &Attempt, task: &Restore) -> Result<()> {
    let local = &attempt.local;
    let (manifest, stored) = open(attempt, &task.backup).await?;
    let catalogue = Catalogue::new(&stored, Some(manifest.root));
    let objects = attempt.access.objects(local).await?;
    let original = header::<Bucket>(&catalogue).await?;
    let is_whole = task.selection == Selection::default();
    let total = if is_whole { manifest.size } else { 0 };
    let reading = Reading::new(&stored, attempt, attempt.checkpoint().unwrap_or_default(), task.salvage, total);
    let known = objects.catalog().refresh().await?.users().await?.iter().map(|user| user.id.clone()).collect();
    let users = Users { known, former_owner: original.owner.clone() };
    if reading.result().is_none() {
        check_denials(objects.catalog(), task, &original).await?;
    }
    let bucket = find(attempt, task, &reading, objects.catalog()).await?;
    let is_new = matches!(task.place, Place::New { .. });
    if reading.result().is_none() {
        let spare_key = key_name(local, &manifest).await?;
        let mut store_key = None;
        if let Some(name) = &spare_key
            && lacks_encryption(objects.catalog(), &manifest).await?
        {
            let id = objects.catalog().use_key(name, bucket.id).await?;
            let id = id.ok_or_else(|| Error::refused(format!("key {name} was deleted")))?;
            store_key = Some(KeySource::Named(id, name.clone()));
        }
        let quota = BucketQuota::read(&objects, &bucket).await?;
        let writer = BucketWriter {
            task,
            reading: &reading,
            objects: &objects,
            bucket: &bucket,
            users: &users,
            spare_key,
            store_key,
            quota,
        };
        let mut selected = Versions::new(&catalogue, &task.selection, !is_new);
        Box::pin(reading.copy(&mut selected, &writer)).await?;
        if selected.count == 0 && !is_whole && reading.losses().is_none() {
            return Err(task.selection.missing());
        }
        reading.complete(bucket.id).await?;
    }
    let catalog = objects.catalog();
    let mut remarks = Vec::from_iter(reading.checkpoint.borrow().adjustments.iter().cloned());
    if is_new {
        let (settings, changes) = users.settings(original.clone(), &task.name)?;
        if !catalog.rename_bucket(&bucket, &settings).await? {
            let name = &task.name;
            let other = format!("restored-{}", attempt.job.id);
            catalog.rename_bucket(&bucket, &users.settings(original, &other)?.0).await?;
            return Err(Error::refused(format!("the name {name} was taken meanwhile; the bucket is named {other}")));
        }
        remarks.extend(changes);
        remarks.extend(unknown_denials(&settings, &catalog.view().users().await?));
        if let Some(key) = key_users::default_key(&settings)
            && catalog.use_key(key, bucket.id).await?.is_none()
        {
            remarks.push(format!("uploads fail until the cluster has its default key {key:?}"));
        }
    } else if original.name != bucket.name && original.documents.contains_key("policy") {
        remarks.push(format!("the policy of bucket {} does not apply there", original.name));
    }
    remarks.extend(weaker_store(catalog.protection(local).await?, &manifest.settings, "the objects")?);
    remarks.extend(unencrypted_store(catalog, &manifest, "the objects").await?);
    remarks.into_iter().for_each(|remark| attempt.remark(remark));
    outcome(attempt, &reading)
}

pub(crate) async fn abandon(attempt: &Attempt, task: &Restore) -> Result<()> {
    let Place::New { owner } = &task.place else { return Ok(()) };
    let catalog = buckets(&attempt.local);
    let name = attempt.unique_name(TEMPORARY_PREFIX);
    let known = attempt.checkpoint::<Checkpoint>().and_then(|it| it.temporary).map(|(_, id)| id);
    let is_ours = |it: &Bucket| known.map_or(it.owner == *owner, |id| it.id == id);
    match catalog.refresh().await?.bucket(&name).await?.filter(|it| is_ours(it)) {
        Some(bucket) => Ok(catalog.delete_bucket(&name, Some(&format!("{:016x}", bucket.id))).await?),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_objects::model::Permission;

    fn users() -> Users {
        Users { known: BTreeSet::from(["kept".to_owned()]), former_owner: "former".to_owned() }
    }

    fn user(id: &str) -> Grantee {
        Grantee::User(id.to_owned())
    }

    #[test]
    fn what_a_lost_owner_had_goes_to_the_owner_of_the_bucket_and_other_lost_users_lose_their_grants() {
        let grant = |grantee| Grant { grantee, permission: Permission::Read };
        let all = [user("writer"), user("former"), user("other"), user("kept"), Grantee::Everyone];
        let mut owner = user("writer");
        let mut grants = Vec::from(all.map(grant));
        assert!(users().adopt(&mut owner, &mut grants));
        assert!(!users().adopt(&mut user("former"), &mut vec![grant(user("kept"))]));
        assert_eq!(owner, Grantee::BucketOwner);
        assert_eq!(grants, [Grantee::BucketOwner, Grantee::BucketOwner, user("kept"), Grantee::Everyone].map(grant));
    }

    #[test]
    fn a_store_with_less_redundancy_than_the_former_one_is_reported() {
        let former = VolumeSettings { encoding: Some("4+2".to_owned()), ..VolumeSettings::default() };
        let warning = |replicas: &str| {
            let store =
                Protection { redundancy: replicas.parse().unwrap(), encoding: None, domain: Default::default() };
            weaker_store(store, &former, "b").unwrap()
        };
        let text = warning("2").unwrap();
        assert!(text.contains("survives 1 failure(s), not 2") && text.contains("s3 set --encoding 4+2"), "{text}");
        assert_eq!(warning("3"), None);
    }

    #[test]
    fn nobody_reads_from_a_temporary_bucket() {
        use cairn_objects::policy::{Effect, Policy, Question, Waived};
        let action = "GetObject";
        let resource = "restoring-1-2/key";
        let waived = Waived::Nothing;
        let question = Question { user: None, action, resource, value_of: &|_| None, waived };
        assert_eq!(Policy::parse(CLOSED).unwrap().decide(&question), Some(Effect::Deny));
    }

    #[test]
    fn lifecycle_rules_come_back_disabled_and_the_policy_follows_the_name() {
        let documents = |status: &str, name: &str| {
            let policy = format!(r#"["arn:aws:s3:::{name}","arn:aws:s3:::{name}/*","arn:aws:s3:::old2"]"#);
            let policy = CLOSED.replace(r#""Resource":"*""#, &format!(r#""Resource":{policy}"#));
            let policy = policy.parse::<serde_json::Value>().unwrap().to_string();
            [("lifecycle".to_owned(), format!("<Status>{status}</Status>")), ("policy".to_owned(), policy)].into()
        };
        let original = Bucket { name: "old".to_owned(), documents: documents("Enabled", "old"), ..Bucket::default() };
        let expected = Bucket { name: "new".to_owned(), documents: documents("Disabled", "new"), ..Bucket::default() };
        assert_eq!(
            users().settings(original, "new").unwrap(),
            (expected, vec!["its lifecycle rules are disabled".to_owned()])
        );
    }
}
