//! The bytes of a new object or part, on their way from a request or another object to their shard.

use crate::call::Call;
use crate::digests::Digests;
use crate::error::{Failure, Result};
use crate::request::body::Payload;
use bytes::Bytes;
use cairn_objects::catalog::Bucket;
use cairn_objects::encryption::Cipher;
use cairn_objects::model::{Algorithm, Checksum, Usage};
use cairn_objects::quota::Admission;
use cairn_objects::{Body, BodyWriter, Error, Found};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use hyper::{HeaderMap, StatusCode};
use std::ops::{Range, RangeInclusive};

/// The largest body of one request.
const SIZE_MAX: u64 = 5 << 30;

enum Origin {
    Request(Box<Payload>),
    Object(BoxStream<'static, std::result::Result<Bytes, Error>>),
}

pub struct Source {
    /// The sizes that the body may have; only one if it was announced.
    pub sizes: RangeInclusive<u64>,
    origin: Origin,
    digests: Digests,
}

/// A stored body, what its ETag shows, and its checksum.
pub struct Stored {
    pub body: Body,
    pub etag: [u8; 16],
    pub checksum: Option<Checksum>,
}

impl Source {
    pub fn of_request(call: &mut Call, algorithm: Option<Algorithm>) -> Result<Self> {
        let has_length = call.is_form || call.header("content-length").or(call.header("transfer-encoding")).is_some();
        let payload = call.payload.take().filter(|_| has_length);
        let payload =
            payload.ok_or_else(|| fail!(MissingContentLength, "the request needs a Content-Length header"))?;
        let sizes = payload.size.map_or(0..=u64::MAX, |size| size..=size);
        Ok(Self { sizes, origin: Origin::Request(payload), digests: Digests::new(&call.headers, algorithm)? })
    }

    pub fn of_object(
        call: &Call,
        found: &Found,
        cipher: Option<Cipher>,
        range: Range<u64>,
        algorithm: Option<Algorithm>,
    ) -> Result<Self> {
        let size = range.end - range.start;
        let origin = Origin::Object(call.objects.read(found, range, cipher).boxed());
        let sums = call.headers.iter().filter(|(name, _)| name.as_str().starts_with("x-amz-checksum-"));
        let sums: HeaderMap = sums.map(|(name, value)| (name.clone(), value.clone())).collect();
        Ok(Self { sizes: size..=size, origin, digests: Digests::new(&sums, algorithm)? })
    }

    /// Stores and verifies the bytes. The caller has admitted the least size; more is admitted as it arrives.
    pub async fn store(mut self, call: &Call, bucket: &Bucket, writer: BodyWriter) -> Result<Stored> {
        let mut writer = writer.limited_to(*self.sizes.end());
        let mut size = 0;
        let mut admitted = *self.sizes.start();
        let mut admissions = Vec::new();
        loop {
            let next = match &mut self.origin {
                Origin::Request(payload) => payload.next().await?,
                Origin::Object(pieces) => pieces.try_next().await?,
            };
            let Some(bytes) = next else { break };
            size += bytes.len() as u64;
            if size > *self.sizes.end() {
                return Err(fail!(EntityTooLarge, "the upload is larger than allowed"));
            }
            if size > admitted {
                check_size(size)?;
                admissions.push(admit_to_quota(call, bucket, "", Usage { objects: 0, bytes: size - admitted }).await?);
                admitted = size;
            }
            self.digests.update(&bytes);
            writer.push(&bytes).await?;
        }
        if size < *self.sizes.start() {
            return Err(fail!(EntityTooSmall, "the upload is smaller than allowed"));
        }
        let trailers = if let Origin::Request(payload) = self.origin { payload.trailers } else { Vec::new() };
        let (md5, checksum) = self.digests.finish(&trailers)?;
        let etag = writer.etag(md5);
        Ok(Stored { body: writer.finish().await?, etag, checksum })
    }
}

/// Checks the size limit and the quotas.
pub async fn admit(call: &Call, bucket: &Bucket, key: &str, more: Usage) -> Result<Admission> {
    check_size(more.bytes)?;
    admit_to_quota(call, bucket, key, more).await
}

fn check_size(bytes: u64) -> Result {
    if bytes > SIZE_MAX {
        return Err(fail!(EntityTooLarge, "one request stores at most 5 GiB; use a multipart upload"));
    }
    Ok(())
}

pub async fn admit_to_quota(call: &Call, bucket: &Bucket, key: &str, more: Usage) -> Result<Admission> {
    let message = "the quota of the bucket, of its owner or of their project is used up";
    let admission = call.objects.catalog().admit(bucket, key, more).await?;
    admission.ok_or_else(|| Failure::custom(StatusCode::FORBIDDEN, "QuotaExceeded", message))
}
