//! Links to objects: presigned URLs of a gateway.

use super::{BucketAccess, DirectError, ObjectName, Result};
use crate::signatures::v4::{EXPIRES_MAX, IN_PATH, IN_QUERY};
use crate::signer::Signer;
use cairn_objects::catalog::Gateway;
use cairn_objects::now_ms;
use hyper::Uri;
use percent_encoding::utf8_percent_encode;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use utoipa::ToSchema;

/// The settings of a link.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = NewS3Link)]
pub struct NewLink {
    /// How long it works: 1 second to 7 days.
    #[schema(example = 3600)]
    pub expires_in_seconds: u64,
    /// The URL at which recipients reach the gateways. The default is the address of one of them.
    #[schema(example = "https://s3.example.com")]
    pub endpoint: Option<String>,
}

/// A URL with which anyone can download one object.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3Link)]
pub struct Link {
    /// The presigned URL.
    pub url: String,
    /// When it stops working, in Unix seconds.
    pub expires: u64,
    /// The key of the bucket's owner that has signed it. Revoking that key ends the link.
    pub access_key: String,
}

/// A gateway that listens on all addresses is named by its address in the cluster.
fn endpoint_of(gateway: &Gateway) -> String {
    let parts =
        gateway.endpoint.split_once("://").and_then(|(scheme, addr)| Some((scheme, addr.parse::<SocketAddr>().ok()?)));
    match parts {
        Some((scheme, addr)) if addr.ip().is_unspecified() => {
            format!("{scheme}://{}", SocketAddr::new(gateway.link.ip(), addr.port()))
        }
        _ => gateway.endpoint.clone(),
    }
}

/// The scheme, and the header `Host` as a browser sends it.
fn split_endpoint(endpoint: &str) -> Option<(&'static str, String)> {
    let uri: Uri = endpoint.parse().ok()?;
    let (scheme, default_port) =
        [("http", ":80"), ("https", ":443")].into_iter().find(|(scheme, _)| uri.scheme_str() == Some(scheme))?;
    let authority = uri.authority()?.as_str();
    let is_plain = uri.path() == "/" && !endpoint.contains(['@', '?', '#']) && !uri.host()?.is_empty();
    is_plain.then(|| (scheme, authority.strip_suffix(default_port).unwrap_or(authority).to_ascii_lowercase()))
}

/// Clients resolve `.` and `..` in a path, and proxies merge slashes. Neither happens to encoded slashes.
fn path_of(bucket: &str, key: &str) -> String {
    let is_fragile = key.split('/').any(|segment| matches!(segment, "" | "." | ".."));
    format!("/{}", utf8_percent_encode(&format!("{bucket}/{key}"), if is_fragile { IN_QUERY } else { IN_PATH }))
}

impl BucketAccess {
    /// Signs a link with the owner's newest key that has no limits. A browser saves the object, and does not show it.
    pub async fn share(&self, name: ObjectName, NewLink { expires_in_seconds, endpoint }: NewLink) -> Result<Link> {
        if !(1..=EXPIRES_MAX.cast_unsigned()).contains(&expires_in_seconds) {
            return Err(DirectError::Invalid("a link expires after 1 second to 7 days".to_owned()));
        }
        self.check_readable(name.clone()).await?;
        let gateways = self.objects.catalog().gateways().await?;
        let rank = |url: &String| (!url.contains("://127.") && !url.contains("://[::1]"), url.starts_with("https:"));
        let endpoint =
            endpoint.or_else(|| gateways.iter().map(endpoint_of).max_by_key(rank)).ok_or(DirectError::NoGateway)?;
        let malformed = "the endpoint is a URL without a path, such as https://s3.example.com";
        let (scheme, host) = split_endpoint(&endpoint).ok_or_else(|| DirectError::Invalid(malformed.to_owned()))?;
        let owner = self.call().await?.signed_in()?;
        let key = owner.keys.iter().rfind(|key| !key.is_limited() && !owner.disabled).ok_or_else(|| {
            let why = if owner.disabled { "is disabled" } else { "has no key without limits or an expiry" };
            DirectError::Refused(format!("the bucket's owner signs a link, and `{}` {why}", owner.name))
        })?;
        let signer = Signer { access_key: key.access_key.clone(), secret_key: key.secret_key.clone() };
        let file_name = utf8_percent_encode(name.key.rsplit('/').next().unwrap_or_default(), IN_QUERY);
        let disposition = format!("attachment; filename*=UTF-8''{file_name}");
        let mut parameters = vec![("response-content-disposition", disposition.as_str())];
        parameters.extend(name.version.as_deref().map(|id| ("versionId", id)));
        let path = path_of(&self.bucket, &name.key);
        let now = now_ms();
        let query = signer.presign(&host, &path, &parameters, expires_in_seconds, now);
        let url = format!("{scheme}://{host}{path}?{query}");
        Ok(Link { url, expires: now / 1000 + expires_in_seconds, access_key: signer.access_key })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_signed_as_a_browser_sends_it() {
        assert_eq!(split_endpoint("https://S3.example.com:443/"), Some(("https", "s3.example.com".into())));
        assert_eq!(split_endpoint("http://[::1]:443"), Some(("http", "[::1]:443".into())));
        for text in ["", "s3.example.com", "ftp://a", "http://a/b", "http://u@a", "http://a?b", "http://a b"] {
            assert_eq!(split_endpoint(text), None, "{text}");
        }
        let endpoint = "http://0.0.0.0:9000".into();
        let link = ([10, 0, 0, 1], 41000).into();
        let gateway = Gateway { id: String::new(), host: String::new(), endpoint, link, new_store: None };
        assert_eq!(endpoint_of(&gateway), "http://10.0.0.1:9000");
    }
}
