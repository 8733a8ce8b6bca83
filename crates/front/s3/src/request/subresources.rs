//! Reads of a subresource that `s3s` does not know, and so takes for reads of the object or the bucket itself.

use crate::call::parameters;
use crate::error::Result;
use hyper::Uri;

/// The parameters of reads and listings, which clients may send without a value.
const PARAMETERS: [&str; 13] = [
    "bucket-region",
    "continuation-token",
    "delimiter",
    "encoding-type",
    "fetch-owner",
    "list-type",
    "marker",
    "max-buckets",
    "max-keys",
    "partNumber",
    "prefix",
    "start-after",
    "versionId",
];
/// The subresources that Amazon has.
const AT_AMAZON: &str = "abac accelerate acl analytics annotation attributes cors delete encryption \
    intelligent-tiering inventory legal-hold lifecycle location logging metadataConfiguration metadataInventoryTable \
    metadataJournalTable metadataTable metrics notification object-lock ownershipControls policy policyStatus \
    publicAccessBlock renameObject replication requestPayment restore retention select session tagging torrent \
    uploads versioning versions website";
/// Words in links, also signed ones, that ask for the object itself.
const LINK_WORDS: [&str; 6] = ["attachment", "download", "inline", "no-cache", "nocache", "raw"];
/// The length of the shortest name, `acl`.
const NAME_SIZE_MIN: usize = 3;
const HASH_SIZE_MIN: usize = 6;

pub fn refuse_in_read(uri: &Uri) -> Result {
    refuse(uri, is_subresource)
}

/// An anonymous read comes from a web page, whose links may carry any word: icon fonts append random letters.
pub fn refuse_in_object_read(uri: &Uri, is_anonymous: bool) -> Result {
    if is_anonymous {
        return refuse(uri, |name| AT_AMAZON.split(' ').any(|known| known == name));
    }
    refuse(uri, |name| is_subresource(name) && !LINK_WORDS.contains(&name))
}

fn refuse(uri: &Uri, is_refused: fn(&str) -> bool) -> Result {
    match parameters(uri).find(|(name, value)| value.is_empty() && is_refused(name)) {
        Some((name, _)) => Err(fail!(NotImplemented, "this request is not supported with `{name}`")),
        None => Ok(()),
    }
}

/// A subresource is a word. Web pages append a time, a version or a hash to a URL to get past caches.
fn is_subresource(name: &str) -> bool {
    let is_word = name.len() >= NAME_SIZE_MIN && name.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'-');
    let is_hash = name.len() >= HASH_SIZE_MIN && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_header = ["x-", "X-", "content-", "response-"].iter().any(|prefix| name.starts_with(prefix));
    is_word && !is_hash && !is_header && !PARAMETERS.contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_links_of_web_pages_get_the_object() {
        for (query, signed, anonymous) in
            [("download", true, true), ("kqzpwm", false, true), ("ver=", false, true), ("versioning", false, false)]
        {
            let uri = format!("/bucket/key?{query}").parse().unwrap();
            assert_eq!(refuse_in_object_read(&uri, false).is_ok(), signed, "{query}");
            assert_eq!(refuse_in_object_read(&uri, true).is_ok(), anonymous, "{query}");
        }
    }

    #[test]
    fn a_word_without_a_value_is_refused_and_other_parameters_pass() {
        let passes = |query: &str| refuse_in_read(&format!("/bucket/key?{query}").parse().unwrap()).is_ok();
        for query in ["abac", "metadataConfiguration=", "versionId=1&legal-hold"] {
            assert!(!passes(query), "{query}");
        }
        for query in
            ["", "1700000000", "v1.2", "v=", "deadbeef", "download=1", "prefix=&delimiter", "X-Amz-Security-Token="]
        {
            assert!(passes(query), "{query}");
        }
    }
}
