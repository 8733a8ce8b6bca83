//! The order of a listing of versions, which clients take for the history of each key.
//!
//! `s3s` writes all delete markers before all versions, so its document is rearranged.

use hyper::Response;
use s3s::Body;

/// The kind of an entry of the listing.
#[derive(Clone, Copy)]
pub enum Entry {
    Version,
    DeleteMarker,
}

/// The entries by key and newest first. It travels as an extension of the response.
#[derive(Clone)]
pub struct History(pub Vec<Entry>);

/// Removes the run of elements with this name from a document, and returns them. Text has no `<`, which is escaped.
fn extract(xml: &mut String, name: &str) -> std::vec::IntoIter<String> {
    let opening = format!("<{name}>");
    let closing = format!("</{name}>");
    let run = xml.find(&opening).zip(xml.rfind(&closing)).map_or(0..0, |(first, last)| first..last + closing.len());
    let elements: Vec<String> = xml.drain(run).as_str().split_inclusive(&closing).map(str::to_owned).collect();
    elements.into_iter()
}

/// Puts the entries of a response in the order of its [`History`], if it has one.
pub fn interleave(response: &mut Response<Body>) {
    let Some(History(entries)) = response.extensions_mut().remove::<History>() else { return };
    let mut xml = crate::service::text_of(response);
    let mut versions = extract(&mut xml, "Version");
    let mut markers = extract(&mut xml, "DeleteMarker");
    let element = |entry| match entry {
        Entry::Version => versions.next(),
        Entry::DeleteMarker => markers.next(),
    };
    let ordered: Option<String> = entries.into_iter().map(element).collect();
    let end = xml.rfind("</").expect("a listing has a root element");
    xml.insert_str(end, &ordered.expect("a listing has an element for each entry"));
    *response.body_mut() = xml.into();
}
