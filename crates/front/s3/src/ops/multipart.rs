//! Multipart uploads. All parts of an upload are in the shard of its key, so completing it is one transaction.

use super::read::set_checksum;
use super::source::{Source, Stored, admit};
use super::write::{announce, condition};
use super::{copy, etag, format_id, listings, parse_id};
use crate::attributes::{self, modified};
use crate::call::Call;
use crate::digests::{self, checksum_field, with_checksum};
use crate::error::Result;
use crate::{acl, encryption, lifecycle};
use cairn_objects::catalog::Bucket;
use cairn_objects::model::{Algorithm, Attributes, Checksum, Object, Part, Permission, Usage, Which};
use cairn_objects::{Completion, Error, Found, now_ms};
use s3s::dto::*;
use std::sync::Arc;

const PARTS_MAX: i32 = 10_000;
/// Of every part but the last.
const PART_SIZE_MIN: u64 = 5 << 20;

/// An upload that the caller may act on.
struct Upload {
    bucket: Arc<Bucket>,
    key: String,
    found: Found,
}

impl Upload {
    /// Besides the policy, only the initiator and the bucket's owner have access.
    async fn open(call: &mut Call, bucket: &str, key: &str, id: &str, action: &str, with_parts: bool) -> Result<Self> {
        let bucket = call.addressed_bucket(bucket).await?;
        call.continues_upload = true;
        let may_write =
            call.require(&bucket, "PutObject", Some(key), call.has(&bucket, Some(Permission::Write))).is_ok();
        call.require(&bucket, action, Some(key), may_write)?;
        let found = call.objects.upload(&bucket, key, parse_id(id).ok_or(Error::NoSuchUpload)?, with_parts).await?;
        let attributes = &found.object.attributes;
        call.continues_upload = call.user.as_ref().is_some_and(|user| {
            attributes
                .property(Attributes::INITIATOR)
                .map_or(call.creator(&bucket) == attributes.owner, |id| id == user.id.as_bytes())
        });
        call.require(&bucket, action, Some(key), call.continues_upload || call.has(&bucket, None))?;
        call.continues_upload = false;
        Ok(Self { bucket, key: key.to_owned(), found })
    }

    fn algorithm(&self) -> Option<Algorithm> {
        self.found.object.checksum.as_ref().map(|it| it.algorithm)
    }

    async fn store(&self, call: &mut Call, number: i32, source: Source) -> Result<Part> {
        if !(1..=PARTS_MAX).contains(&number) {
            return Err(fail!(InvalidArgument, "a part number is between 1 and {PARTS_MAX}"));
        }
        let _admission = admit(call, &self.bucket, "", Usage { objects: 0, bytes: *source.sizes.start() }).await?;
        let cipher = encryption::open_for_part(call, &self.bucket, &self.found.object).await?;
        let writer = call.objects.write_part(&self.found, cipher);
        let _ = call.early_headers.set(call.reply.clone());
        let Stored { body, etag: md5, checksum } = source.store(call, &self.bucket, writer).await?;
        let part = Part { number: number.cast_unsigned(), md5, checksum, ..Part::default() };
        call.objects.put_part(&self.bucket, &self.key, self.found.object.sequence, body, part.clone()).await?;
        Ok(part)
    }
}

pub async fn initiator(call: &Call, upload: &Object, owner: &Owner) -> Result<Initiator> {
    let Some(id) = upload.attributes.property(Attributes::INITIATOR) else {
        return Ok(Initiator { id: owner.id.clone(), display_name: owner.display_name.clone() });
    };
    let id = String::from_utf8_lossy(id).into_owned();
    let display_name = call.view.user(&id).await?.map(|user| user.name.clone());
    Ok(Initiator { id: Some(id), display_name })
}

