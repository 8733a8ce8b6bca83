//! The headings of a Markdown page, and its links into the repository.

use pulldown_cmark::{Event, HeadingLevel, LinkType, Options, Parser, Tag, TagEnd};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Component, Path, PathBuf};

#[derive(Default)]
pub struct Page {
    pub text: String,
    pub title: String,
    pub anchors: BTreeSet<String>,
    pub links: Vec<Link>,
}

pub struct Link {
    /// The path from the root of the repository.
    pub target: PathBuf,
    pub anchor: Option<String>,
    /// Its bytes in the page.
    pub span: Range<usize>,
    /// The headings of the second and third level above it, or empty.
    pub section: String,
    pub subsection: String,
    /// An item of a list begins with it.
    pub is_list_item: bool,
}

impl Page {
    pub fn read(root: &Path, path: &Path) -> Result<Self, String> {
        let text = std::fs::read_to_string(root.join(path)).map_err(crate::package::failed("read", path))?;
        Ok(Self::parse(path, text))
    }

    pub fn parse(path: &Path, text: String) -> Self {
        let mut page = Self::default();
        let mut heading = String::new();
        let mut section = String::new();
        let mut subsection = String::new();
        for (event, span) in Parser::new_ext(&text, Options::ENABLE_TABLES).into_offset_iter() {
            match event {
                Event::Start(Tag::Heading { .. }) => heading.clear(),
                Event::Text(words) | Event::Code(words) => heading.push_str(&words),
                Event::End(TagEnd::Heading(level)) => {
                    page.add_anchor(&heading);
                    match level {
                        HeadingLevel::H1 => page.title.clone_from(&heading),
                        HeadingLevel::H2 => {
                            section.clone_from(&heading);
                            subsection.clear();
                        }
                        HeadingLevel::H3 => subsection.clone_from(&heading),
                        _ => {}
                    }
                }
                Event::Start(Tag::Link { link_type, dest_url, .. } | Tag::Image { link_type, dest_url, .. }) => {
                    if link_type == LinkType::Email || dest_url.contains(':') {
                        continue;
                    }
                    let mut parts = dest_url.splitn(2, '#');
                    page.links.push(Link {
                        target: resolve(path, parts.next().unwrap_or_default()),
                        anchor: parts.next().map(str::to_owned),
                        section: section.clone(),
                        subsection: subsection.clone(),
                        is_list_item: text[..span.start].ends_with("\n- "),
                        span,
                    });
                }
                _ => {}
            }
        }
        Self { text, ..page }
    }

    pub fn line_of(&self, link: &Link) -> usize {
        self.text[..link.span.start].matches('\n').count() + 1
    }

    /// Names a heading as forges and mdBook do.
    fn add_anchor(&mut self, heading: &str) {
        let mut name = heading.to_lowercase().replace(' ', "-");
        name.retain(|character| character.is_alphanumeric() || "-_".contains(character));
        let mut anchor = name.clone();
        let mut repeat_count = 0;
        while !self.anchors.insert(anchor) {
            repeat_count += 1;
            anchor = format!("{name}-{repeat_count}");
        }
    }
}

fn resolve(page: &Path, destination: &str) -> PathBuf {
    let mut target = page.to_owned();
    if !destination.is_empty() {
        target.pop();
    }
    for part in Path::new(destination).components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir if target.file_name().is_some() => _ = target.pop(),
            other => target.push(other),
        }
    }
    target
}
