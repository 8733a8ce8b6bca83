//! Storing a stream as an object: in one request, or as a multipart upload if it is large.

use super::{BucketAccess, DirectError, Result, check_key};
use crate::call::{Call, header, set};
use crate::keepalive::streamed;
use crate::ops::source::admit_to_quota;
use crate::ops::{multipart, write};
use crate::request::body::Payload;
use bytes::Bytes;
use cairn_objects::Error;
use cairn_objects::model::{Usage, Versioning, Which};
use futures::{AsyncRead, AsyncReadExt};
use hyper::header::HeaderValue;
use s3s::dto::*;
use serde::Serialize;
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::Mutex;
use utoipa::ToSchema;

/// Objects up to this size take one request.
const PART_SIZE_MIN: u64 = 64 << 20;
const PARTS_MAX: u64 = 10_000;
const OBJECT_SIZE_MAX: u64 = 5 << 40;
const READ_SIZE_MAX: u64 = 256 << 10;

type Input = Arc<Mutex<Pin<Box<dyn AsyncRead + Send>>>>;

/// An object that is about to be stored.
#[derive(Clone, Debug)]
pub struct NewObject {
    pub key: String,
    /// Its size. If that is not known, it is at most 5 GiB.
    pub size: Option<u64>,
    /// The media type with which gateways send it.
    pub content_type: Option<String>,
    /// Whether it may replace an object with this key. By default it may if a version keeps that one.
    pub overwrite: Option<bool>,
}

/// An object that was stored.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3StoredObject)]
pub struct StoredObject {
    /// Its key.
    pub key: String,
    /// Its ETag.
    pub etag: String,
    /// The id of the new version, if the bucket keeps versions.
    pub version: Option<String>,
}

/// Makes the next `size` bytes of the input, or all of them, the body of a request.
fn attach(call: &mut Call, input: &Input, size: Option<u64>) {
    let next = |(input, left): (Input, u64)| async move {
        let mut bytes = vec![0; left.min(READ_SIZE_MAX) as usize];
        let count = if left == 0 { 0 } else { input.lock().await.read(&mut bytes).await? };
        bytes.truncate(count);
        std::io::Result::Ok((count > 0).then(|| (Bytes::from(bytes), (input, left - count as u64))))
    };
    let bytes = futures::stream::try_unfold((Arc::clone(input), size.unwrap_or(u64::MAX)), next);
    set(&mut call.headers, "transfer-encoding", "chunked");
    call.payload = Some(Box::new(Payload::plain(streamed(bytes).into(), size)));
}

impl BucketAccess {
    /// Checks what would refuse an upload, before its bytes are sent.
    pub async fn check_upload(&self, new: &NewObject) -> Result {
        self.begin_upload(new).await.map(drop)
    }

    async fn begin_upload(&self, new: &NewObject) -> Result<Call> {
        check_key(&new.key)?;
        let size = new.size.unwrap_or(0);
        if size > OBJECT_SIZE_MAX {
            return Err(DirectError::Invalid("an object has at most 5 TiB".to_owned()));
        }
        let mut call = self.served_call().await?;
        if let Some(kind) = &new.content_type {
            let invalid = |_| DirectError::Invalid("the content type has a control character".to_owned());
            call.headers.insert("content-type", HeaderValue::try_from(kind).map_err(invalid)?);
        }
        let bucket = call.writable(&self.bucket, &new.key, "PutObject").await?;
        admit_to_quota(&call, &bucket, "", Usage { objects: 1, bytes: size }).await?.cancel();
        if new.overwrite.unwrap_or(bucket.versioning == Versioning::Enabled) {
            return Ok(call);
        }
        // This catches an object that is written meanwhile.
        set(&mut call.headers, "if-none-match", "*");
        match self.objects.get(&bucket, &new.key, Which::Latest, false).await {
            Ok(found) if !found.object.is_delete_marker => return Err(DirectError::Exists),
            Ok(_) | Err(Error::NoSuchKey) => {}
            Err(error) => return Err(error.into()),
        }
        // While versioning is suspended, an upload also replaces a null version that a delete marker hides.
        if bucket.versioning == Versioning::Suspended {
            match self.objects.get(&bucket, &new.key, Which::Null, false).await {
                Ok(found) if !found.object.is_delete_marker => return Err(DirectError::Exists),
                Ok(_) | Err(Error::NoSuchKey | Error::NoSuchVersion) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(call)
    }

    /// Stores an object. It appears whole, or not at all.
    pub async fn upload(&self, new: NewObject, input: Pin<Box<dyn AsyncRead + Send>>) -> Result<StoredObject> {
        let mut call = self.begin_upload(&new).await?;
        let input = Arc::new(Mutex::new(input));
        let etag = if let Some(size) = new.size.filter(|size| *size > PART_SIZE_MIN) {
            self.upload_in_parts(&mut call, &new.key, &input, size).await?
        } else {
            attach(&mut call, &input, new.size);
            let put = PutObjectInput { bucket: self.bucket.clone(), key: new.key.clone(), ..Default::default() };
            write::put_object(&mut call, put).await?;
            header(&call.reply, "etag").unwrap_or_default().trim_matches('"').to_owned()
        };
        Ok(StoredObject { key: new.key, etag, version: header(&call.reply, "x-amz-version-id").map(str::to_owned) })
    }

    /// Returns the ETag of the completed object.
    async fn upload_in_parts(&self, call: &mut Call, key: &str, input: &Input, size: u64) -> Result<String> {
        let bucket = self.bucket.clone();
        let key = key.to_owned();
        let create = CreateMultipartUploadInput { bucket: bucket.clone(), key: key.clone(), ..Default::default() };
        let upload_id = multipart::create_multipart_upload(call, create).await?.upload_id.expect("an upload has an id");
        let abort = AbortMultipartUploadInput { bucket, key, upload_id, ..Default::default() };
        let outcome = self.send_parts(call, &abort, input, size).await;
        if outcome.is_err()
            && let Err(error) = multipart::abort_multipart_upload(call, abort).await
        {
            tracing::warn!("the parts of a failed upload stay in bucket {}: {}", self.bucket, DirectError::from(error));
        }
        outcome
    }

    async fn send_parts(
        &self,
        call: &mut Call,
        to: &AbortMultipartUploadInput,
        input: &Input,
        size: u64,
    ) -> Result<String> {
        let name = || (to.bucket.clone(), to.key.clone(), to.upload_id.clone());
        let part_size = size.div_ceil(PARTS_MAX).max(PART_SIZE_MIN);
        let mut parts = Vec::new();
        for (part_number, start) in (1..).zip((0..size).step_by(part_size as usize)) {
            let (bucket, key, upload_id) = name();
            let mut call = self.call().await?;
            attach(&mut call, input, Some(part_size.min(size - start)));
            let part = UploadPartInput { bucket, key, upload_id, part_number, ..Default::default() };
            let e_tag = multipart::upload_part(&mut call, part).await?.e_tag;
            parts.push(CompletedPart { e_tag, part_number: Some(part_number), ..Default::default() });
        }
        let (bucket, key, upload_id) = name();
        let multipart_upload = Some(CompletedMultipartUpload { parts: Some(parts) });
        let complete = CompleteMultipartUploadInput { bucket, key, upload_id, multipart_upload, ..Default::default() };
        let etag = multipart::complete_multipart_upload(call, complete).await?.e_tag;
        Ok(etag.map(|it| it.value().to_owned()).unwrap_or_default())
    }
}