pub async fn create_multipart_upload(
    call: &mut Call,
    input: CreateMultipartUploadInput,
) -> Result<CreateMultipartUploadOutput> {
    let bucket = call.writable(&input.bucket, &input.key, "PutObject").await?;
    // Anonymous users cannot be told apart, so only a policy lets them have uploads.
    call.require(&bucket, "PutObject", Some(&input.key), call.user.is_some())?;
    let mut attributes = attributes::from_request(call, &bucket, &input.key).await?;
    encryption::create(call, &bucket, &mut attributes).await?;
    if let Some(user) = call.user.as_ref().filter(|_| call.creator(&bucket) != attributes.owner) {
        attributes.add_property(Attributes::INITIATOR, user.id.clone().into_bytes());
    }
    // The default retention starts when the upload is completed.
    attributes.retention.take_if(|_| call.header("x-amz-object-lock-mode").is_none());
    let algorithm = input.checksum_algorithm.as_ref().map(|it| digests::parse_algorithm(it.as_str())).transpose()?;
    let is_composite = match (input.checksum_type.as_ref().map(ChecksumType::as_str), algorithm) {
        (None, _) => algorithm != Some(Algorithm::Crc64Nvme),
        (Some(ChecksumType::COMPOSITE), Some(algorithm)) if algorithm != Algorithm::Crc64Nvme => true,
        (Some(ChecksumType::FULL_OBJECT), Some(algorithm)) if digests::crc_of(algorithm).is_some() => false,
        _ => return Err(fail!(InvalidRequest, "this checksum type cannot be used with this algorithm")),
    };
    let checksum = algorithm.map(|algorithm| Checksum { algorithm, is_composite, digest: Vec::new() });
    let checksum_type = checksum.as_ref().map(|it| ChecksumType::from_static(digests::type_name(it)));
    let _admission = admit(call, &bucket, "", Usage { objects: 1, bytes: 0 }).await?;
    let id =
        call.objects.create_upload(&bucket, &input.key, Object { attributes, checksum, ..Object::default() }).await?;
    lifecycle::announce_abort(&mut call.reply, &bucket, &input.key, now_ms());
    Ok(CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(format_id(id)),
        checksum_algorithm: input.checksum_algorithm,
        checksum_type,
        ..Default::default()
    })
}

pub async fn upload_part(call: &mut Call, input: UploadPartInput) -> Result<UploadPartOutput> {
    let upload = Upload::open(call, &input.bucket, &input.key, &input.upload_id, "PutObject", false).await?;
    let source = Source::of_request(call, upload.algorithm())?;
    let part = upload.store(call, input.part_number, source).await?;
    set_checksum(call, part.checksum.as_ref(), 0);
    Ok(UploadPartOutput { e_tag: etag(&digests::hex(&part.md5)), ..Default::default() })
}

pub async fn upload_part_copy(call: &mut Call, input: UploadPartCopyInput) -> Result<UploadPartCopyOutput> {
    let upload = Upload::open(call, &input.bucket, &input.key, &input.upload_id, "PutObject", false).await?;
    let (found, cipher) = copy::open_source(call).await?;
    let range = match input.copy_source_range.as_deref().map(Range::parse) {
        None => 0..found.object.size,
        Some(Ok(Range::Int { first, last: Some(last) })) if last < found.object.size => first..last + 1,
        Some(Ok(Range::Int { last: Some(_), .. })) => {
            return Err(fail!(InvalidRange, "the range lies outside the source"));
        }
        Some(_) => return Err(fail!(InvalidArgument, "x-amz-copy-source-range has the form bytes=FIRST-LAST")),
    };
    let source = Source::of_object(call, &found, cipher, range, upload.algorithm())?;
    let part = upload.store(call, input.part_number, source).await?;
    let result = CopyPartResult {
        e_tag: etag(&digests::hex(&part.md5)),
        last_modified: modified(now_ms()),
        ..Default::default()
    };
    Ok(UploadPartCopyOutput { copy_part_result: Some(with_checksum!(result, part.checksum)), ..Default::default() })
}

