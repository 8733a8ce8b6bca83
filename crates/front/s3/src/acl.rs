//! Access control lists: from headers and XML, and back to XML.

use crate::call::Call;
use crate::controls::{self, Ownership};
use crate::error::Result;
use cairn_objects::catalog::Bucket;
use cairn_objects::model::{Grant, Grantee, Permission};
use s3s::dto;

const GRANTS_MAX: usize = 100;
pub const PRIVATE: &[Grant] = &[Grant { grantee: Grantee::BucketOwner, permission: Permission::FullControl }];
const GROUPS: [(Grantee, &str); 3] = [
    (Grantee::Everyone, "http://acs.amazonaws.com/groups/global/AllUsers"),
    (Grantee::Authenticated, "http://acs.amazonaws.com/groups/global/AuthenticatedUsers"),
    (Grantee::LogDelivery, "http://acs.amazonaws.com/groups/s3/LogDelivery"),
];
const HEADERS: [(Permission, &str); 5] = [
    (Permission::Read, "x-amz-grant-read"),
    (Permission::Write, "x-amz-grant-write"),
    (Permission::ReadAcp, "x-amz-grant-read-acp"),
    (Permission::WriteAcp, "x-amz-grant-write-acp"),
    (Permission::FullControl, "x-amz-grant-full-control"),
];

fn canned(name: &str, owner: &Grantee) -> Result<Vec<Grant>> {
    use {Grantee::*, Permission::*};
    let mut grants = match name {
        "private" | "aws-exec-read" => vec![],
        "public-read" => vec![(Everyone, Read)],
        "public-read-write" => vec![(Everyone, Read), (Everyone, Write)],
        "authenticated-read" => vec![(Authenticated, Read)],
        "bucket-owner-read" => vec![(BucketOwner, Read)],
        "bucket-owner-full-control" => vec![(BucketOwner, FullControl)],
        "log-delivery-write" => vec![(LogDelivery, Write), (LogDelivery, ReadAcp)],
        _ => return Err(fail!(InvalidArgument, "`{name}` is not a canned ACL")),
    };
    grants.retain(|(grantee, _)| grantee != owner);
    grants.push((owner.clone(), FullControl));
    Ok(grants.into_iter().map(|(grantee, permission)| Grant { grantee, permission }).collect())
}

async fn resolve(call: &Call, bucket: &Bucket, kind: &str, value: &str) -> Result<Grantee> {
    let id = match kind.to_ascii_lowercase().as_str() {
        "id" => {
            let user = call.view.user(value).await?;
            user.ok_or_else(|| fail!(InvalidArgument, "no user has the id `{value}`"))?.id.clone()
        }
        "emailaddress" => {
            let users = call.view.users().await?;
            let user = users.iter().find(|user| user.email.as_deref() == Some(value));
            user.ok_or_else(|| fail!(UnresolvableGrantByEmailAddress, "no user has this email address"))?.id.clone()
        }
        "uri" => {
            let group = GROUPS.into_iter().find(|(_, uri)| *uri == value).map(|(group, _)| group);
            return group.ok_or_else(|| fail!(InvalidArgument, "`{value}` is not a group"));
        }
        _ => return Err(fail!(InvalidArgument, "a grantee is given by id, emailAddress or uri")),
    };
    Ok(if id == bucket.owner { Grantee::BucketOwner } else { Grantee::User(id) })
}

pub fn is_in_headers(call: &Call) -> bool {
    call.header("x-amz-acl").is_some() || HEADERS.iter().any(|(_, name)| call.header(name).is_some())
}

/// The list that the headers give to something of `owner`; private if they say nothing.
pub async fn from_headers(call: &Call, bucket: &Bucket, owner: &Grantee) -> Result<Vec<Grant>> {
    let mut grants = Vec::new();
    for (permission, name) in HEADERS {
        let Some(list) = call.header(name) else { continue };
        for item in list.split(',') {
            if grants.len() == GRANTS_MAX {
                return Err(fail!(InvalidArgument, "an ACL has at most {GRANTS_MAX} grants"));
            }
            let (kind, value) = item.split_once('=').unwrap_or_default();
            let grantee = resolve(call, bucket, kind.trim(), value.trim().trim_matches('"')).await?;
            grants.push(Grant { grantee, permission });
        }
    }
    match call.header("x-amz-acl").filter(|name| !name.is_empty()) {
        name if grants.is_empty() => canned(name.unwrap_or("private"), owner),
        Some(_) => Err(fail!(InvalidRequest, "a canned ACL cannot be combined with grant headers")),
        None => Ok(grants),
    }
}

