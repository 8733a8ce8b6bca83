//! What a shard stores about objects. These types are stored and sent with postcard: structs are frozen, and enums
//! grow only at the end.

use serde::{Deserialize, Serialize};

/// Whether a bucket keeps old versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename = "S3Versioning", rename_all = "snake_case")]
#[schema(as = S3Versioning)]
pub enum Versioning {
    #[default]
    Off,
    Enabled,
    Suspended,
}

/// Who owns an object or is given a permission.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Grantee", rename_all = "snake_case")]
pub enum Grantee {
    /// Whoever owns the bucket now, so that its objects follow a change of its owner.
    #[default]
    BucketOwner,
    /// The user with this id.
    User(String),
    Everyone,
    Authenticated,
    LogDelivery,
}

/// A permission of an access control list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Permission", rename_all = "snake_case")]
pub enum Permission {
    Read,
    Write,
    ReadAcp,
    WriteAcp,
    FullControl,
}

/// An entry of an access control list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Grant")]
pub struct Grant {
    pub grantee: Grantee,
    pub permission: Permission,
}

/// An algorithm of the `x-amz-checksum-*` headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Algorithm")]
pub enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

/// A checksum that a client asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Checksum")]
pub struct Checksum {
    pub algorithm: Algorithm,
    /// It covers the checksums of the parts, not the bytes.
    pub is_composite: bool,
    /// Empty in an unfinished upload.
    pub digest: Vec<u8>,
}

/// Protection of a version until some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Retention")]
pub struct Retention {
    /// Compliance mode, which nobody can bypass; otherwise governance mode.
    pub is_compliance: bool,
    pub until_ms: u64,
}

/// The properties of a version that are not derived from its body.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Attributes")]
pub struct Attributes {
    pub owner: Grantee,
    pub grants: Vec<Grant>,
    /// Headers that are returned with the body, such as `content-type` and `x-amz-meta-*`. A name that starts with
    /// a colon, as no header can, is a property that only gateways see.
    pub headers: Vec<(String, Vec<u8>)>,
    pub tags: Vec<(String, String)>,
    pub retention: Option<Retention>,
    pub legal_hold: Option<bool>,
}

impl Attributes {
    /// The stored header of a storage class other than `STANDARD`.
    pub const STORAGE_CLASS: &str = "x-amz-storage-class";

    /// The class that the writer named. It does not affect how the object is stored.
    pub fn storage_class(&self) -> &str {
        self.property(Self::STORAGE_CLASS).and_then(|class| std::str::from_utf8(class).ok()).unwrap_or("STANDARD")
    }

    /// The id of the user who created an upload that the bucket's owner owns.
    pub const INITIATOR: &str = ":initiator";

    /// The part that listings show.
    pub(crate) fn listed(&self) -> Self {
        let headers = self.headers.iter().filter(|(name, _)| name == Self::STORAGE_CLASS || name == Self::INITIATOR);
        Self { owner: self.owner.clone(), headers: headers.cloned().collect(), ..Self::default() }
    }

    /// The headers without the properties.
    pub fn visible_headers(&self) -> impl Iterator<Item = &(String, Vec<u8>)> {
        self.headers.iter().filter(|(name, _)| !name.starts_with(':'))
    }

    pub fn property(&self, name: &str) -> Option<&[u8]> {
        self.headers.iter().find(|(it, _)| it == name).map(|(_, value)| &value[..])
    }

    pub fn add_property(&mut self, name: &str, value: Vec<u8>) {
        assert!(name.starts_with(':'), "a property is not a header");
        assert!(self.property(name).is_none(), "a property is set once");
        self.headers.push((name.to_owned(), value));
    }
}

/// A version of an object, a delete marker, or an unfinished multipart upload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Object")]
pub struct Object {
    /// Assigned by the shard, rising. It is the id of the version or upload.
    pub sequence: u64,
    /// It was written while versioning was not enabled, so its version id is `null`.
    pub is_null: bool,
    pub is_delete_marker: bool,
    /// Counts the changes of `attributes`.
    pub revision: u32,
    pub modified_ms: u64,
    pub size: u64,
    pub etag: String,
    pub checksum: Option<Checksum>,
    /// Random; names the body.
    pub body: u128,
    /// The number of parts; zero unless it came from a multipart upload.
    pub parts: u32,
    /// The id of that upload.
    pub upload: u64,
    pub attributes: Attributes,
}

impl Object {
    /// Whether object lock forbids deleting it.
    pub fn is_locked(&self, now_ms: u64, bypass_governance: bool) -> bool {
        let holds = |it: Retention| it.until_ms > now_ms && (it.is_compliance || !bypass_governance);
        self.attributes.legal_hold == Some(true) || self.attributes.retention.is_some_and(holds)
    }
}

/// A part of a multipart upload, or of the object that it became.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Part")]
pub struct Part {
    pub number: u32,
    /// Random; tells uploads of the same part number apart.
    pub nonce: u64,
    pub size: u64,
    pub md5: [u8; 16],
    pub checksum: Option<Checksum>,
    pub modified_ms: u64,
}

/// Selects a version of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Which")]
pub enum Which {
    Latest,
    Null,
    Id(u64),
}

/// What must hold for the version that a request replaces or deletes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Condition")]
pub struct Condition {
    /// It has this ETag; `*` is any.
    pub if_match: Option<String>,
    /// It does not exist, or does not have this ETag; `*` is any.
    pub if_none_match: Option<String>,
    pub size: Option<u64>,
    pub modified_seconds: Option<u64>,
    /// It has this sequence number and revision.
    pub unchanged: Option<(u64, u32)>,
    /// It is not the latest version of its key. Only deletions check this.
    pub is_noncurrent: bool,
}

/// What a bucket stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = S3Usage)]
#[serde(rename = "S3Usage")]
pub struct Usage {
    /// Versions of objects, without delete markers.
    pub objects: u64,
    /// Bytes of all versions and of the parts of unfinished uploads.
    pub bytes: u64,
}

impl std::iter::Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |a, b| Self { objects: a.objects + b.objects, bytes: a.bytes + b.bytes })
    }
}
