//! The documentation: the gate's checks of its links and its length, and `cargo xtask docs`, which builds the site.

pub mod packaged;
mod page;
mod site;

pub use site::run;

use page::{Link, Page};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const GUIDE: &str = "docs/guide";
const GUIDE_INDEX: &str = "docs/guide/README.md";
/// The heading in the index under which the pages of the first hour stand.
const TUTORIALS: &str = "Tutorials";
const GUIDE_WORDS_MAX: usize = 75_000;
const TUTORIAL_WORDS_MAX: usize = 6_000;

/// The files of the repository, by their paths from its root.
struct Tree {
    files: BTreeSet<PathBuf>,
    pages: BTreeMap<PathBuf, Page>,
}

/// Gives a line for each dead link, and for each way in which the guide is too long or its index incomplete.
pub fn check(root: &Path) -> Vec<String> {
    match Tree::read(root) {
        Ok(tree) => [tree.dead_links(), tree.guide_problems()].concat(),
        Err(why) => vec![why],
    }
}

impl Tree {
    fn read(root: &Path) -> Result<Self, String> {
        let mut pages = BTreeMap::new();
        for path in crate::tracked(root, ".md") {
            pages.insert(path.clone(), Page::read(root, &path)?);
        }
        if !pages.contains_key(Path::new(GUIDE_INDEX)) {
            return Err(format!("git does not list {GUIDE_INDEX}"));
        }
        Ok(Self { files: crate::tracked(root, "").into_iter().collect(), pages })
    }

    fn dead_links(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (path, page) in &self.pages {
            for link in &page.links {
                if let Err(why) = self.follow(link) {
                    problems.push(format!("{}:{}: dead link: {why}", path.display(), page.line_of(link)));
                }
            }
        }
        problems
    }

    fn follow(&self, link: &Link) -> Result<(), String> {
        // The first file of a directory sorts right after it.
        let next = self.files.range(link.target.clone()..).next();
        if !next.is_some_and(|file| file.starts_with(&link.target)) {
            return Err(format!("{} is not in the repository", link.target.display()));
        }
        if let Some(anchor) = &link.anchor
            && let Some(page) = self.pages.get(&link.target)
            && !page.anchors.contains(anchor)
        {
            return Err(format!("{} has no heading #{anchor}", link.target.display()));
        }
        Ok(())
    }

    /// The links by which the index of the guide lists its pages.
    fn guide_contents(&self) -> impl Iterator<Item = &Link> {
        let links = self.pages[Path::new(GUIDE_INDEX)].links.iter();
        links.filter(|link| link.is_list_item && self.pages.contains_key(&link.target))
    }

    fn guide_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let mut guide_words = 0;
        let mut tutorial_words = 0;
        for (path, page) in self.pages.iter().filter(|(path, _)| path.starts_with(GUIDE)) {
            let words = page.text.split_whitespace().count();
            guide_words += words;
            match self.guide_contents().find(|link| link.target == *path) {
                Some(link) if link.section == TUTORIALS => tutorial_words += words,
                None if path != GUIDE_INDEX => problems.push(format!("{GUIDE_INDEX} does not list {}", path.display())),
                _ => {}
            }
        }
        if guide_words > GUIDE_WORDS_MAX {
            problems.push(format!("the guide has {guide_words} words, and may have {GUIDE_WORDS_MAX}"));
        }
        if tutorial_words > TUTORIAL_WORDS_MAX {
            problems.push(format!("the tutorials have {tutorial_words} words, and may have {TUTORIAL_WORDS_MAX}"));
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn tree(pages: &[(&str, &str)]) -> Tree {
        let mut tree = Tree { files: BTreeSet::from(["src/lib.rs".into()]), pages: BTreeMap::new() };
        for &(path, text) in pages {
            tree.files.insert(path.into());
            tree.pages.insert(path.into(), Page::parse(Path::new(path), text.to_owned()));
        }
        tree
    }

    #[test]
    fn a_link_needs_its_file_and_its_heading() {
        let alive = "[a](b.md#2-run-cs-show) [b](b.md#limits-1) [c](../src) [d](https://example.org) `[e](code.md)`";
        let dead = "[a](b.md#comment)\n![b](gone.svg)\n[c](../../src)\n[d](#limits)";
        let headings = "# 2. Run `cs show`\n## Limits\n## Limits\n```sh\n# comment\n```";
        let tree = tree(&[("docs/alive.md", alive), ("docs/dead.md", dead), ("docs/b.md", headings)]);
        let expected = [
            "docs/dead.md:1: dead link: docs/b.md has no heading #comment",
            "docs/dead.md:2: dead link: docs/gone.svg is not in the repository",
            "docs/dead.md:3: dead link: ../src is not in the repository",
            "docs/dead.md:4: dead link: docs/dead.md has no heading #limits",
        ];
        assert_eq!(tree.dead_links(), expected);
    }

    #[test]
    fn a_long_guide_and_an_unlisted_page_are_reported() {
        let long = "word ".repeat(40_000);
        let index = "## Tutorials\n- [A](a.md)";
        let tree = tree(&[(GUIDE_INDEX, index), ("docs/guide/a.md", &long), ("docs/guide/b.md", &long)]);
        let expected = [
            "docs/guide/README.md does not list docs/guide/b.md",
            "the guide has 80004 words, and may have 75000",
            "the tutorials have 40000 words, and may have 6000",
        ];
        assert_eq!(tree.guide_problems(), expected);
    }
}
