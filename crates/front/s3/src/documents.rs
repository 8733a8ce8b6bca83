//! The XML documents that configure a bucket. They are stored in the syntax of S3, which does not change.

use crate::error::Result;
use cairn_objects::catalog::Bucket;
use s3s::dto::{
    BucketLifecycleConfiguration, CORSConfiguration, ObjectLockConfiguration, OwnershipControls,
    PublicAccessBlockConfiguration, ServerSideEncryptionConfiguration, Tagging,
};
use s3s::xml;

/// The name of the bucket policy, which is JSON.
pub const POLICY: &str = "policy";
/// The name of the bucket's region, which is plain text.
pub const LOCATION: &str = "location";
/// The header `x-amz-transition-default-minimum-object-size` of the lifecycle rules, unless it has its default.
pub const TRANSITION_MINIMUM_SIZE: &str = "lifecycle.minimum-size";
/// `Disabled`, if the versioning configuration has said so.
pub const MFA_DELETE: &str = "versioning.mfa-delete";
/// The document's value is `SSE-C` or `NONE`.
pub const BLOCKED_ENCRYPTION: &str = "encryption.blocked";
/// The metadata servers hold all documents, so they must stay small.
const SIZE_MAX: usize = 64 << 10;

pub trait Document: xml::Serialize + for<'xml> xml::Deserialize<'xml> {
    const NAME: &'static str;
}

impl Document for CORSConfiguration {
    const NAME: &'static str = "cors";
}

impl Document for BucketLifecycleConfiguration {
    const NAME: &'static str = "lifecycle";
}

impl Document for ObjectLockConfiguration {
    const NAME: &'static str = "object-lock";
}

impl Document for OwnershipControls {
    const NAME: &'static str = "ownershipControls";
}

impl Document for PublicAccessBlockConfiguration {
    const NAME: &'static str = "publicAccessBlock";
}

impl Document for ServerSideEncryptionConfiguration {
    const NAME: &'static str = "encryption";
}

impl Document for Tagging {
    const NAME: &'static str = "tagging";
}

pub fn has<T: Document>(bucket: &Bucket) -> bool {
    bucket.documents.contains_key(T::NAME)
}

/// Removes a document with its details, whose names go on after a dot.
pub fn remove(bucket: &mut Bucket, document: &str) {
    bucket.documents.retain(|name, _| name.split('.').next() != Some(document));
}

pub fn parse<T: Document>(text: &[u8]) -> xml::DeResult<T> {
    T::deserialize(&mut xml::Deserializer::new(text))
}

pub fn get<T: Document>(bucket: &Bucket) -> Result<Option<T>> {
    let document = bucket.documents.get(T::NAME).map(|text| parse(text.as_bytes())).transpose();
    document.map_err(|error| fail!(InternalError, "the stored {} configuration is unreadable: {error}", T::NAME))
}

pub fn set<T: Document>(bucket: &mut Bucket, document: &T) -> Result {
    let mut text = Vec::new();
    document.serialize(&mut xml::Serializer::new(&mut text)).map_err(|error| fail!(MalformedXML, "{error}"))?;
    if text.len() > SIZE_MAX {
        return Err(fail!(InvalidRequest, "the {} configuration is larger than {SIZE_MAX} bytes", T::NAME));
    }
    parse::<T>(&text).map_err(|error| fail!(MalformedXML, "{error}"))?;
    bucket.documents.insert(T::NAME.to_owned(), String::from_utf8_lossy(&text).into_owned());
    Ok(())
}
