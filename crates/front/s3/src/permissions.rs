//! What the sender of a request may do.
//!
//! A limited access key must allow the request. Then a `Deny` in the bucket policy refuses it. Otherwise an `Allow`
//! permits it, and so do ownership and the access control lists. Operations get buckets and objects only through the
//! functions here, which check first.

use crate::call::{Call, parameter};
use crate::controls::{self, Ownership};
use crate::error::{Failure, Result};
use crate::ops;
use cairn_objects::catalog::{Bucket, User};
use cairn_objects::model::{Grant, Grantee, Object, Permission, Which};
use cairn_objects::policy::{Effect, Policy, Question, Waived};
use cairn_objects::{Error, Found, now_ms};
use std::sync::Arc;

/// What a policy is asked about, besides the request itself.
#[derive(Clone, Copy, Default)]
struct Attempt<'a> {
    action: &'a str,
    key: Option<&'a str>,
    object: Option<&'a Object>,
    /// Replaces the request's own value of `s3:prefix`.
    prefix: Option<&'a str>,
    waived: Waived,
}

impl Call {
    pub fn signed_in(&self) -> Result<Arc<User>> {
        self.user.clone().ok_or_else(Failure::denied)
    }

    /// The sender, as it is recorded in a bucket. What anonymous senders write belongs to its owner.
    pub fn creator(&self, bucket: &Bucket) -> Grantee {
        let other = self.user.as_ref().filter(|user| user.id != bucket.owner);
        other.map_or(Grantee::BucketOwner, |user| Grantee::User(user.id.clone()))
    }

    pub fn is(&self, bucket: &Bucket, grantee: &Grantee) -> bool {
        match (grantee, &self.user) {
            (Grantee::Everyone, _) | (Grantee::Authenticated, Some(_)) => true,
            (Grantee::BucketOwner, Some(user)) => user.id == bucket.owner,
            (Grantee::User(id), Some(user)) => user.id == *id,
            (Grantee::LogDelivery, _) | (_, None) => false,
        }
    }

    fn is_granted(&self, bucket: &Bucket, grants: &[Grant], permission: Option<Permission>) -> bool {
        let gives =
            |grant: &Grant| permission.is_some_and(|it| [it, Permission::FullControl].contains(&grant.permission));
        grants
            .iter()
            .any(|grant| gives(grant) && self.is(bucket, &grant.grantee) && controls::is_in_effect(bucket, grant))
    }

    /// Whether the caller owns the bucket, or its access control list gives this permission.
    pub fn has(&self, bucket: &Bucket, permission: Option<Permission>) -> bool {
        self.is(bucket, &Grantee::BucketOwner) || self.is_granted(bucket, &bucket.grants, permission)
    }

    fn condition_value(&self, key: &str, attempt: Attempt<'_>) -> Option<String> {
        let tag = |tags: &[(String, String)]| {
            let name = key.split_once('/')?.1;
            tags.iter().find(|(it, _)| it == name).map(|(_, value)| value.clone())
        };
        match key.to_ascii_lowercase().as_str() {
            "aws:referer" => self.header("referer").map(str::to_owned),
            "aws:useragent" => self.header("user-agent").map(str::to_owned),
            "aws:securetransport" => Some(self.peer.is_secure.to_string()),
            "aws:sourceip" => Some(self.peer.ip.to_string()),
            "aws:userid" => self.user.as_ref().map(|user| user.id.clone()),
            "aws:username" => self.user.as_ref().map(|user| user.name.clone()),
            "aws:currenttime" | "aws:epochtime" => Some((now_ms() / 1000).to_string()),
            "s3:prefix" if attempt.prefix.is_some() => attempt.prefix.map(str::to_owned),
            key if key.starts_with("s3:existingobjecttag/") => tag(&attempt.object?.attributes.tags),
            key if key.starts_with("s3:requestobjecttag/") => tag(&self.tags),
            key if key.starts_with("s3:x-amz-") => self.header(&key[3..]).map(str::to_owned),
            // Other operations ignore these parameters, so adding one to them must not meet a condition.
            key if attempt.action.starts_with("ListBucket") => parameter(&self.uri, key.strip_prefix("s3:")?),
            _ => None,
        }
    }

    fn ask(&self, policy: &Policy, bucket: &str, attempt: Attempt<'_>) -> Option<Effect> {
        policy.decide(&Question {
            user: self.user.as_deref(),
            action: attempt.action,
            resource: &attempt.key.map_or_else(|| bucket.to_owned(), |key| format!("{bucket}/{key}")),
            value_of: &|key| self.condition_value(key, attempt),
            waived: if self.continues_upload { Waived::Settings } else { attempt.waived },
        })
    }

    fn effect_of_key(&self, bucket: &str, attempt: Attempt<'_>) -> Option<Effect> {
        self.limits.as_ref().map_or(Some(Effect::Allow), |limits| self.ask(limits, bucket, attempt))
    }

