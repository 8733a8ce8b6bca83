//! One request: who sent it, and what that user may do.
//!
//! A `Deny` in the bucket policy refuses. Otherwise an `Allow` in it permits, and so do ownership and the access
//! control lists. Operations get buckets and objects only through the functions here, which check first.

use crate::documents::POLICY;
use crate::error::{Failure, Result};
use crate::form::Form;
use crate::policy::{Effect, Policy, Question};
use crate::relay::Verified;
use crate::{attributes, ops};
use cairn_objects::catalog::{Bucket, User, View};
use cairn_objects::model::{Grant, Grantee, Object, Permission, Which};
use cairn_objects::{Error, Found, Objects};
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::Extensions;
use hyper::{HeaderMap, Uri};
use s3s::{S3Request, TrailingHeaders};
use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

/// Headers that ask for something that is not implemented. Ignoring them would mislead the client.
const UNSUPPORTED: [&str; 4] = [
    "x-amz-server-side-encryption",
    "x-amz-copy-source-server-side-encryption",
    "x-amz-write-offset-bytes",
    "x-amz-mfa",
];

/// The other end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    pub ip: IpAddr,
    pub is_secure: bool,
}

pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    std::str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// Sets a header, unless the value cannot be one.
pub fn set(headers: &mut HeaderMap, name: &str, value: impl AsRef<[u8]>) {
    if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_ref())) {
        headers.insert(name, value);
    }
}

pub fn parameters(uri: &Uri) -> impl Iterator<Item = (Cow<'_, str>, Cow<'_, str>)> {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
}

pub fn parameter(uri: &Uri, name: &str) -> Option<String> {
    parameters(uri).find(|(it, _)| it == name).map(|(_, value)| value.into_owned())
}

/// Some clients move the `x-amz-*` headers of a presigned URL into its query, which only Signature V4 covers.
fn settings_from_query(uri: &Uri, headers: &mut HeaderMap) -> Result {
    const OF_SIGNATURE: [&str; 7] =
        ["algorithm", "content-sha256", "credential", "date", "expires", "signature", "signedheaders"];
    let is_v2 = crate::signatures::is_v2(uri, headers);
    for (name, value) in parameters(uri) {
        let name = name.to_ascii_lowercase();
        let is_setting = name.strip_prefix("x-amz-").is_some_and(|rest| !OF_SIGNATURE.contains(&rest));
        // The JavaScript SDK adds the CRC of an empty body, because it does not know the real one.
        if !is_setting || headers.contains_key(&name) || (name == "x-amz-checksum-crc32" && value == "AAAAAA==") {
            continue;
        }
        if is_v2 || name.starts_with("x-amz-copy-source") {
            return Err(fail!(NotImplemented, "{name} must be a header in this request"));
        }
        let (Ok(header), Ok(value)) = (HeaderName::try_from(&name), HeaderValue::from_bytes(value.as_bytes())) else {
            return Err(fail!(InvalidArgument, "an x-amz- parameter is not valid as a header"));
        };
        headers.try_insert(header, value).map_err(|_| fail!(InvalidArgument, "the query has too many parameters"))?;
    }
    Ok(())
}

pub struct Call {
    pub objects: Objects,
    pub view: Arc<View>,
    /// None for an anonymous request.
    pub user: Option<Arc<User>>,
    /// The headers of the request, or the fields of its form.
    pub headers: HeaderMap,
    pub trailers: Option<TrailingHeaders>,
    pub is_form: bool,
    /// The request adds to an upload whose settings were checked when the same user created it.
    pub continues_upload: bool,
    pub uri: Uri,
    /// The tags that the request sets, for conditions of the policy.
    pub tags: Vec<(String, String)>,
    /// Headers for the response, also for an error.
    pub reply: HeaderMap,
    /// What the service needs to finish a successful response.
    pub reply_extensions: Extensions,
    peer: Option<Peer>,
}

impl Call {
    pub async fn new(objects: &Objects, mut request: S3Request<()>) -> Result<Self> {
        if let Some(Verified(original)) = request.extensions.remove() {
            request = original;
        }
        let (view, mut user) = (objects.catalog().view(), None);
        if let Some(credentials) = &request.credentials {
            let found = view.user_of_key(&credentials.access_key).await?.filter(|user| !user.disabled);
            user = Some(found.ok_or_else(|| fail!(InvalidAccessKeyId, "the user of this access key is disabled"))?);
        }
        let form = request.extensions.remove::<Form>();
        let mut headers = request.headers;
        let is_form = form.is_some();
        if let Some(form) = form {
            // Only the fields are covered by the form's policy.
            let kept = ["referer", "user-agent"].map(|name| (name, headers.remove(name)));
            headers = form.into_headers();
            for (name, value) in kept {
                headers.remove(name);
                headers.extend(value.map(|value| (HeaderName::from_static(name), value)));
            }
        } else {
            settings_from_query(&request.uri, &mut headers)?;
        }
        if let Some(name) = headers.keys().find(|name| UNSUPPORTED.iter().any(|it| name.as_str().starts_with(it))) {
            return Err(fail!(NotImplemented, "the header {name} is not supported"));
        }
        Ok(Self {
            objects: objects.clone(),
            view,
            user,
            tags: attributes::requested_tags(&headers, is_form)?,
            headers,
            trailers: request.trailing_headers,
            is_form,
            continues_upload: false,
            uri: request.uri,
            reply: HeaderMap::new(),
            reply_extensions: Extensions::new(),
            peer: request.extensions.get().copied(),
        })
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        header(&self.headers, name)
    }

