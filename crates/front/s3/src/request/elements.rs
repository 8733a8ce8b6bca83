//! Elements that Amazon has added to its documents, and that `s3s` would skip or refuse.

use crate::call::parameter;
use crate::error::Result;
use hyper::Uri;
use s3s::dto::Tag;
use s3s::xml::{DeserializeContent, Deserializer};

#[derive(Default)]
pub struct NewElements {
    /// The `Tags` element of CreateBucket.
    pub bucket_tags: Vec<Tag>,
    /// The `BlockedEncryptionTypes` element of PutBucketEncryption.
    pub blocked_encryption: Option<Vec<String>>,
}

impl NewElements {
    /// Takes them out of a document that has no comments or CDATA sections.
    pub fn extract(uri: &Uri, document: &mut String) -> Result<Self> {
        let mut elements = Self::default();
        if parameter(uri, "encryption").is_some() {
            elements.blocked_encryption = take_list(document, "BlockedEncryptionTypes", "EncryptionType")?;
        } else if parameter(uri, "policy").is_none() && find_tag(document, "<CreateBucketConfiguration").is_some() {
            elements.bucket_tags = take_list(document, "Tags", "Tag")?.unwrap_or_default();
        }
        Ok(elements)
    }
}

/// Where the first tag that opens with `opening` starts and ends.
fn find_tag(xml: &str, opening: &str) -> Option<std::ops::Range<usize>> {
    let ends_name = |c: char| c == '>' || c == '/' || c.is_ascii_whitespace();
    let (start, _) = xml.match_indices(opening).find(|(at, _)| xml[at + opening.len()..].starts_with(ends_name))?;
    Some(start..start + xml[start..].find('>')? + 1)
}

fn take_list<T: for<'xml> DeserializeContent<'xml>>(
    xml: &mut String,
    list: &str,
    item: &str,
) -> Result<Option<Vec<T>>> {
    let Some(mut range) = find_tag(xml, &format!("<{list}")) else { return Ok(None) };
    if !xml[range.clone()].ends_with("/>") {
        let closing = find_tag(&xml[range.end..], &format!("</{list}"));
        range.end += closing.ok_or_else(|| fail!(MalformedXML, "the element {list} is not closed"))?.end;
    }
    let element: String = xml.drain(range).collect();
    let items = Deserializer::new(element.as_bytes()).named_element(list, |content| content.list_content(item));
    items.map(Some).map_err(|error| fail!(MalformedXML, "the element {list} is malformed: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_taken_out_of_its_document() {
        let take = |text: &str| {
            let mut xml = text.to_owned();
            let items = take_list::<String>(&mut xml, "L", "I").ok()?;
            Some(format!("{xml} {items:?}"))
        };
        assert_eq!(take("<LL>é<L a='b'> <I>&lt;</I></L ></LL>").unwrap(), r#"<LL>é</LL> Some(["<"])"#);
        assert_eq!(take("<R><L /></R>").unwrap(), "<R></R> Some([])");
        assert_eq!(take("<R/><L").unwrap(), "<R/><L None");
        assert_eq!(take("</L><L>"), None);
        assert_eq!(take("<L><I></L>"), None);
    }
}
