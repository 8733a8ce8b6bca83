//! Keeps aliases out of the guide, the console and the messages of all crates.

use super::ALIASES;
use memchr::memmem::Finder;
use std::path::Path;
use std::sync::LazyLock;

const PLACES: [&str; 5] = ["README.md", "packaging/README.md", "docs/guide", "web/src", "crates"];
/// Tests, and the files that must have the old names.
const EXEMPT: [&str; 5] = ["tests", "tests.rs", "aliases", "legacy_wording.rs", "audit.ts"];
/// The line by which an agent knows its own files, and a command that ends like an alias.
const EXEMPT_TEXTS: [&str; 2] = ["Change it with `cairn service add`.", "bucket get-config"];
/// What stands before a command. An alias that is an ordinary word counts only after the first two.
const LEADS: [&str; 3] = ["cairn ", "cairn(\"", "`"];

fn is_in_word(c: char) -> bool {
    c.is_alphanumeric() || "-_@".contains(c)
}

/// Whether an alias occurs anywhere in a text. `str::contains` is slow in an unoptimized test.
fn mentions_alias(text: &str) -> bool {
    static FINDERS: LazyLock<Vec<Finder<'static>>> =
        LazyLock::new(|| ALIASES.iter().map(|(_, alias)| Finder::new(*alias)).collect());
    FINDERS.iter().any(|finder| finder.find(text.as_bytes()).is_some())
}

/// The first alias that a line uses as a command.
fn alias_in(line: &str) -> Option<&'static str> {
    let uses = |alias: &&str| {
        let leads = if alias.contains([' ', '-']) { &LEADS[..] } else { &LEADS[..2] };
        let is_command = |(at, _): (usize, &str)| {
            let before = &line[..at];
            let after = &line[at + alias.len()..];
            let is_unique = alias.contains('-') && (before.is_empty() || before.ends_with(' '));
            (is_unique || leads.iter().any(|lead| before.ends_with(lead))) && !after.starts_with(is_in_word)
        };
        line.contains(alias) && line.match_indices(alias).any(is_command)
    };
    let is_exempt = || {
        EXEMPT_TEXTS.iter().any(|text| line.contains(text))
            || ALIASES.iter().any(|(name, alias)| line == format!("| `{name}` | `{alias}` |"))
    };
    ALIASES.iter().map(|(_, alias)| *alias).find(uses).filter(|_| !is_exempt())
}

fn search(path: &Path, found: &mut Vec<String>) {
    if EXEMPT.iter().any(|name| path.ends_with(name)) {
        return;
    }
    if path.is_dir() {
        path.read_dir().unwrap().for_each(|entry| search(&entry.unwrap().path(), found));
    } else if path.extension().is_some_and(|it| ["rs", "md", "ts", "tsx"].iter().any(|known| it == *known)) {
        let text = std::fs::read_to_string(path).unwrap();
        let code = text.split("\nmod tests {").next().unwrap_or_default();
        // Most files have none, and one search of each is much faster than one of each line.
        if mentions_alias(code) {
            let lines = code.lines().zip(1..).filter(|(line, _)| mentions_alias(line));
            let uses = lines.filter_map(|(line, number)| Some((alias_in(line)?, number)));
            found.extend(uses.map(|(alias, number)| format!("{}:{number}: {alias}", path.display())));
        }
    }
}

#[test]
fn the_guide_and_the_messages_use_the_names_that_the_help_shows() {
    for line in ["run `cairn rm-cs 1`", "cairn -c a make-mds -I", "see `volume info`", "cairn(\"clone -p\")"] {
        assert!(alias_in(line).is_some(), "{line}");
    }
    for line in ["`cairn cs delete`", "cairn-send-diskinfo@", "a `clone`", "| `cs delete` | `rm-cs` |"] {
        assert_eq!(alias_in(line), None, "{line}");
    }
    let mut found = Vec::new();
    PLACES.iter().for_each(|place| search(&Path::new("../../..").join(place), &mut found));
    assert!(found.is_empty(), "use the commands that `cairn help --all` gives for these aliases: {found:#?}");
}