    pub fn set(&mut self, name: &str, value: impl AsRef<[u8]>) {
        set(&mut self.reply, name, value);
    }

    /// `s3s` takes a request for a subresource that it does not know for one on the object or bucket itself. That
    /// must not overwrite or delete it.
    pub fn refuse_subresources(&self) -> Result {
        let is_subresource = |(name, value): &(Cow<'_, str>, Cow<'_, str>)| {
            let is_header = name.to_ascii_lowercase().starts_with("x-amz-") || name.starts_with("content-");
            (value.is_empty() && !is_header) || ["uploadId", "partNumber"].contains(&&**name)
        };
        match parameters(&self.uri).find(is_subresource) {
            Some((name, _)) => {
                Err(fail!(NotImplemented, "this request is not supported with `{}`", name.escape_debug()))
            }
            None => Ok(()),
        }
    }

    pub fn signed_in(&self) -> Result<Arc<User>> {
        self.user.clone().ok_or_else(Failure::denied)
    }

    /// The owner of what this request creates in a bucket.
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
        grants.iter().any(|grant| gives(grant) && self.is(bucket, &grant.grantee))
    }

    /// Whether the caller owns the bucket, or its access control list gives this permission.
    pub fn has(&self, bucket: &Bucket, permission: Option<Permission>) -> bool {
        self.is(bucket, &Grantee::BucketOwner) || self.is_granted(bucket, &bucket.grants, permission)
    }

    fn condition_value(&self, key: &str, object: Option<&Object>) -> Option<String> {
        let tag = |tags: &[(String, String)]| {
            let name = key.split_once('/')?.1;
            tags.iter().find(|(it, _)| it == name).map(|(_, value)| value.clone())
        };
        match key.to_ascii_lowercase().as_str() {
            "aws:referer" => self.header("referer").map(str::to_owned),
            "aws:useragent" => self.header("user-agent").map(str::to_owned),
            "aws:securetransport" => self.peer.map(|peer| peer.is_secure.to_string()),
            "aws:sourceip" => self.peer.map(|peer| peer.ip.to_string()),
            "aws:userid" => self.user.as_ref().map(|user| user.id.clone()),
            "aws:username" => self.user.as_ref().map(|user| user.name.clone()),
            key if key.starts_with("s3:existingobjecttag/") => tag(&object?.attributes.tags),
            key if key.starts_with("s3:requestobjecttag/") => tag(&self.tags),
            key if key.starts_with("s3:x-amz-") => self.header(&key[3..]).map(str::to_owned),
            key => parameter(&self.uri, key.strip_prefix("s3:")?),
        }
    }

    fn decide(
        &self,
        bucket: &Bucket,
        action: &str,
        key: Option<&str>,
        object: Option<&Object>,
    ) -> Result<Option<Effect>> {
        let Some(text) = bucket.documents.get(POLICY) else { return Ok(None) };
        // The owner can always repair a policy.
        if action.ends_with("BucketPolicy") && self.is(bucket, &Grantee::BucketOwner) {
            return Ok(None);
        }
        let policy =
            Policy::parse(text).map_err(|error| fail!(InternalError, "the stored policy is unreadable: {error}"))?;
        let resource = key.map_or_else(|| bucket.name.clone(), |key| format!("{}/{key}", bucket.name));
        let value_of = |key: &str| self.condition_value(key, object);
        let (user, continues_upload) = (self.user.as_deref(), self.continues_upload);
        Ok(policy.decide(&Question { user, action, resource: &resource, value_of: &value_of, continues_upload }))
    }

    /// Refuses what the policy denies, and what neither the policy nor `by_default` allows.
    pub fn require(&self, bucket: &Bucket, action: &str, key: Option<&str>, by_default: bool) -> Result {
        permit(self.decide(bucket, action, key, None)?, by_default)
    }

    /// A bucket, before any check of permissions.
    pub async fn find_bucket(&self, name: &str) -> Result<Arc<Bucket>> {
        Ok(self.view.bucket(name).await?.ok_or(Error::NoSuchBucket)?)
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
            self.require(bucket, "ListBucket", None, self.has(bucket, Some(Permission::Read)))?;
            let marker = found?.object;
            self.set("x-amz-delete-marker", "true");
            self.set("x-amz-version-id", ops::version_id(&marker));
            let not_allowed = fail!(MethodNotAllowed, "the version is a delete marker");
            return Err(if which == Which::Latest { Error::NoSuchKey.into() } else { not_allowed });
        }
        let found = found?;
        self.require_on(bucket, key, &found.object, action, access.permission).map(|()| found)
    }

    pub fn require_on(
        &self,
        bucket: &Bucket,
        key: &str,
        object: &Object,
        action: &str,
        permission: Option<Permission>,
    ) -> Result {
        let by_default = match permission {
            Some(_) => {
                self.is(bucket, &object.attributes.owner)
                    || self.is_granted(bucket, &object.attributes.grants, permission)
            }
            None => self.is(bucket, &Grantee::BucketOwner),
        };
        permit(self.decide(bucket, action, Some(key), Some(object))?, by_default)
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
