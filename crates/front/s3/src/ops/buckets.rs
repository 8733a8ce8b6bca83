//! Operations on buckets and their configuration.

use crate::attributes::{tags_from_xml, tags_to_xml, timestamp};
use crate::call::Call;
use crate::controls::{self, Ownership};
use crate::documents::{self, Document, LOCATION, MFA_DELETE, POLICY, TRANSITION_MINIMUM_SIZE};
use crate::error::{Failure, Result};
use crate::request::subresources;
use crate::{REGION, acl, cors, lifecycle};
use cairn_objects::Error;
use cairn_objects::catalog::{Bucket, check_bucket_name};
use cairn_objects::model::{Grantee, Permission, Versioning};
use cairn_objects::policy::{self, Policy};
use cairn_wire::mds::MdsError;
use hyper::StatusCode;
use s3s::dto::*;

const BUCKET_TAGS_MAX: usize = 50;
const REGION_SIZE_MAX: usize = 128;
const RETENTION_DAYS_MAX: i32 = 36_500;
const MINIMUM_SIZE_DEFAULT: &str = TransitionDefaultMinimumObjectSize::ALL_STORAGE_CLASSES_128K;
const MINIMUM_SIZE_BY_CLASS: &str = TransitionDefaultMinimumObjectSize::VARIES_BY_STORAGE_CLASS;

pub async fn update(call: &Call, bucket: &Bucket, change: impl Fn(&mut Bucket) -> Result) -> Result {
    // The permission was checked for this owner.
    let change = |it: &mut Bucket| if it.owner == bucket.owner { change(it) } else { Err(Failure::denied()) };
    call.objects.catalog().update_bucket(bucket, change).await?.ok_or(Error::NoSuchBucket)?;
    Ok(())
}

pub async fn document<T: Document>(call: &Call, name: &str, action: &str) -> Result<Option<T>> {
    documents::get(&*call.bucket(name, action, None).await?)
}

pub async fn remove_document<T: Default>(call: &Call, name: &str, action: &str, document: &str) -> Result<T> {
    let remove = |it: &mut Bucket| {
        documents::remove(it, document);
        Ok(())
    };
    update(call, &*call.bucket(name, action, None).await?, remove).await.map(|()| T::default())
}

fn region_of(bucket: &Bucket) -> &str {
    bucket.documents.get(LOCATION).map_or(REGION, String::as_str)
}

pub async fn list_buckets(call: &mut Call, input: ListBucketsInput) -> Result<ListBucketsOutput> {
    subresources::refuse_in_read(&call.uri)?;
    let region = input.bucket_region.as_deref().filter(|region| !region.is_empty());
    let has_parameters =
        region.is_some() || input.prefix.is_some() || input.max_buckets.is_some() || input.continuation_token.is_some();
    let user = call.signed_in()?;
    let all = call.view.buckets().await?;
    let prefix = input.prefix.as_deref().unwrap_or_default();
    let after = input.continuation_token.unwrap_or_default();
    let sees_all = call.require_of_key("*", "ListAllMyBuckets").is_ok();
    let visible = all.iter().filter(|it| it.owner == user.id && (sees_all || call.reaches(&it.name)));
    let visible = visible.filter(|bucket| region.is_none_or(|region| region == region_of(bucket)));
    let mut owned = visible.filter(|it| it.name.starts_with(prefix) && it.name > after);
    let describe = |bucket: &Bucket| s3s::dto::Bucket {
        name: Some(bucket.name.clone()),
        creation_date: Some(timestamp(bucket.created_ms)),
        bucket_arn: None,
        bucket_region: has_parameters.then(|| region_of(bucket).to_owned()),
    };
    let buckets: Vec<_> =
        owned.by_ref().take(input.max_buckets.unwrap_or(i32::MAX).max(1) as usize).map(describe).collect();
    Ok(ListBucketsOutput {
        continuation_token: owned.next().and_then(|_| buckets.last()?.name.clone()),
        buckets: Some(buckets),
        owner: Some(Owner { id: Some(user.id.clone()), display_name: Some(user.name.clone()) }),
        prefix: input.prefix.clone(),
    })
}

fn lock_configuration(rule: Option<ObjectLockRule>) -> ObjectLockConfiguration {
    ObjectLockConfiguration { object_lock_enabled: Some(ObjectLockEnabled::from_static("Enabled")), rule }
}

