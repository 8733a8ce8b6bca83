//! Making an old version of an object the latest again.

use super::{BucketAccess, DirectError, ObjectName, Result, StoredObject};
use crate::call::{header, set};
use crate::encryption::{ALGORITHM, KEY_ID};
use crate::ops::copy;
use cairn_objects::model::Versioning;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use s3s::dto::{CopyObjectInput, CopySource};

impl BucketAccess {
    /// Copies a version over its key, with its headers, tags and encryption. The latest version is left as it is.
    pub async fn restore(&self, key: String, version: String) -> Result<StoredObject> {
        let old = self.details(ObjectName { key: key.clone(), version: Some(version.clone()) }).await?;
        if old.object.latest {
            return Ok(StoredObject { key, etag: old.object.etag.unwrap_or_default(), version: Some(version) });
        }
        let mut call = self.served_call().await?;
        if call.addressed_bucket(&self.bucket).await?.versioning != Versioning::Enabled {
            let why = "the copy would replace the latest version for good; enable the bucket's versioning first";
            return Err(DirectError::Refused(why.to_owned()));
        }
        if let Some(encryption) = old.encryption {
            set(&mut call.headers, ALGORITHM, encryption.algorithm);
            encryption.key.into_iter().for_each(|name| set(&mut call.headers, KEY_ID, name));
        }
        let path = format!("{}/{}", self.bucket, utf8_percent_encode(&key, NON_ALPHANUMERIC));
        set(&mut call.headers, "x-amz-copy-source", format!("{path}?versionId={version}"));
        let source = CopySource::Bucket {
            bucket: self.bucket.as_str().into(),
            key: key.as_str().into(),
            version_id: Some(version.into()),
        };
        let input = CopyObjectInput::builder().bucket(self.bucket.clone()).key(key.clone()).copy_source(source);
        let output = copy::copy_object(&mut call, input.build().expect("the required fields are set")).await?;
        let etag = output.copy_object_result.and_then(|result| result.e_tag).map(|etag| etag.into_value());
        let version = header(&call.reply, "x-amz-version-id").map(str::to_owned);
        Ok(StoredObject { key, etag: etag.unwrap_or_default(), version })
    }
}