pub async fn list_parts(call: &mut Call, input: ListPartsInput) -> Result<ListPartsOutput> {
    let upload =
        Upload::open(call, &input.bucket, &input.key, &input.upload_id, "ListMultipartUploadParts", true).await?;
    let owner = acl::owner(call, &upload.bucket, &upload.found.object.attributes.owner).await?;
    let marker = input.part_number_marker.unwrap_or(0);
    let limit = listings::limit(input.max_parts)?;
    let describe = |part: &Part| {
        let described = s3s::dto::Part {
            part_number: Some(part.number.cast_signed()),
            size: Some(part.size.cast_signed()),
            e_tag: etag(&digests::hex(&part.md5)),
            last_modified: modified(part.modified_ms),
            ..Default::default()
        };
        with_checksum!(described, part.checksum)
    };
    let mut rest = upload.found.parts.iter().filter(|part| part.number.cast_signed() > marker);
    let parts: Vec<_> = rest.by_ref().take(limit).map(describe).collect();
    let object = &upload.found.object;
    lifecycle::announce_abort(&mut call.reply, &upload.bucket, &upload.key, object.modified_ms);
    let initiator = initiator(call, object, &owner).await?;
    Ok(ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        checksum_algorithm: upload.algorithm().map(|it| ChecksumAlgorithm::from_static(digests::name(it))),
        checksum_type: digests::type_of(object),
        initiator: Some(initiator),
        owner: Some(owner),
        is_truncated: Some(rest.next().is_some()),
        max_parts: Some(limit as i32),
        part_number_marker: Some(marker),
        next_part_number_marker: parts.last().and_then(|part| part.part_number),
        parts: Some(parts),
        storage_class: Some(object.attributes.storage_class().to_owned().into()),
        ..Default::default()
    })
}

/// The stored parts that the request lists.
fn chosen_parts(stored: &[Part], listed: &mut [CompletedPart]) -> Result<Vec<Part>> {
    if listed.is_empty() {
        return Err(fail!(MalformedXML, "the request lists no part"));
    }
    if !listed.is_sorted_by(|a, b| a.part_number < b.part_number) {
        return Err(fail!(InvalidPartOrder, "the parts must be listed in ascending order"));
    }
    let find = |listed: &mut CompletedPart| {
        let part = &stored[stored.binary_search_by_key(&listed.part_number?, |it| it.number.cast_signed()).ok()?];
        let has_checksums = digests::algorithms().all(|algorithm| {
            let stored = part.checksum.as_ref().filter(|it| it.algorithm == algorithm).map(|it| digests::text(it, 0));
            checksum_field!(listed, algorithm).take().is_none_or(|sum| sum.is_empty() || Some(sum) == stored)
        });
        (has_checksums && listed.e_tag.as_ref()?.value() == digests::hex(&part.md5)).then(|| part.clone())
    };
    let parts: Vec<Part> = listed.iter_mut().map(find).collect::<Option<_>>().ok_or(Error::InvalidPart)?;
    if parts[..parts.len() - 1].iter().any(|part| part.size < PART_SIZE_MIN) {
        return Err(fail!(EntityTooSmall, "every part but the last must have at least 5 MiB"));
    }
    Ok(parts)
}

/// Verifies the checksums that a request gives for the whole object, whether or not its upload announced them.
/// Returns one of them.
fn verify_whole(call: &Call, parts: &[Part]) -> Result<Option<Checksum>> {
    let mut verified = None;
    for algorithm in digests::algorithms() {
        let name = digests::header_name(algorithm);
        let Some(sent) = call.header(name).filter(|it| !it.is_empty()) else { continue };
        if !parts.iter().all(|part| part.checksum.as_ref().is_some_and(|it| it.algorithm == algorithm)) {
            return Err(fail!(InvalidRequest, "{name} cannot be verified, because the parts have no such checksum"));
        }
        let of_type =
            |is_composite| digests::of_parts(parts, Some(&Checksum { algorithm, is_composite, digest: vec![] })).1;
        let is_sent = |sum: &Checksum| [0, parts.len() as u32].iter().any(|count| sent == digests::text(sum, *count));
        verified = [true, false].into_iter().filter_map(of_type).find(is_sent);
        if verified.is_none() {
            return Err(fail!(BadDigest, "the parts do not match {name}"));
        }
    }
    Ok(verified)
}

