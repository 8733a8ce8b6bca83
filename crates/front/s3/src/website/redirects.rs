//! Where the rules of a website send a visitor.

use crate::call::set;
use crate::service::with_status;
use crate::signatures::v4::IN_PATH;
use hyper::{Response, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use s3s::Body;
use s3s::dto::{Condition, Protocol, RoutingRule, WebsiteConfiguration};

/// The replacement in a rule may have a query or a fragment, as in `#!/`, so it keeps its punctuation.
const IN_REPLACEMENT: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>');

/// What a visitor has asked for.
pub struct Address<'a> {
    pub is_secure: bool,
    /// With its port.
    pub host: &'a str,
    pub key: &'a str,
    pub query: &'a str,
}

pub fn response(status: StatusCode, location: impl AsRef<[u8]>) -> Response<Body> {
    let mut response = with_status(status);
    set(response.headers_mut(), "location", location);
    response
}

fn prefix_of(rule: &RoutingRule) -> &str {
    rule.condition.as_ref().and_then(|condition| condition.key_prefix_equals.as_deref()).unwrap_or_default()
}

impl Address<'_> {
    /// The redirect that applies before the object is looked up, or after that has failed with `error`.
    pub fn redirect(&self, site: &WebsiteConfiguration, error: Option<StatusCode>) -> Option<Response<Body>> {
        if let Some(all) = &site.redirect_all_requests_to {
            let location = self.url(all.protocol.as_ref(), Some(&all.host_name), "", self.key);
            return Some(response(StatusCode::MOVED_PERMANENTLY, location));
        }
        let error_of = |condition: &Condition| condition.http_error_code_returned_equals.as_ref()?.parse().ok();
        let applies = |rule: &&RoutingRule| {
            self.key.starts_with(prefix_of(rule)) && rule.condition.as_ref().and_then(error_of) == error
        };
        let rule = site.routing_rules.iter().flatten().find(applies)?;
        let redirect = &rule.redirect;
        let (replacement, rest) = match (&redirect.replace_key_with, &redirect.replace_key_prefix_with) {
            (Some(key), _) => (key.as_str(), ""),
            (None, Some(prefix)) => (prefix.as_str(), &self.key[prefix_of(rule).len()..]),
            (None, None) => ("", self.key),
        };
        let status = redirect.http_redirect_code.as_ref().and_then(|code| code.parse().ok());
        let location = self.url(redirect.protocol.as_ref(), redirect.host_name.as_deref(), replacement, rest);
        Some(response(status.unwrap_or(StatusCode::MOVED_PERMANENTLY), location))
    }

    /// Adds the slash, so that the relative links of the folder's index document work.
    pub fn redirect_to_folder(&self) -> Response<Body> {
        let path = utf8_percent_encode(self.key, IN_PATH).to_string();
        // Two slashes would begin the name of another host.
        let path = path.strip_prefix('/').map_or_else(|| format!("/{path}/"), |rest| format!("/%2F{rest}/"));
        response(StatusCode::FOUND, self.with_query(path))
    }

    fn url(&self, protocol: Option<&Protocol>, host: Option<&str>, replacement: &str, rest: &str) -> String {
        let scheme = protocol.map_or(if self.is_secure { "https" } else { "http" }, Protocol::as_str);
        let host = host.unwrap_or(self.host);
        let replacement = utf8_percent_encode(replacement, IN_REPLACEMENT);
        self.with_query(format!("{scheme}://{host}/{replacement}{}", utf8_percent_encode(rest, IN_PATH)))
    }

    fn with_query(&self, url: String) -> String {
        if self.query.is_empty() || url.contains(['?', '#']) { url } else { format!("{url}?{}", self.query) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(response: &Response<Body>) -> String {
        format!("{} {}", response.status().as_u16(), response.headers()["location"].to_str().unwrap())
    }

    #[test]
    fn the_first_rule_that_matches_the_key_and_the_error_redirects() {
        let rules = [
            ("<KeyPrefixEquals>docs/</KeyPrefixEquals>", "<ReplaceKeyPrefixWith>é/</ReplaceKeyPrefixWith>"),
            (
                "<KeyPrefixEquals>d</KeyPrefixEquals>",
                "<ReplaceKeyWith>gone?a</ReplaceKeyWith><HttpRedirectCode>307</HttpRedirectCode>",
            ),
            (
                "<HttpErrorCodeReturnedEquals>404</HttpErrorCodeReturnedEquals>",
                "<Protocol>https</Protocol><HostName>b.test</HostName><ReplaceKeyPrefixWith>#!/</ReplaceKeyPrefixWith>",
            ),
        ]
        .map(|(when, to)| format!("<RoutingRule><Condition>{when}</Condition><Redirect>{to}</Redirect></RoutingRule>"));
        let xml =
            format!("<WebsiteConfiguration><RoutingRules>{}</RoutingRules></WebsiteConfiguration>", rules.concat());
        let site = crate::documents::parse(xml.as_bytes()).unwrap();
        for (key, error, wanted) in [
            ("docs/a b?", None, Some("301 http://a.test:81/%C3%A9/a%20b%3F?q=1")),
            ("data", None, Some("307 http://a.test:81/gone?a")),
            ("other", None, None),
            ("other", Some(StatusCode::FORBIDDEN), None),
            ("other", Some(StatusCode::NOT_FOUND), Some("301 https://b.test/#!/other")),
        ] {
            let address = Address { is_secure: false, host: "a.test:81", key, query: "q=1" };
            assert_eq!(address.redirect(&site, error).as_ref().map(text).as_deref(), wanted, "{key}");
        }
    }

    #[test]
    fn the_redirect_to_a_folder_stays_on_its_host() {
        for (key, wanted) in [("blog", "302 /blog/"), ("/b.test", "302 /%2Fb.test/"), ("\\b.test", "302 /%5Cb.test/")] {
            assert_eq!(text(&Address { is_secure: true, host: "a.test", key, query: "" }.redirect_to_folder()), wanted);
        }
    }
}
