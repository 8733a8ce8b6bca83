//! Reads the answer to `ListObjectsV2`. Services differ in its namespace and in the fields that they leave out.

use crate::format::DecodeError;
use quick_xml::events::Event;

/// One page of the listing of a bucket.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct BucketPage {
    /// Keys and common prefixes.
    pub names: Vec<String>,
    /// Where the next page starts.
    pub token: Option<String>,
}

impl BucketPage {
    /// Parses the document.
    ///
    /// # Errors
    /// Unless it is a complete listing. To miss a name could hide a backup, whose objects would then be deleted.
    pub fn parse(text: &str) -> Result<Self, DecodeError> {
        const DEPTH_MAX: usize = 8;
        let mut reader = quick_xml::Reader::from_str(text);
        let mut page = Self::default();
        let mut is_truncated = false;
        let mut path = Vec::<String>::new();
        let mut start = 0;
        loop {
            let before = reader.buffer_position() as usize;
            let content = || {
                let raw = text.get(start..before).ok_or_else(|| DecodeError("it is not valid XML".to_owned()))?;
                quick_xml::escape::unescape(raw).map(String::from).map_err(|error| DecodeError(error.to_string()))
            };
            match reader.read_event().map_err(|error| DecodeError(error.to_string()))? {
                Event::Start(element) if path.len() < DEPTH_MAX => {
                    path.push(element.local_name().as_ref().to_owned());
                    start = reader.buffer_position() as usize;
                }
                Event::End(_) => {
                    match Vec::from_iter(path.iter().map(String::as_str))[..] {
                        ["ListBucketResult"] if is_truncated && page.token.is_none() => {
                            return Err(DecodeError(
                                "it is truncated and has no token; the service lacks ListObjectsV2".to_owned(),
                            ));
                        }
                        ["ListBucketResult"] => return Ok(page),
                        [_, "Contents", "Key"] | [_, "CommonPrefixes", "Prefix"] => page.names.push(content()?),
                        [_, "NextContinuationToken"] => page.token = Some(content()?).filter(|it| !it.is_empty()),
                        [_, "IsTruncated"] => is_truncated = content()?.trim().eq_ignore_ascii_case("true"),
                        _ => {}
                    }
                    path.pop();
                }
                Event::Start(_) | Event::Eof => {
                    return Err(DecodeError("it is no complete ListBucketResult".to_owned()));
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_is_read_in_any_namespace_and_only_if_it_is_complete() {
        let body = "<Prefix>p/</Prefix><IsTruncated>true</IsTruncated><Contents><Key>p/a&amp;b</Key></Contents>\
                    <CommonPrefixes><Prefix>p/d/</Prefix></CommonPrefixes><Contents><Key>p/e</Key><Owner/></Contents>";
        let token = "<NextContinuationToken>t</NextContinuationToken>";
        for namespace in ["", " xmlns='http://doc.s3.amazonaws.com/2006-03-01'"] {
            let text = format!("<?xml version='1.0'?>\n<ListBucketResult{namespace}>{body}{token}</ListBucketResult>");
            let names = ["p/a&b", "p/d/", "p/e"].map(String::from).to_vec();
            assert_eq!(BucketPage::parse(&text), Ok(BucketPage { names, token: Some("t".into()) }));
            assert!(BucketPage::parse(&text.replace(token, "")).is_err());
            assert!((0..text.len()).all(|size| BucketPage::parse(&text[..size]).is_err()));
        }
        assert!(BucketPage::parse("<html><body>Sign in</body></html>").is_err());
    }
}