async fn complete(call: &mut Call, upload: Upload, input: &mut CompleteMultipartUploadInput) -> Result<Object> {
    encryption::check_completion(call, &upload.found.object).await?;
    let mut listed = input.multipart_upload.take().and_then(|it| it.parts).unwrap_or_default();
    let parts = chosen_parts(&upload.found.parts, &mut listed)?;
    if input.mpu_object_size.is_some_and(|size| size.cast_unsigned() != parts.iter().map(|it| it.size).sum::<u64>()) {
        return Err(fail!(InvalidRequest, "the parts do not add up to x-amz-mp-object-size"));
    }
    let (etag, checksum) = digests::of_parts(&parts, upload.found.object.checksum.as_ref());
    if let (Some(sent), Some(created)) = (&input.checksum_type, digests::type_of(&upload.found.object))
        && !sent.as_str().eq_ignore_ascii_case(created.as_str())
    {
        return Err(fail!(BadDigest, "the upload was created with the checksum type {}", created.as_str()));
    }
    let verified = verify_whole(call, &parts)?;
    let checksum = checksum.or(verified);
    let id = upload.found.object.sequence;
    let default_retention = attributes::default_retention(&upload.bucket)?;
    let completion = Completion { etag, checksum, default_retention };
    Ok(call.objects.complete(&upload.bucket, &upload.key, id, &parts, completion, condition(call)).await?)
}

pub async fn complete_multipart_upload(
    call: &mut Call,
    mut input: CompleteMultipartUploadInput,
) -> Result<CompleteMultipartUploadOutput> {
    let bucket = call.addressed_bucket(&input.bucket).await?;
    let object = match Upload::open(call, &input.bucket, &input.key, &input.upload_id, "PutObject", true).await {
        Ok(upload) => complete(call, upload, &mut input).await?,
        // A client repeats the request when the answer was lost.
        Err(error) if *error.0.code() == s3s::S3ErrorCode::NoSuchUpload => {
            match call.objects.get(&bucket, &input.key, Which::Latest, false).await {
                Ok(Found { object, .. }) if object.parts > 0 && format_id(object.upload) == input.upload_id => object,
                Ok(_) | Err(Error::NoSuchKey) => return Err(error),
                Err(other) => return Err(other.into()),
            }
        }
        Err(error) => return Err(error),
    };
    announce(&mut call.reply, &bucket, &input.key, &object);
    let mut output = CompleteMultipartUploadOutput {
        location: Some(call.uri.path().to_owned()),
        bucket: Some(input.bucket),
        key: Some(input.key),
        e_tag: etag(&object.etag),
        ..Default::default()
    };
    if let Some(checksum) = &object.checksum {
        *checksum_field!(output, checksum.algorithm) = Some(digests::text(checksum, object.parts));
        output.checksum_type = Some(ChecksumType::from_static(digests::type_name(checksum)));
    }
    Ok(output)
}

pub async fn abort_multipart_upload(
    call: &mut Call,
    input: AbortMultipartUploadInput,
) -> Result<AbortMultipartUploadOutput> {
    let upload = Upload::open(call, &input.bucket, &input.key, &input.upload_id, "AbortMultipartUpload", false).await?;
    let initiated_seconds = upload.found.object.modified_ms / 1000;
    if input.if_match_initiated_time.is_some_and(|time| attributes::millis(&time) / 1000 != initiated_seconds) {
        return Err(Error::PreconditionFailed.into());
    }
    call.objects.abort(&upload.bucket, &upload.key, upload.found.object.sequence).await?;
    Ok(Default::default())
}