pub async fn create_bucket(call: &mut Call, input: CreateBucketInput) -> Result<CreateBucketOutput> {
    call.refuse_subresources()?;
    let owner = call.signed_in()?.id.clone();
    let existing = call.view.bucket(&input.bucket).await?;
    if let Err(denied) = call.require_of_key(&input.bucket, "CreateBucket") {
        // Some clients create their bucket before each upload, and go on after this error.
        let is_known = existing.is_some_and(|it| it.owner == owner) && call.reaches(&input.bucket);
        return Err(if is_known { fail!(BucketAlreadyOwnedByYou, "you have this bucket already") } else { denied });
    }
    if existing.is_none() {
        check_bucket_name(&input.bucket).map_err(|rule| fail!(InvalidBucketName, "{rule}"))?;
        if call.view.settings().await?.reserves(&input.bucket) {
            return Err(fail!(AccessDenied, "this name is the host of a website; only an operator creates its bucket"));
        }
    }
    let mut bucket = Bucket { name: input.bucket.clone(), owner: owner.clone(), ..Bucket::default() };
    bucket.grants = acl::from_headers(call, &bucket, &Grantee::BucketOwner).await?;
    if controls::shares(&bucket.grants, &Grantee::BucketOwner) {
        call.require_of_key(&input.bucket, "PutBucketAcl")?;
    }
    if existing.is_none() && bucket.grants.iter().any(controls::is_public) {
        return Err(fail!(
            AccessDenied,
            "a new bucket blocks public ACLs; create it, and delete its public access block"
        ));
    }
    if input.object_lock_enabled_for_bucket == Some(true) {
        bucket.versioning = Versioning::Enabled;
        documents::set(&mut bucket, &lock_configuration(None))?;
    }
    let mut is_plain = !acl::is_in_headers(call) && bucket.documents.is_empty();
    if let Some(object_ownership) = input.object_ownership {
        Ownership::set(&mut bucket, &OwnershipControls { rules: vec![OwnershipControlsRule { object_ownership }] })?;
        if Ownership::of(&bucket) != Ownership::Writer {
            is_plain = false;
        }
    }
    let configuration = input.create_bucket_configuration.unwrap_or_default();
    let region = configuration.location_constraint;
    if let Some(region) = region.as_ref().map(|it| it.as_str()).filter(|it| !["", REGION].contains(it)) {
        // Clients sign for the region that they are told.
        if region.len() > REGION_SIZE_MAX || region.contains(|c: char| c.is_control() || "/,".contains(c)) {
            return Err(fail!(
                InvalidLocationConstraint,
                "a region has at most {REGION_SIZE_MAX} bytes, and no `/` or `,`"
            ));
        }
        bucket.documents.insert(LOCATION.to_owned(), region.to_owned());
    }
    if let Some(tags) = configuration.tags.filter(|tags| !tags.is_empty()) {
        let tag_set = tags_to_xml(tags_from_xml(&tags, BUCKET_TAGS_MAX)?);
        documents::set(&mut bucket, &Tagging { tag_set })?;
        is_plain &= existing.is_some_and(|old| old.documents.get(Tagging::NAME) == bucket.documents.get(Tagging::NAME));
    }
    call.objects.create_store().await?;
    match call.objects.catalog().create_bucket(bucket.with_public_access_blocked()).await {
        Ok(Some(existing)) if existing.owner != owner => {
            Err(fail!(BucketAlreadyExists, "another user has this bucket"))
        }
        // As in us-east-1 a repeated request succeeds, but not if its settings would be ignored.
        Ok(Some(_)) if !is_plain => Err(fail!(BucketAlreadyOwnedByYou, "you have this bucket already")),
        Ok(_) => Ok(CreateBucketOutput { location: Some(format!("/{}", input.bucket)), bucket_arn: None }),
        Err(error) if matches!(error.mds(), Some(MdsError::Refused(_))) => Err(fail!(TooManyBuckets, "{error}")),
        Err(error) => Err(error.into()),
    }
}

pub async fn head_bucket(call: &mut Call, input: HeadBucketInput) -> Result<HeadBucketOutput> {
    subresources::refuse_in_read(&call.uri)?;
    let bucket = call.probed_bucket(&input.bucket).await?;
    Ok(HeadBucketOutput { bucket_region: Some(region_of(&bucket).to_owned()), ..Default::default() })
}