/// The owner and the list of a new object.
pub async fn of_new_object(call: &Call, bucket: &Bucket, key: &str) -> Result<(Grantee, Vec<Grant>)> {
    let writer = call.creator(bucket);
    let grants = from_headers(call, bucket, &writer).await?;
    let is_handed_over = call.header("x-amz-acl") == Some("bucket-owner-full-control");
    let goes_to_bucket_owner = match Ownership::of(bucket) {
        Ownership::Writer => false,
        Ownership::Preferred => is_handed_over,
        Ownership::Enforced => {
            is_handed_over || !is_in_headers(call) || !controls::shares(&grants, &Grantee::BucketOwner)
        }
    };
    if is_in_headers(call) {
        call.require_for_grants(bucket, "PutObjectAcl", key, None, &grants)?;
    }
    if goes_to_bucket_owner {
        return Ok((Grantee::BucketOwner, PRIVATE.to_vec()));
    }
    controls::check_new_grants(bucket, &grants).map(|()| (writer, grants))
}

/// The list of a `PUT ?acl` request.
pub async fn from_request(
    call: &Call,
    bucket: &Bucket,
    owner: &Grantee,
    document: Option<&dto::AccessControlPolicy>,
) -> Result<Vec<Grant>> {
    let listed = match (document, is_in_headers(call)) {
        (None, true) => return from_headers(call, bucket, owner).await,
        (None, false) => return Err(fail!(MissingSecurityHeader, "the request has no ACL")),
        (Some(_), true) => return Err(fail!(UnexpectedContent, "an ACL is given in headers or in the body, not both")),
        (Some(document), false) => document.grants.as_deref().unwrap_or_default(),
    };
    let malformed = || fail!(MalformedACLError, "the ACL is malformed or has more than {GRANTS_MAX} grants");
    let mut grants = Vec::new();
    for grant in listed {
        let name = grant.permission.as_ref().map(dto::Permission::as_str);
        let permission = HEADERS.into_iter().map(|(it, _)| it).find(|it| Some(it.name()) == name);
        let permission = permission.filter(|_| listed.len() <= GRANTS_MAX).ok_or_else(malformed)?;
        let grantee = grant.grantee.as_ref().ok_or_else(malformed)?;
        let (kind, value) = match grantee.type_.as_str() {
            dto::Type::CANONICAL_USER => ("id", &grantee.id),
            dto::Type::GROUP => ("uri", &grantee.uri),
            _ => ("emailAddress", &grantee.email_address),
        };
        let grantee = resolve(call, bucket, kind, value.as_deref().ok_or_else(malformed)?).await?;
        grants.push(Grant { grantee, permission });
    }
    Ok(grants)
}

/// The id and name of the user who owns something that is recorded for `who`.
pub async fn owner(call: &Call, bucket: &Bucket, who: &Grantee) -> Result<dto::Owner> {
    let id = match who {
        Grantee::User(id) if Ownership::of(bucket) != Ownership::Enforced => id,
        _ => &bucket.owner,
    };
    Ok(dto::Owner { id: Some(id.clone()), display_name: call.view.user(id).await?.map(|user| user.name.clone()) })
}

pub async fn to_xml(call: &Call, bucket: &Bucket, grants: &[Grant]) -> Result<Vec<dto::Grant>> {
    let mut all = Vec::new();
    for grant in if Ownership::of(bucket) == Ownership::Enforced { PRIVATE } else { grants } {
        let uri = GROUPS.into_iter().find(|(group, _)| *group == grant.grantee).map(|(_, uri)| uri.to_owned());
        let (kind, dto::Owner { id, display_name }) = match uri {
            Some(_) => (dto::Type::GROUP, dto::Owner::default()),
            None => (dto::Type::CANONICAL_USER, owner(call, bucket, &grant.grantee).await?),
        };
        let grantee = dto::Grantee { display_name, email_address: None, id, type_: dto::Type::from_static(kind), uri };
        all.push(dto::Grant {
            grantee: Some(grantee),
            permission: Some(dto::Permission::from_static(grant.permission.name())),
        });
    }
    // Groups come first, as in the canned lists.
    all.sort_by_key(|grant| grant.grantee.as_ref().map(|it| it.uri.is_none()));
    Ok(all)
}
