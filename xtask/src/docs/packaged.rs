//! The pages that the packages ship. They have other paths than in the repository, and no source code beside them.

use super::page::Page;
use crate::package::{self, Result, write};
use std::path::{Path, PathBuf};

/// Paths in the repository, each with its path in the package's directory of docs.
const PLACES: [(&str, &str); 6] = [
    ("docs", ""),
    ("ARCHITECTURE.md", "ARCHITECTURE.md"),
    ("CHANGELOG.md", "CHANGELOG.md"),
    (INSTALLATION, "INSTALL.md"),
    ("packaging/grafana", "grafana"),
    ("packaging/prometheus", "prometheus"),
];
const INSTALLATION: &str = "packaging/README.md";

/// Copies the docs and the files for monitoring to `dir`.
pub fn install(root: &Path, dir: &Path) -> Result<()> {
    PLACES.iter().try_for_each(|(from, _)| install_path(root, Path::new(from), dir))
}

/// The page on installing, for a place from which the docs are at `to_docs`.
pub fn installation_page(root: &Path, to_docs: &Path) -> Result<String> {
    Ok(relinked(&Page::read(root, Path::new(INSTALLATION))?, to_docs))
}

fn install_path(root: &Path, path: &Path, dir: &Path) -> Result<()> {
    let source = root.join(path);
    if source.is_dir() {
        return package::names_in(&source)?.iter().try_for_each(|name| install_path(root, &path.join(name), dir));
    }
    let place = place_of(path).expect("it is below one of the places");
    if path.extension().is_none_or(|extension| extension != "md") {
        return package::install(&source, &dir.join(place), 0o644);
    }
    let to_docs: PathBuf = place.iter().skip(1).map(|_| "..").collect();
    write(&dir.join(place), &relinked(&Page::read(root, path)?, &to_docs))
}

fn place_of(path: &Path) -> Option<PathBuf> {
    PLACES.iter().find_map(|(from, to)| {
        let rest = path.strip_prefix(from).ok()?;
        Some(Path::new(to).iter().chain(rest).collect())
    })
}

/// A link to a file that is not shipped becomes text.
fn relinked(page: &Page, to_docs: &Path) -> String {
    let mut text = page.text.clone();
    for link in page.links.iter().rev() {
        let Some((opening, _)) = page.text[link.span.clone()].rsplit_once("](") else { continue };
        let anchor = link.anchor.as_ref().map(|anchor| format!("#{anchor}")).unwrap_or_default();
        let replacement = match place_of(&link.target) {
            Some(place) => format!("{opening}]({}{anchor})", to_docs.join(place).display()),
            None => opening.trim_start_matches(['!', '[']).to_owned(),
        };
        text.replace_range(link.span.clone(), &replacement);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_follow_their_files_and_those_to_sources_become_text() {
        let text = "[a](../../packaging/README.md#units), ![b](b.png), [`c`](../../crates/c.rs)";
        let page = Page::parse(Path::new("docs/guide/a.md"), text.to_owned());
        assert_eq!(relinked(&page, Path::new("..")), "[a](../INSTALL.md#units), ![b](../guide/b.png), `c`");
    }

    #[test]
    fn no_shipped_page_has_a_dead_link() {
        let dir = tempfile::tempdir().unwrap();
        install(&crate::root(), dir.path()).unwrap();
        let pages: Vec<_> = crate::tracked(&crate::root(), ".md").iter().filter_map(|path| place_of(path)).collect();
        assert!(pages.contains(&PathBuf::from("guide/README.md")));
        for path in pages {
            for link in Page::read(dir.path(), &path).unwrap().links {
                assert!(dir.path().join(&link.target).exists(), "{}: {}", path.display(), link.target.display());
            }
        }
    }
}