pub async fn delete_bucket(call: &mut Call, input: DeleteBucketInput) -> Result<DeleteBucketOutput> {
    call.refuse_subresources()?;
    let bucket = call.bucket(&input.bucket, "DeleteBucket", None).await?;
    call.objects.delete_bucket(&bucket).await?;
    Ok(Default::default())
}

pub async fn get_bucket_location(call: &mut Call, input: GetBucketLocationInput) -> Result<GetBucketLocationOutput> {
    let bucket = call.bucket(&input.bucket, "GetBucketLocation", Some(Permission::Read)).await?;
    Ok(GetBucketLocationOutput { location_constraint: bucket.documents.get(LOCATION).cloned().map(Into::into) })
}

pub async fn get_bucket_acl(call: &mut Call, input: GetBucketAclInput) -> Result<GetBucketAclOutput> {
    let bucket = call.bucket(&input.bucket, "GetBucketAcl", Some(Permission::ReadAcp)).await?;
    let owner = Some(acl::owner(call, &bucket, &Grantee::BucketOwner).await?);
    Ok(GetBucketAclOutput { grants: Some(acl::to_xml(call, &bucket, &bucket.grants).await?), owner })
}

pub async fn put_bucket_acl(call: &mut Call, input: PutBucketAclInput) -> Result<PutBucketAclOutput> {
    let bucket = call.bucket(&input.bucket, "PutBucketAcl", Some(Permission::WriteAcp)).await?;
    let grants = acl::from_request(call, &bucket, &Grantee::BucketOwner, input.access_control_policy.as_ref()).await?;
    let change = |it: &mut Bucket| {
        controls::check_new_grants(it, &grants)?;
        it.grants.clone_from(&grants);
        Ok(())
    };
    update(call, &bucket, change).await.map(|()| Default::default())
}

pub async fn get_bucket_versioning(
    call: &mut Call,
    input: GetBucketVersioningInput,
) -> Result<GetBucketVersioningOutput> {
    let bucket = call.bucket(&input.bucket, "GetBucketVersioning", None).await?;
    let mfa_delete = bucket.documents.get(MFA_DELETE).cloned().map(Into::into);
    let status = match bucket.versioning {
        Versioning::Off => None,
        Versioning::Enabled => Some(BucketVersioningStatus::ENABLED),
        Versioning::Suspended => Some(BucketVersioningStatus::SUSPENDED),
    };
    Ok(GetBucketVersioningOutput { status: status.map(BucketVersioningStatus::from_static), mfa_delete })
}

pub async fn put_bucket_versioning(
    call: &mut Call,
    input: PutBucketVersioningInput,
) -> Result<PutBucketVersioningOutput> {
    let bucket = call.bucket(&input.bucket, "PutBucketVersioning", None).await?;
    let VersioningConfiguration { mfa_delete, status } = input.versioning_configuration;
    if mfa_delete.as_ref().is_some_and(|it| it.as_str() == MFADelete::ENABLED) {
        return Err(fail!(NotImplemented, "MFA delete is not supported"));
    }
    let versioning = match status.as_ref().map(BucketVersioningStatus::as_str) {
        Some(BucketVersioningStatus::ENABLED) => Versioning::Enabled,
        Some(BucketVersioningStatus::SUSPENDED) => Versioning::Suspended,
        _ => return Err(fail!(MalformedXML, "the status is Enabled or Suspended")),
    };
    let change = |it: &mut Bucket| {
        if versioning != Versioning::Enabled && documents::has::<ObjectLockConfiguration>(it) {
            return Err(fail!(InvalidBucketState, "versioning cannot be suspended in a bucket with object lock"));
        }
        it.versioning = versioning;
        if mfa_delete.is_some() {
            it.documents.insert(MFA_DELETE.to_owned(), MFADelete::DISABLED.to_owned());
        }
        Ok(())
    };
    update(call, &bucket, change).await.map(|()| Default::default())
}

pub async fn get_bucket_tagging(call: &mut Call, input: GetBucketTaggingInput) -> Result<GetBucketTaggingOutput> {
    let tagging = document::<Tagging>(call, &input.bucket, "GetBucketTagging").await?;
    let missing = || fail!(NoSuchTagSet, "the bucket has no tags").with_status(StatusCode::NOT_FOUND);
    Ok(GetBucketTaggingOutput { tag_set: tagging.ok_or_else(missing)?.tag_set })
}

