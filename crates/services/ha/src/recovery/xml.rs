//! The elements of an XML document with their places in its text, so that an edit leaves the rest as it is.

use quick_xml::events::{BytesStart, Event};
use std::collections::BTreeMap;
use std::ops::Range;

const DEPTH_MAX: usize = 32;

pub struct Element {
    pub name: String,
    /// From its start tag to the end of its end tag.
    pub span: Range<usize>,
    pub text: String,
    pub children: Vec<Element>,
    attributes: BTreeMap<String, String>,
}

impl Element {
    /// The root of a well-formed document without a document type.
    pub fn parse(text: &str) -> Option<Self> {
        // The reader does not count a byte order mark in its positions.
        text.strip_prefix('<')?;
        let mut reader = quick_xml::Reader::from_str(text);
        let mut open = Vec::<Self>::new();
        while open.len() <= DEPTH_MAX {
            let start = reader.buffer_position() as usize;
            let mut closed = match reader.read_event().ok()? {
                Event::Start(tag) => {
                    open.push(Self::new(&tag, start)?);
                    continue;
                }
                Event::Text(part) if !open.is_empty() => {
                    open.last_mut()?.text.push_str(part.trim());
                    continue;
                }
                Event::Empty(tag) => Self::new(&tag, start)?,
                Event::End(_) => open.pop()?,
                Event::Eof | Event::DocType(_) => return None,
                _ => continue,
            };
            closed.span.end = reader.buffer_position() as usize;
            match open.last_mut() {
                Some(parent) => parent.children.push(closed),
                None => return Some(closed),
            }
        }
        None
    }

    fn new(tag: &BytesStart<'_>, start: usize) -> Option<Self> {
        let mut attributes = BTreeMap::new();
        for attribute in tag.attributes() {
            let attribute = attribute.ok()?;
            let value = quick_xml::escape::unescape(&attribute.value).ok()?.into_owned();
            attributes.insert(attribute.key.as_ref().to_owned(), value);
        }
        Some(Self {
            name: tag.name().as_ref().to_owned(),
            span: start..start,
            text: String::new(),
            children: Vec::new(),
            attributes,
        })
    }

    pub fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes.get(name).map(String::as_str)
    }

    pub fn child(&self, name: &str) -> Option<&Self> {
        self.children.iter().find(|it| it.name == name)
    }

    /// The children of the children with this name.
    pub fn below<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Self> {
        self.children.iter().filter(move |it| it.name == name).flat_map(|it| &it.children)
    }
}

/// Replaces elements of which none contains another.
pub fn replace(text: &str, mut edits: Vec<(&Element, String)>) -> String {
    edits.sort_by_key(|(element, _)| std::cmp::Reverse(element.span.start));
    let mut text = text.to_owned();
    edits.into_iter().for_each(|(element, new)| text.replace_range(element.span.clone(), &new));
    text
}
