//! The website of a bucket as flat JSON. It holds everything that a gateway accepts, so editing it loses nothing.

use super::{BucketAccess, Result, Settings};
use crate::documents;
use crate::website::configuration;
use cairn_objects::catalog::Bucket;
use s3s::dto;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How a bucket answers as a website. Give `index_document`, or `redirect_to` alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(as = S3Website)]
pub struct Website {
    /// The name of the object that is shown for each folder.
    #[schema(example = "index.html")]
    pub index_document: Option<String>,
    /// The key of the object that is shown for a missing or private one.
    pub error_document: Option<String>,
    /// The first rule that matches a request redirects it.
    pub rules: Vec<RedirectRule>,
    /// Redirects all requests to this host. `http://` or `https://` may precede it.
    #[schema(example = json!(null))]
    pub redirect_to: Option<String>,
}

/// A routing rule of a website. What it does not replace stays as in the request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(as = S3RedirectRule)]
pub struct RedirectRule {
    /// It applies to keys that start with this.
    pub prefix: Option<String>,
    /// It applies only if the request would fail with this status, such as 404.
    pub on_error: Option<u16>,
    /// `http` or `https`.
    pub protocol: Option<String>,
    /// The host to redirect to.
    pub host: Option<String>,
    /// Replaces `prefix` in the key.
    pub replace_prefix: Option<String>,
    /// Replaces the whole key.
    pub replace_key: Option<String>,
    /// The status of the redirect. The default is 301.
    pub status: Option<u16>,
}

impl Website {
    pub(super) fn of(bucket: &Bucket) -> Result<Option<Self>> {
        let Some(site) = documents::get::<dto::WebsiteConfiguration>(bucket)? else { return Ok(None) };
        let target = |all: dto::RedirectAllRequestsTo| match all.protocol {
            Some(protocol) => format!("{}://{}", protocol.as_str(), all.host_name),
            None => all.host_name,
        };
        Ok(Some(Self {
            index_document: site.index_document.map(|index| index.suffix),
            error_document: site.error_document.map(|document| document.key),
            rules: site.routing_rules.into_iter().flatten().map(RedirectRule::from_s3).collect(),
            redirect_to: site.redirect_all_requests_to.map(target),
        }))
    }

    fn into_s3(self) -> dto::WebsiteConfiguration {
        let target = |url: String| {
            let (protocol, host) = url.split_once("://").map_or((None, &*url), |(scheme, host)| (Some(scheme), host));
            let protocol = protocol.map(|protocol| protocol.to_owned().into());
            dto::RedirectAllRequestsTo { host_name: host.trim_end_matches('/').to_owned(), protocol }
        };
        let rules: Vec<_> = self.rules.into_iter().map(RedirectRule::into_s3).collect();
        dto::WebsiteConfiguration {
            error_document: self.error_document.map(|key| dto::ErrorDocument { key }),
            index_document: self.index_document.map(|suffix| dto::IndexDocument { suffix }),
            redirect_all_requests_to: self.redirect_to.map(target),
            routing_rules: (!rules.is_empty()).then_some(rules),
        }
    }
}

impl RedirectRule {
    fn from_s3(dto::RoutingRule { condition, redirect }: dto::RoutingRule) -> Self {
        let condition = condition.unwrap_or_default();
        Self {
            prefix: condition.key_prefix_equals,
            on_error: condition.http_error_code_returned_equals.and_then(|code| code.parse().ok()),
            protocol: redirect.protocol.map(|protocol| protocol.as_str().to_owned()),
            host: redirect.host_name,
            replace_prefix: redirect.replace_key_prefix_with,
            replace_key: redirect.replace_key_with,
            status: redirect.http_redirect_code.and_then(|code| code.parse().ok()),
        }
    }

    fn into_s3(self) -> dto::RoutingRule {
        let condition = dto::Condition {
            http_error_code_returned_equals: self.on_error.map(|code| code.to_string()),
            key_prefix_equals: self.prefix,
        };
        let redirect = dto::Redirect {
            host_name: self.host,
            http_redirect_code: self.status.map(|code| code.to_string()),
            protocol: self.protocol.map(Into::into),
            replace_key_prefix_with: self.replace_prefix,
            replace_key_with: self.replace_key,
        };
        dto::RoutingRule { condition: Some(condition).filter(|condition| *condition != Default::default()), redirect }
    }
}

impl BucketAccess {
    /// Replaces or removes the website configuration. It makes no object public.
    pub async fn set_website(&self, website: Option<Website>) -> Result<Settings> {
        let mut call = self.call().await?;
        let bucket = self.bucket.clone();
        if let Some(website) = website {
            let input = dto::PutBucketWebsiteInput {
                bucket,
                checksum_algorithm: None,
                content_md5: None,
                expected_bucket_owner: None,
                website_configuration: website.into_s3(),
            };
            configuration::put_bucket_website(&mut call, input).await?;
        } else {
            let input = dto::DeleteBucketWebsiteInput { bucket, ..Default::default() };
            configuration::delete_bucket_website(&mut call, input).await?;
        }
        self.settings().await
    }
}
