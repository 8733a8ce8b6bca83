//! The headers of server-side encryption: which key a request asks for, and what the response says about it.

use crate::blocked_encryption::BlockedEncryption;
use crate::call::Call;
use crate::documents;
use crate::error::{Failure, Result};
use cairn_objects::catalog::{Bucket, Catalog};
use cairn_objects::encryption::{Cipher, Envelope, KeySource};
use cairn_objects::key_users::{DEFAULT_KEY, key_name};
use cairn_objects::model::{Attributes, Object};
use cairn_objects::{Error, MasterKey};
use hyper::StatusCode;
use s3s::crypto::{Checksum as _, Md5};
use s3s::dto::{ServerSideEncryptionByDefault, ServerSideEncryptionConfiguration};

pub const ALGORITHM: &str = "x-amz-server-side-encryption";
pub const KEY_ID: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const CONTEXT: &str = "x-amz-server-side-encryption-context";
const BUCKET_KEY: &str = "x-amz-server-side-encryption-bucket-key-enabled";
/// Marks an object whose writer asked for a bucket key. That only saves calls of Amazon's key service.
const BUCKET_KEY_PROPERTY: &str = ":bucket-key";
/// The algorithm, the key and its digest.
type CustomerHeaders = [&'static str; 3];
const CUSTOMER: CustomerHeaders = [
    "x-amz-server-side-encryption-customer-algorithm",
    "x-amz-server-side-encryption-customer-key",
    "x-amz-server-side-encryption-customer-key-md5",
];
const CUSTOMER_OF_SOURCE: CustomerHeaders = [
    "x-amz-copy-source-server-side-encryption-customer-algorithm",
    "x-amz-copy-source-server-side-encryption-customer-key",
    "x-amz-copy-source-server-side-encryption-customer-key-md5",
];
const KEY_ID_SIZE_MAX: usize = 2048;

fn customer_key(call: &Call, names: CustomerHeaders) -> Result<Option<MasterKey>> {
    let decode = |text: &str| base64_simd::STANDARD.decode_to_vec(text).unwrap_or_default();
    match names.map(|name| call.header(name)) {
        [None, None, None] => Ok(None),
        // A proxy on this host may have ended the TLS.
        _ if !call.peer.is_secure && !call.peer.ip.is_loopback() => {
            Err(fail!(InvalidRequest, "a request with a customer key must use HTTPS"))
        }
        [Some("AES256"), Some(key), Some(md5)] => match <[u8; 32]>::try_from(decode(key)) {
            Ok(key) if decode(md5) == Md5::checksum(&key) => Ok(Some(MasterKey::new(key))),
            _ => Err(fail!(InvalidArgument, "the customer key does not have 256 bits, or does not match its MD5")),
        },
        _ => Err(fail!(InvalidArgument, "a customer key comes with its MD5 digest and the algorithm AES256")),
    }
}

/// A key id is the name or id of a master key, alone or at the end of an ARN or alias.
async fn source_of(catalog: &Catalog, bucket: &Bucket, algorithm: &str, key_id: Option<&str>) -> Result<KeySource> {
    match (algorithm, key_id.filter(|id| !id.is_empty())) {
        ("AES256", None) => Ok(KeySource::Store),
        ("aws:kms", id) if id.is_none_or(|id| id.len() <= KEY_ID_SIZE_MAX) => {
            let shown = id.unwrap_or(DEFAULT_KEY);
            let found = catalog.use_key(key_name(shown), bucket.id).await?;
            let message = "the cluster has no key of this name; without a key id, the name is `default`";
            let missing = || Failure::custom(StatusCode::BAD_REQUEST, "KMS.NotFoundException", message);
            Ok(KeySource::Named(found.ok_or_else(missing)?, shown.to_owned()))
        }
        _ => Err(fail!(InvalidArgument, "the encryption is AES256 without a key id, or aws:kms")),
    }
}

/// Refuses a key that the owner of the bucket may not use, and no key where it must use one.
pub async fn check_plan(catalog: &Catalog, bucket: &Bucket, source: Option<&KeySource>) -> Result<()> {
    catalog.key_refusal(bucket, source).await?.map_or(Ok(()), |why| Err(fail!(AccessDenied, "{why}")))
}

/// The default key of the project of the bucket's owner.
async fn project_source(catalog: &Catalog, bucket: &Bucket) -> Result<Option<KeySource>> {
    let Some(key) = catalog.project_key(bucket).await? else { return Ok(None) };
    source_of(catalog, bucket, "aws:kms", Some(&key.to_string())).await.map(Some)
}

/// The key that a request asks for. In a project with keys, one that names none gets the first.
async fn requested(catalog: &Catalog, bucket: &Bucket, algorithm: &str, key_id: Option<&str>) -> Result<KeySource> {
    if matches!((algorithm, key_id), ("AES256" | "aws:kms", None))
        && let Some(source) = project_source(catalog, bucket).await?
    {
        return Ok(source);
    }
    let source = source_of(catalog, bucket, algorithm, key_id).await?;
    check_plan(catalog, bucket, Some(&source)).await?;
    Ok(source)
}

/// The key of a request that asks for none. The bucket may be older than its project's key, or have had another owner.
async fn unrequested(
    catalog: &Catalog,
    bucket: &Bucket,
    default: Option<&ServerSideEncryptionConfiguration>,
) -> Result<Option<KeySource>> {
    let admitted = async {
        let source = match default {
            Some(default) => Some(default_source(catalog, bucket, default).await?),
            None => None,
        };
        check_plan(catalog, bucket, source.as_ref()).await.map(|()| source)
    };
    match admitted.await {
        Err(refusal) => project_source(catalog, bucket).await?.map(Some).ok_or(refusal),
        admitted => admitted,
    }
}

/// The cipher of a new part. Its upload may have begun before the bucket got its owner or that its key.
pub async fn open_for_part(call: &mut Call, bucket: &Bucket, upload: &Object) -> Result<Option<Cipher>> {
    let source = Envelope::of(&upload.attributes)?.map(|envelope| envelope.source);
    check_plan(call.objects.catalog(), bucket, source.as_ref()).await?;
    open(call, upload).await
}

/// The key that the default encryption of a bucket names.
pub async fn default_source(
    catalog: &Catalog,
    bucket: &Bucket,
    configuration: &ServerSideEncryptionConfiguration,
) -> Result<KeySource> {
    let rule = configuration.rules.first().filter(|_| configuration.rules.len() == 1);
    let default = rule.and_then(|rule| rule.apply_server_side_encryption_by_default.as_ref());
    let ServerSideEncryptionByDefault { sse_algorithm, kms_master_key_id } =
        default.ok_or_else(|| fail!(MalformedXML, "the configuration has one rule with a default encryption"))?;
    source_of(catalog, bucket, sse_algorithm.as_str(), kms_master_key_id.as_deref()).await
}

async fn key_of(call: &Call, source: &KeySource, customer: Option<MasterKey>) -> Result<MasterKey> {
    match source {
        KeySource::Store => Ok(call.objects.catalog().root_key().await?),
        KeySource::Named(id, name) => call.objects.catalog().handle().master_key(*id).await.map_err(|error| {
            tracing::warn!("a request failed: {error}");
            fail!(ServiceUnavailable, "the key {name} is not available at this gateway; see its log")
        }),
        KeySource::Customer => customer.ok_or_else(|| fail!(InvalidRequest, "the object needs its customer key")),
    }
}

fn describe(call: &mut Call, source: &KeySource, attributes: &Attributes) {
    match source {
        KeySource::Store => call.set(ALGORITHM, "AES256"),
        KeySource::Named(_, name) => {
            call.set(ALGORITHM, "aws:kms");
            call.set(KEY_ID, name);
            if attributes.property(BUCKET_KEY_PROPERTY).is_some() {
                call.set(BUCKET_KEY, "true");
            }
        }
        KeySource::Customer => {
            call.set(CUSTOMER[0], "AES256");
            call.headers.get(CUSTOMER[2]).cloned().into_iter().for_each(|md5| call.set(CUSTOMER[2], md5));
        }
    }
}

/// Encrypts a new object or upload as the request asks, or else as its bucket does.
pub async fn create(call: &mut Call, bucket: &Bucket, attributes: &mut Attributes) -> Result<Option<Cipher>> {
    let customer = customer_key(call, CUSTOMER)?;
    let default = documents::get(bucket)?;
    if customer.is_some() && BlockedEncryption::of(bucket) == Some(BlockedEncryption::CustomerKeys) {
        return Err(fail!(AccessDenied, "the bucket blocks encryption with customer keys"));
    }
    let source = match (customer.is_some(), call.header(ALGORITHM), call.header(KEY_ID), &default) {
        (true, None, None, _) => KeySource::Customer,
        (true, ..) => return Err(fail!(InvalidArgument, "a customer key cannot be combined with {ALGORITHM}")),
        (false, None, None, default) => match unrequested(call.objects.catalog(), bucket, default.as_ref()).await? {
            Some(source) => source,
            None => return Ok(None),
        },
        (false, algorithm, key_id, _) => {
            requested(call.objects.catalog(), bucket, algorithm.unwrap_or_default(), key_id).await?
        }
    };
    let key = key_of(call, &source, customer).await?;
    let (envelope, cipher) = Envelope::create(source, &key);
    envelope.attach(attributes);
    if matches!(envelope.source, KeySource::Named(..)) {
        if wants_bucket_key(call, default.as_ref()) {
            attributes.add_property(BUCKET_KEY_PROPERTY, Vec::new());
        }
        if let Some(context) = call.headers.get(CONTEXT).cloned() {
            call.set(CONTEXT, context);
        }
    }
    describe(call, &envelope.source, attributes);
    Ok(Some(cipher))
}

fn wants_bucket_key(call: &Call, default: Option<&ServerSideEncryptionConfiguration>) -> bool {
    match call.header(BUCKET_KEY) {
        Some(value) => value.eq_ignore_ascii_case("true"),
        None => default.is_some_and(|default| default.rules.iter().any(|rule| rule.bucket_key_enabled == Some(true))),
    }
}

async fn open_with(call: &Call, object: &Object, names: CustomerHeaders) -> Result<Option<Cipher>> {
    let envelope = Envelope::of(&object.attributes)?;
    let customer = customer_key(call, names)?;
    if customer.is_some() && envelope.as_ref().is_none_or(|it| it.source != KeySource::Customer) {
        return Err(fail!(InvalidRequest, "the object is not encrypted with a customer key"));
    }
    let Some(envelope) = envelope else { return Ok(None) };
    match (envelope.open(&key_of(call, &envelope.source, customer).await?), &envelope.source) {
        (None, KeySource::Customer) => Err(fail!(InvalidArgument, "the object has another customer key")),
        (None, _) => Err(Error::Damaged("an object has a key that the cluster no longer has".into()).into()),
        (cipher, _) => Ok(cipher),
    }
}

/// The cipher of the object or upload that the request is addressed to.
pub async fn open(call: &mut Call, object: &Object) -> Result<Option<Cipher>> {
    let cipher = open_with(call, object, CUSTOMER).await?;
    Envelope::of(&object.attributes)?.iter().for_each(|it| describe(call, &it.source, &object.attributes));
    Ok(cipher)
}

pub async fn open_for_reading(call: &mut Call, object: &Object) -> Result<Option<Cipher>> {
    if call.header(ALGORITHM).is_some() {
        return Err(fail!(InvalidArgument, "{ALGORITHM} is not valid when an object is read"));
    }
    open(call, object).await
}

/// The cipher of the source of a copy.
pub async fn open_source(call: &Call, object: &Object) -> Result<Option<Cipher>> {
    open_with(call, object, CUSTOMER_OF_SOURCE).await
}

/// Completing an upload needs no key, and many clients send none. One that is sent must be right.
pub async fn check_completion(call: &mut Call, upload: &Object) -> Result {
    if customer_key(call, CUSTOMER)?.is_some() {
        return open(call, upload).await.map(drop);
    }
    Envelope::of(&upload.attributes)?.iter().for_each(|it| describe(call, &it.source, &upload.attributes));
    Ok(())
}
