//! GetBucketWebsite, PutBucketWebsite and DeleteBucketWebsite.

use crate::call::Call;
use crate::documents::{self, Document};
use crate::error::Result;
use crate::ops::buckets::{remove_document, update};
use crate::ops::protection::not_set;
use cairn_objects::catalog::Bucket;
use hyper::StatusCode;
use s3s::dto::*;

const RULES_MAX: usize = 50;
const REDIRECT_CODES: [&str; 7] = ["301", "302", "303", "304", "305", "307", "308"];

impl Document for WebsiteConfiguration {
    const NAME: &'static str = "website";
}

pub(super) fn of(bucket: &Bucket) -> Result<WebsiteConfiguration> {
    documents::get(bucket)?.ok_or_else(|| not_set("NoSuchWebsiteConfiguration"))
}

pub async fn get_bucket_website(call: &mut Call, input: GetBucketWebsiteInput) -> Result<GetBucketWebsiteOutput> {
    let bucket = call.bucket(&input.bucket, "GetBucketWebsite", None).await?;
    let WebsiteConfiguration { error_document, index_document, redirect_all_requests_to, routing_rules } = of(&bucket)?;
    Ok(GetBucketWebsiteOutput { error_document, index_document, redirect_all_requests_to, routing_rules })
}

pub async fn put_bucket_website(call: &mut Call, input: PutBucketWebsiteInput) -> Result<PutBucketWebsiteOutput> {
    let bucket = call.bucket(&input.bucket, "PutBucketWebsite", None).await?;
    let site = &input.website_configuration;
    validate(site)?;
    update(call, &bucket, |bucket| documents::set(bucket, site)).await.map(|()| Default::default())
}

pub async fn delete_bucket_website(
    call: &mut Call,
    input: DeleteBucketWebsiteInput,
) -> Result<DeleteBucketWebsiteOutput> {
    remove_document(call, &input.bucket, "DeleteBucketWebsite", WebsiteConfiguration::NAME).await
}

fn validate(site: &WebsiteConfiguration) -> Result {
    let rules = site.routing_rules.as_deref().unwrap_or_default();
    if let Some(all) = &site.redirect_all_requests_to {
        if site.index_document.is_some() || site.error_document.is_some() || !rules.is_empty() {
            return Err(fail!(InvalidArgument, "a website that redirects all requests has no documents or rules"));
        }
        return validate_target(all.protocol.as_ref(), Some(&all.host_name));
    }
    let is_key = |key: &str| !key.is_empty() && s3s::path::check_key(key);
    if !site.index_document.as_ref().is_some_and(|index| is_key(&index.suffix) && !index.suffix.contains('/')) {
        return Err(fail!(InvalidArgument, "a website needs an index document, whose name has no slash"));
    }
    if site.error_document.as_ref().is_some_and(|document| !is_key(&document.key)) {
        return Err(fail!(InvalidArgument, "the key of the error document has 1 to 1024 bytes"));
    }
    if rules.len() > RULES_MAX {
        return Err(fail!(InvalidRequest, "a website has at most {RULES_MAX} routing rules"));
    }
    rules.iter().try_for_each(validate_rule)
}

fn validate_rule(RoutingRule { condition, redirect }: &RoutingRule) -> Result {
    let is_error = |code: &str| code.parse::<StatusCode>().is_ok_and(|code| (400..600).contains(&code.as_u16()));
    let error = condition.as_ref().and_then(|condition| condition.http_error_code_returned_equals.as_deref());
    if error.is_some_and(|code| !is_error(code)) {
        return Err(fail!(InvalidRequest, "the error code of a routing rule is from 400 to 599"));
    }
    if redirect.http_redirect_code.as_deref().is_some_and(|code| !REDIRECT_CODES.contains(&code)) {
        return Err(fail!(InvalidRequest, "the code of a redirect is one of {}", REDIRECT_CODES.join(", ")));
    }
    if *redirect == Redirect::default() {
        return Err(fail!(InvalidRequest, "a routing rule must say where it redirects to"));
    }
    if redirect.replace_key_with.is_some() && redirect.replace_key_prefix_with.is_some() {
        return Err(fail!(InvalidRequest, "a routing rule replaces the key or its prefix, not both"));
    }
    validate_target(redirect.protocol.as_ref(), redirect.host_name.as_deref())
}

fn validate_target(protocol: Option<&Protocol>, host: Option<&str>) -> Result {
    if protocol.is_some_and(|protocol| !["http", "https"].contains(&protocol.as_str())) {
        return Err(fail!(InvalidRequest, "the protocol of a redirect is http or https"));
    }
    // As at Amazon, a path may follow the name.
    let is_host = |host: &str| {
        let is_plain = host.bytes().all(|byte| byte.is_ascii_graphic());
        is_plain && !host.is_empty() && !host.starts_with('/') && !host.contains("://")
    };
    if host.is_some_and(|host| !is_host(host)) {
        return Err(fail!(InvalidRequest, "the host of a redirect is a name such as example.com, without a protocol"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_that_could_not_be_served_is_refused() {
        let is_valid = |content: &str| {
            let xml = format!("<WebsiteConfiguration>{content}</WebsiteConfiguration>");
            validate(&documents::parse(xml.as_bytes()).unwrap()).is_ok()
        };
        let index = |name: &str| format!("<IndexDocument><Suffix>{name}</Suffix></IndexDocument>");
        let all = |host: &str| format!("<RedirectAllRequestsTo><HostName>{host}</HostName></RedirectAllRequestsTo>");
        let rule = |redirect: &str| {
            index("i")
                + &format!("<RoutingRules><RoutingRule><Redirect>{redirect}</Redirect></RoutingRule></RoutingRules>")
        };
        for content in [index("index.html"), all("a.test:8080"), rule("<ReplaceKeyPrefixWith/>")] {
            assert!(is_valid(&content), "{content}");
        }
        for content in [
            String::new(),
            index("a/index.html"),
            index("i") + "<ErrorDocument><Key/></ErrorDocument>",
            index("i") + &all("a.test"),
            all("https://a.test"),
            all("a.test&#10;b"),
            rule(""),
            rule("<Protocol>http2</Protocol>"),
            rule("<HttpRedirectCode>314</HttpRedirectCode>"),
            rule("<ReplaceKeyWith>a</ReplaceKeyWith><ReplaceKeyPrefixWith>b</ReplaceKeyPrefixWith>"),
        ] {
            assert!(!is_valid(&content), "{content}");
        }
    }
}