    fn effect_of_bucket(&self, bucket: &Bucket, attempt: Attempt<'_>) -> Result<Option<Effect>> {
        // The owner can always repair a policy.
        if attempt.action.ends_with("BucketPolicy") && self.is(bucket, &Grantee::BucketOwner) {
            return Ok(None);
        }
        let Some(policy) = controls::policy_of(bucket)? else { return Ok(None) };
        let is_restricted = controls::blocks(bucket, |it| it.restrict_public_buckets) && policy.is_public();
        Ok(self.ask(&policy, &bucket.name, attempt).filter(|effect| *effect == Effect::Deny || !is_restricted))
    }

    fn check(&self, bucket: &Bucket, attempt: Attempt<'_>, by_default: bool) -> Result {
        permit(self.effect_of_key(&bucket.name, attempt), false)?;
        permit(self.effect_of_bucket(bucket, attempt)?, by_default)
    }

    /// Refuses what the key does not allow, what the policy denies, and what neither it nor `by_default` allows.
    pub fn require(&self, bucket: &Bucket, action: &str, key: Option<&str>, by_default: bool) -> Result {
        self.check(bucket, Attempt { action, key, ..Attempt::default() }, by_default)
    }

    /// Refuses only what a policy denies. For a harmless part of a request that is otherwise permitted.
    pub fn refuse_denied(&self, bucket: &Bucket, action: &str, key: &str) -> Result {
        let attempt = Attempt { action, key: Some(key), ..Attempt::default() };
        permit(self.effect_of_key(&bucket.name, attempt).max(self.effect_of_bucket(bucket, attempt)?), true)
    }

    /// Refuses what the key does not allow. For actions that no bucket's policy governs.
    pub fn require_of_key(&self, bucket: &str, action: &str) -> Result {
        permit(self.effect_of_key(bucket, Attempt { action, ..Attempt::default() }), false)
    }

    /// Whether the key allows anything in a bucket, and so may learn that it exists.
    pub fn reaches(&self, bucket: &str) -> bool {
        self.limits.as_ref().is_none_or(|limits| limits.reaches(bucket, self.user.as_deref()))
    }

    /// A bucket that the user may list. Clients probe it before they use it, also with a key for only a part of it.
    pub async fn probed_bucket(&self, name: &str) -> Result<Arc<Bucket>> {
        let bucket = self.addressed_bucket(name).await?;
        let attempt = Attempt { action: "ListBucket", ..Attempt::default() };
        permit(self.effect_of_key(name, attempt), self.reaches(name))?;
        permit(self.effect_of_bucket(&bucket, attempt)?, self.has(&bucket, Some(Permission::Read))).map(|()| bucket)
    }

    /// A bucket, before any check of permissions.
    pub async fn find_bucket(&self, name: &str) -> Result<Arc<Bucket>> {
        let bucket = self.view.bucket(name).await?.ok_or(Error::NoSuchBucket)?;
        if self.user.is_none() && self.view.is_anonymous_access_stopped(&bucket).await? {
            return Err(Failure::denied());
        }
        // An operator may have created the first bucket without a gateway.
        self.objects.create_store().await?;
        Ok(bucket)
    }

    /// The bucket that the request is addressed to, before any check of permissions.
    pub async fn addressed_bucket(&self, name: &str) -> Result<Arc<Bucket>> {
        let bucket = self.find_bucket(name).await?;
        let is_expected = self.header("x-amz-expected-bucket-owner").is_none_or(|owner| owner == bucket.owner);
        if is_expected { Ok(bucket) } else { Err(Failure::denied()) }
    }

    /// A bucket on which the caller may do `action`. Without a permission, access control lists do not grant it.
    pub async fn bucket(&self, name: &str, action: &str, permission: Option<Permission>) -> Result<Arc<Bucket>> {
        let bucket = self.addressed_bucket(name).await?;
        self.require(&bucket, action, None, self.has(&bucket, permission)).map(|()| bucket)
    }

    /// A bucket in which the caller may write `key`.
    pub async fn writable(&self, name: &str, key: &str, action: &str) -> Result<Arc<Bucket>> {
        let bucket = self.addressed_bucket(name).await?;
        self.require(&bucket, action, Some(key), self.has(&bucket, Some(Permission::Write))).map(|()| bucket)
    }

