//! PutObject and form uploads. Nothing becomes visible until the whole body is stored and verified.

use super::read::set_checksum;
use super::source::{Source, Stored, admit};
use super::version_id;
use crate::call::{Call, set};
use crate::error::Result;
use crate::signatures::v4::IN_PATH;
use crate::{attributes, digests, encryption, lifecycle};
use cairn_objects::Error;
use cairn_objects::catalog::Bucket;
use cairn_objects::feeds::ChangeKind;
use cairn_objects::model::{Condition, Object, Usage};
use hyper::{HeaderMap, Response, StatusCode};
use percent_encoding::{CONTROLS, utf8_percent_encode};
use s3s::Body;
use s3s::dto::{PostResponse, PutObjectInput, PutObjectOutput};
use s3s::xml::{Serialize, Serializer};
use std::ops::RangeInclusive;

const KEY_SIZE_MAX: usize = 1024;

pub fn condition(call: &Call) -> Condition {
    let etag =
        |name| call.headers.get(name).map(|it| String::from_utf8_lossy(it.as_bytes()).trim_matches('"').to_owned());
    Condition { if_match: etag("if-match"), if_none_match: etag("if-none-match"), ..Condition::default() }
}

/// Sets the headers that every new version has.
pub fn announce(reply: &mut HeaderMap, bucket: &Bucket, key: &str, object: &Object) {
    if !object.is_null {
        set(reply, "x-amz-version-id", version_id(object));
    }
    lifecycle::expiration_header(bucket, key, object).into_iter().for_each(|it| set(reply, "x-amz-expiration", it));
}

/// Makes a stored body the latest version of its key.
pub async fn commit(
    call: &mut Call,
    bucket: &Bucket,
    key: &str,
    Stored { body, etag, checksum }: Stored,
    object: Object,
    unchanged: Option<(u64, u32)>,
    kind: ChangeKind,
) -> Result<Object> {
    let object = Object { etag: digests::hex(&etag), checksum, ..object };
    let outcome = call.objects.put(bucket, key, body, object, Condition { unchanged, ..condition(call) }, kind).await;
    conclude(call, bucket, key, outcome)
}

/// Answers with the new version. If a condition has failed that the client did not set, another write came between.
pub fn conclude(
    call: &mut Call,
    bucket: &Bucket,
    key: &str,
    outcome: std::result::Result<Object, Error>,
) -> Result<Object> {
    let object = match outcome {
        Err(Error::PreconditionFailed) if condition(call) == Condition::default() => return Err(Error::Conflict.into()),
        outcome => outcome?,
    };
    announce(&mut call.reply, bucket, key, &object);
    Ok(object)
}

/// Stores the payload of the request, and returns its ETag in quotes.
async fn upload(call: &mut Call, bucket: &str, key: &str, sizes: Option<RangeInclusive<u64>>) -> Result<String> {
    call.refuse_subresources()?;
    if key.is_empty() || key.len() > KEY_SIZE_MAX {
        return Err(fail!(KeyTooLongError, "a key has 1 to {KEY_SIZE_MAX} bytes"));
    }
    let bucket = call.writable(bucket, key, "PutObject").await?;
    let mut attributes = attributes::from_request(call, &bucket, key).await?;
    let cipher = encryption::create(call, &bucket, &mut attributes).await?;
    let mut source = Source::of_request(call, None)?;
    // Only a form has a policy on sizes.
    let kind = if sizes.is_some() { ChangeKind::Posted } else { ChangeKind::Put };
    source.sizes = sizes.unwrap_or(source.sizes);
    let _admission = admit(call, &bucket, key, Usage { objects: 1, bytes: *source.sizes.start() }).await?;
    let writer = call.objects.write(&bucket, key, cipher).await?;
    let stored = source.store(call, &bucket, writer).await?;
    let object = commit(call, &bucket, key, stored, Object { attributes, ..Object::default() }, None, kind).await?;
    set_checksum(call, object.checksum.as_ref(), 0);
    object.checksum.iter().for_each(|it| call.set("x-amz-checksum-type", digests::type_name(it)));
    let etag = format!("\"{}\"", object.etag);
    call.set("etag", &etag);
    Ok(etag)
}

pub async fn put_object(call: &mut Call, input: PutObjectInput) -> Result<PutObjectOutput> {
    upload(call, &input.bucket, &input.key, None).await.map(|_| Default::default())
}

/// Stores the file of a form, and answers as its fields ask. `sizes` are those that its policy allows.
pub async fn post_object(mut call: Call, bucket: &str, sizes: RangeInclusive<u64>) -> Result<Response<Body>> {
    let key = &*call.header("key").unwrap_or_default().to_owned();
    let etag = &*upload(&mut call, bucket, key, Some(sizes)).await?;
    let scheme = if call.peer.is_secure { "https" } else { "http" };
    let host = call.header("host").unwrap_or_default();
    let path = call.uri.path().trim_end_matches('/');
    let mut location = format!("{scheme}://{host}{path}/{}", utf8_percent_encode(key, IN_PATH));
    let redirect = call.header("success_action_redirect").or(call.header("redirect")).filter(|url| url.contains("://"));
    let mut xml = Vec::new();
    let status = match (redirect, call.header("success_action_status")) {
        (Some(url), _) => {
            let url = utf8_percent_encode(url, CONTROLS).to_string();
            let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
            let pairs = [("bucket", bucket), ("key", key), ("etag", etag)];
            let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
            location = format!("{url}{}{query}{fragment}", if url.contains('?') { '&' } else { '?' });
            StatusCode::SEE_OTHER
        }
        (None, Some("201")) => {
            let result = PostResponse { location: &location, bucket, key, etag };
            let mut out = Serializer::new(&mut xml);
            out.decl().and_then(|()| result.serialize(&mut out)).map_err(|error| fail!(InternalError, "{error}"))?;
            call.set("content-type", "application/xml");
            StatusCode::CREATED
        }
        (None, Some("200")) => StatusCode::OK,
        (None, _) => StatusCode::NO_CONTENT,
    };
    call.set("location", location);
    let mut response = Response::new(Body::from(xml));
    *response.status_mut() = status;
    *response.headers_mut() = call.reply;
    Ok(response)
}