pub async fn put_bucket_tagging(call: &mut Call, input: PutBucketTaggingInput) -> Result<PutBucketTaggingOutput> {
    let bucket = call.bucket(&input.bucket, "PutBucketTagging", None).await?;
    let tagging = Tagging { tag_set: tags_to_xml(tags_from_xml(&input.tagging.tag_set, BUCKET_TAGS_MAX)?) };
    update(call, &bucket, |it| documents::set(it, &tagging)).await.map(|()| Default::default())
}

pub async fn delete_bucket_tagging(
    call: &mut Call,
    input: DeleteBucketTaggingInput,
) -> Result<DeleteBucketTaggingOutput> {
    remove_document(call, &input.bucket, "PutBucketTagging", Tagging::NAME).await
}

pub async fn get_bucket_cors(call: &mut Call, input: GetBucketCorsInput) -> Result<GetBucketCorsOutput> {
    let cors = document::<CORSConfiguration>(call, &input.bucket, "GetBucketCORS").await?;
    let cors = cors.ok_or_else(|| fail!(NoSuchCORSConfiguration, "the bucket has no CORS configuration"))?;
    Ok(GetBucketCorsOutput { cors_rules: Some(cors.cors_rules) })
}

pub async fn put_bucket_cors(call: &mut Call, input: PutBucketCorsInput) -> Result<PutBucketCorsOutput> {
    let bucket = call.bucket(&input.bucket, "PutBucketCORS", None).await?;
    cors::validate(&input.cors_configuration.cors_rules)?;
    update(call, &bucket, |it| documents::set(it, &input.cors_configuration)).await.map(|()| Default::default())
}

pub async fn delete_bucket_cors(call: &mut Call, input: DeleteBucketCorsInput) -> Result<DeleteBucketCorsOutput> {
    remove_document(call, &input.bucket, "PutBucketCORS", CORSConfiguration::NAME).await
}

pub async fn get_bucket_policy(call: &mut Call, input: GetBucketPolicyInput) -> Result<GetBucketPolicyOutput> {
    let policy = call.bucket(&input.bucket, "GetBucketPolicy", None).await?.documents.get(POLICY).cloned();
    Ok(GetBucketPolicyOutput {
        policy: Some(policy.ok_or_else(|| fail!(NoSuchBucketPolicy, "the bucket has no policy"))?),
    })
}

pub async fn put_bucket_policy(call: &mut Call, input: PutBucketPolicyInput) -> Result<PutBucketPolicyOutput> {
    let bucket = call.bucket(&input.bucket, "PutBucketPolicy", None).await?;
    if input.policy.len() > policy::SIZE_MAX {
        return Err(fail!(MalformedPolicy, "a policy has at most {} bytes", policy::SIZE_MAX));
    }
    let users = call.view.users().await?;
    let checked =
        Policy::parse_new(&input.policy).and_then(|policy| policy.check_names(&bucket.name, &users).map(|()| policy));
    let policy = checked.map_err(|error| fail!(MalformedPolicy, "{error}"))?;
    let change = |it: &mut Bucket| {
        if policy.is_public() && controls::blocks(it, |block| block.block_public_policy) {
            return Err(fail!(AccessDenied, "the bucket blocks public policies; delete its public access block first"));
        }
        it.documents.insert(POLICY.to_owned(), input.policy.clone());
        Ok(())
    };
    update(call, &bucket, change).await.map(|()| Default::default())
}

pub async fn delete_bucket_policy(call: &mut Call, input: DeleteBucketPolicyInput) -> Result<DeleteBucketPolicyOutput> {
    remove_document(call, &input.bucket, "DeleteBucketPolicy", POLICY).await
}

pub async fn get_bucket_lifecycle_configuration(
    call: &mut Call,
    input: GetBucketLifecycleConfigurationInput,
) -> Result<GetBucketLifecycleConfigurationOutput> {
    let bucket = call.bucket(&input.bucket, "GetLifecycleConfiguration", None).await?;
    let minimum_size = bucket.documents.get(TRANSITION_MINIMUM_SIZE).map_or(MINIMUM_SIZE_DEFAULT, String::as_str);
    let found = documents::get::<BucketLifecycleConfiguration>(&bucket)?;
    let found =
        found.ok_or_else(|| fail!(NoSuchLifecycleConfiguration, "the bucket has no lifecycle configuration"))?;
    Ok(GetBucketLifecycleConfigurationOutput {
        rules: Some(found.rules),
        transition_default_minimum_object_size: Some(minimum_size.to_owned().into()),
    })
}