    /// A version on which the caller may do what `access` says. A delete marker is an error.
    pub async fn object(&mut self, bucket: &Bucket, key: &str, version: Option<&str>, access: Access) -> Result<Found> {
        let which = ops::which(version)?;
        let action = access.actions[usize::from(which != Which::Latest)];
        let found = match self.objects.get(bucket, key, which, access.with_body).await {
            Err(error) if ![Error::NoSuchKey, Error::NoSuchVersion].contains(&error) => return Err(error.into()),
            found => found,
        };
        if !found.as_ref().is_ok_and(|found| !found.object.is_delete_marker) {
            // Only those who may list the bucket learn that a key does not exist.
            self.require(bucket, action, Some(key), true)?;
            self.require_listing(bucket, key)?;
            self.set("x-amz-delete-marker", found.is_ok().to_string());
            let marker = found?.object;
            self.set("x-amz-version-id", ops::version_id(&marker));
            let not_allowed = fail!(MethodNotAllowed, "the version is a delete marker");
            return Err(if which == Which::Latest { Error::NoSuchKey.into() } else { not_allowed });
        }
        let found = found?;
        self.require_on(bucket, key, &found.object, action, access.permission).map(|()| found)
    }

    fn require_listing(&self, bucket: &Bucket, prefix: &str) -> Result {
        let listing = Attempt { action: "ListBucket", prefix: Some(prefix), ..Attempt::default() };
        self.check(bucket, listing, self.has(bucket, Some(Permission::Read)))
    }

    /// Whether the caller may list the folder `key/`, but may not learn if an object `key` exists.
    pub fn sees_only_folder(&self, bucket: &Bucket, key: &str) -> bool {
        self.require_listing(bucket, key).is_err() && self.require_listing(bucket, &format!("{key}/")).is_ok()
    }

    pub fn require_on(
        &self,
        bucket: &Bucket,
        key: &str,
        object: &Object,
        action: &str,
        permission: Option<Permission>,
    ) -> Result {
        let owner = &object.attributes.owner;
        let grants = &object.attributes.grants;
        let by_default = if self.is(bucket, &Grantee::BucketOwner) {
            true
        } else if self.is(bucket, owner) {
            // A former writer has what everyone has, whatever it granted to itself.
            let public: Vec<Grant> = grants.iter().filter(|it| controls::is_public(it)).cloned().collect();
            (permission.is_some() && self.is_writer(bucket, key)?)
                || self.is_granted(bucket, &public, permission.filter(|it| *it == Permission::Read))
        } else if permission == Some(Permission::WriteAcp)
            && *owner != Grantee::BucketOwner
            && !self.is_writer(bucket, key)?
        {
            // A former writer is in every group, if only by not signing. It must not publish through one.
            let named: Vec<Grant> = grants.iter().filter(|it| !controls::is_public(it)).cloned().collect();
            self.is_granted(bucket, &named, permission)
        } else {
            self.is_granted(bucket, grants, permission)
        };
        self.check(bucket, Attempt { action, key: Some(key), object: Some(object), ..Attempt::default() }, by_default)
    }

    /// Whether the user may still write this key. Owning an object in another user's bucket counts only so long.
    fn is_writer(&self, bucket: &Bucket, key: &str) -> Result<bool> {
        let attempt =
            Attempt { action: "PutObject", key: Some(key), waived: Waived::SettingsAndSource, ..Attempt::default() };
        let may_write = permit(self.effect_of_bucket(bucket, attempt)?, self.has(bucket, Some(Permission::Write)));
        Ok(may_write.is_ok() && Ownership::of(bucket) != Ownership::Enforced)
    }

    /// Refuses a list with which the writer of an object would give others access without the permission for that.
    /// `WRITE` in the bucket's own list includes it; `s3:PutObject` in a policy does not.
    pub fn require_for_grants(
        &self,
        bucket: &Bucket,
        action: &str,
        key: &str,
        object: Option<&Object>,
        grants: &[Grant],
    ) -> Result {
        if controls::shares(grants, &self.creator(bucket)) {
            let attempt = Attempt { action, key: Some(key), object, ..Attempt::default() };
            return self.check(bucket, attempt, self.has(bucket, Some(Permission::Write)));
        }
        // For an existing object, the policies were asked when it was looked up.
        if object.is_some() { Ok(()) } else { self.refuse_denied(bucket, action, key) }
    }
}

fn permit(effect: Option<Effect>, by_default: bool) -> Result {
    if effect.map_or(by_default, |effect| effect == Effect::Allow) { Ok(()) } else { Err(Failure::denied()) }
}

/// What an operation needs of an object.
#[derive(Clone, Copy)]
pub struct Access {
    /// The action of the policy without and with a version id.
    pub actions: [&'static str; 2],
    /// The permission that allows it, besides owning the object. Without one, only the bucket's owner may.
    pub permission: Option<Permission>,
    pub with_body: bool,
}

impl Access {
    pub const READ: Self =
        Self { with_body: true, ..Self::new("GetObject", "GetObjectVersion", Some(Permission::Read)) };

    pub const fn new(latest: &'static str, version: &'static str, permission: Option<Permission>) -> Self {
        Self { actions: [latest, version], permission, with_body: false }
    }
}