pub async fn put_bucket_lifecycle_configuration(
    call: &mut Call,
    input: PutBucketLifecycleConfigurationInput,
) -> Result<PutBucketLifecycleConfigurationOutput> {
    let bucket = call.bucket(&input.bucket, "PutLifecycleConfiguration", None).await?;
    let mut configuration = input.lifecycle_configuration.unwrap_or_default();
    lifecycle::validate(&mut configuration.rules)?;
    let minimum_size = match input.transition_default_minimum_object_size.as_ref().map(|size| size.as_str()) {
        None | Some("" | MINIMUM_SIZE_DEFAULT) => MINIMUM_SIZE_DEFAULT,
        Some(MINIMUM_SIZE_BY_CLASS) => MINIMUM_SIZE_BY_CLASS,
        Some(_) => {
            return Err(fail!(
                InvalidArgument,
                "the minimum size is {MINIMUM_SIZE_DEFAULT} or {MINIMUM_SIZE_BY_CLASS}"
            ));
        }
    };
    let change = |bucket: &mut Bucket| {
        documents::remove(bucket, BucketLifecycleConfiguration::NAME);
        if minimum_size != MINIMUM_SIZE_DEFAULT {
            bucket.documents.insert(TRANSITION_MINIMUM_SIZE.to_owned(), minimum_size.to_owned());
        }
        documents::set(bucket, &configuration)
    };
    update(call, &bucket, change).await?;
    Ok(PutBucketLifecycleConfigurationOutput {
        transition_default_minimum_object_size: Some(minimum_size.to_owned().into()),
    })
}

pub async fn delete_bucket_lifecycle(
    call: &mut Call,
    input: DeleteBucketLifecycleInput,
) -> Result<DeleteBucketLifecycleOutput> {
    remove_document(call, &input.bucket, "PutLifecycleConfiguration", BucketLifecycleConfiguration::NAME).await
}

pub async fn get_object_lock_configuration(
    call: &mut Call,
    input: GetObjectLockConfigurationInput,
) -> Result<GetObjectLockConfigurationOutput> {
    let found = document(call, &input.bucket, "GetBucketObjectLockConfiguration").await?;
    let found = found.ok_or_else(|| fail!(ObjectLockConfigurationNotFoundError, "the bucket has no object lock"))?;
    Ok(GetObjectLockConfigurationOutput { object_lock_configuration: Some(found) })
}

pub async fn put_object_lock_configuration(
    call: &mut Call,
    input: PutObjectLockConfigurationInput,
) -> Result<PutObjectLockConfigurationOutput> {
    let bucket = call.bucket(&input.bucket, "PutBucketObjectLockConfiguration", None).await?;
    let malformed = || fail!(MalformedXML, "object lock must be Enabled, and a rule needs a mode and days or years");
    let configuration = input.object_lock_configuration.filter(|it| *it == lock_configuration(it.rule.clone()));
    let configuration = configuration.ok_or_else(malformed)?;
    if let Some(rule) = &configuration.rule {
        let retention = rule.default_retention.as_ref().ok_or_else(malformed)?;
        retention.mode.as_ref().and_then(|it| crate::attributes::is_compliance(it.as_str())).ok_or_else(malformed)?;
        let days = retention.days.xor(retention.years.map(|years| years.saturating_mul(365))).ok_or_else(malformed)?;
        if !(1..=RETENTION_DAYS_MAX).contains(&days) {
            let message = "the retention period must be between 1 day and 100 years";
            return Err(Failure::custom(StatusCode::BAD_REQUEST, "InvalidRetentionPeriod", message));
        }
    }
    let change = |it: &mut Bucket| match it.versioning {
        Versioning::Enabled => documents::set(it, &configuration),
        _ => Err(fail!(InvalidBucketState, "object lock needs a bucket with versioning enabled")),
    };
    update(call, &bucket, change).await.map(|()| Default::default())
}
