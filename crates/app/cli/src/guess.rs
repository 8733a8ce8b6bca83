//! Names the command that was probably meant by one that does not exist.

use crate::Cli;
use crate::tree::{find, operands, walk};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory};
use std::ffi::OsString;

/// A word that matches more commands than this gets no suggestion.
const GUESSES_MAX: usize = 4;
/// Our word, and the words of other tools for it. The first one that gives a command counts.
const SYNONYMS: &[(&str, &[&str])] = &[
    ("status", &["stat", "state", "health"]),
    ("stat", &["status", "state", "health", "info"]),
    ("space", &["df", "du"]),
    ("list", &["ls"]),
    ("show", &["info", "get", "describe", "inspect", "view", "status", "stat"]),
    ("create", &["add", "new", "make", "mk", "mkdir", "put"]),
    ("set", &["update", "edit", "modify", "change", "configure"]),
    ("delete", &["rm", "del", "remove", "destroy", "drop", "rmdir"]),
    ("cancel", &["delete", "rm", "stop", "kill", "abort"]),
    ("rename", &["mv"]),
    ("resize", &["grow", "extend", "expand", "shrink"]),
    ("rollback", &["revert"]),
    ("attach", &["map"]),
    ("detach", &["unmap"]),
    ("node", &["host", "machine"]),
    ("cs", &["osd", "server", "chunk-server"]),
    ("volume", &["vol", "image"]),
    ("snapshot", &["snap"]),
    ("directory", &["dir", "directories", "folder", "quota"]),
    ("policy", &["policies"]),
    ("event", &["log", "audit"]),
    ("config", &["setting", "parameter"]),
    ("job", &["task"]),
    ("replication", &["mirror"]),
];

/// Adds the commands that may be meant to the error about an unknown one.
pub fn advise(mut error: clap::Error, typed: &[OsString]) -> clap::Error {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }
    let root = Cli::command();
    let words: Vec<&str> = operands(typed, &root).filter_map(|index| typed[index].to_str()).collect();
    let guesses = guesses(&root, words.strip_prefix(&["help"]).unwrap_or(&words));
    if !guesses.is_empty() {
        let commands: Vec<String> = guesses.iter().map(|path| format!("`cairn {path}`")).collect();
        let tip = format!("did you mean {}?", commands.join(" or "));
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// The commands that `words` may stand for. A mere misspelling is left to the parser.
fn guesses(root: &Command, words: &[&str]) -> Vec<String> {
    let known = (0..words.len()).take_while(|at| find(root, &words[..=*at].join(" ")).is_some()).count();
    let (nouns, [word, rest @ ..]) = words.split_at(known) else { return Vec::new() };
    let noun = nouns.join(" ");
    let completed = |path: String| rest.first().and_then(|verb| below(root, &path, verb)).unwrap_or(path);
    // `volume rm`, `host list`
    if let Some(path) = below(root, &noun, word) {
        return vec![completed(path)];
    }
    // `list volumes`
    let swapped = rest.first().and_then(|other| below(root, &below(root, &noun, other)?, word));
    if let Some(path) = swapped {
        return vec![path];
    }
    // `snapshot restore` must not lead to `volume restore`, which takes a volume out of the trash.
    let word = if (noun.as_str(), *word) == ("snapshot", "restore") { &"rollback" } else { word };
    // `bucket list`, `snapshot rollback`
    let is_meant =
        |command: &Command| candidate_names(word).any(|it| it == command.get_name()) && !command.is_hide_set();
    let mut paths: Vec<String> = walk(root).into_iter().filter(|(_, it)| is_meant(it)).map(|(path, _)| path).collect();
    // A verb of an unrelated noun does something else. Only those of volumes also act on snapshots, and the reverse.
    let is_related = |path: &String| match noun.as_str() {
        "" => true,
        "snapshot" | "volume" => path.starts_with("volume ") || path.starts_with("snapshot"),
        _ => path.starts_with(&format!("{noun} ")),
    };
    paths.retain(is_related);
    if paths.len() > GUESSES_MAX { Vec::new() } else { paths.into_iter().map(completed).collect() }
}

/// The words of the command below `noun` that `word` stands for.
fn below(root: &Command, noun: &str, word: &str) -> Option<String> {
    let parent = find(root, noun)?;
    let name = candidate_names(word).find(|it| parent.find_subcommand(it).is_some_and(|it| !it.is_hide_set()))?;
    Some(format!("{noun} {name}").trim_start().to_owned())
}

/// The word itself, its singular, and our words for either.
fn candidate_names(word: &str) -> impl Iterator<Item = &str> {
    let forms = [word, word.strip_suffix('s').unwrap_or(word)];
    let synonyms = SYNONYMS.iter().filter(move |(_, others)| forms.iter().any(|form| others.contains(form)));
    forms.into_iter().chain(synonyms.map(|(ours, _)| *ours))
}

#[cfg(test)]
mod tests {
    use crate::invocation::tests::parse;

    #[test]
    fn a_wrong_guess_names_the_right_command() {
        for (line, meant) in [
            ("status", "stat"),
            ("bucket list", "s3 bucket list"),
            ("-c a buckets ls", "s3 bucket list"),
            ("host list", "node list"),
            ("help hosts", "node"),
            ("volume rm a", "volume delete"),
            ("snapshot rollback a@b", "volume rollback"),
            ("snapshot restore a@b", "volume rollback"),
            ("snapshot clone a@b", "volume clone"),
            ("volume snapshot create a b", "snapshot create"),
            ("list volumes", "volume list"),
            ("job kill 1", "job cancel"),
            ("s3 user rm a", "s3 user delete"),
        ] {
            let error = parse(line).err().unwrap().to_string();
            assert!(error.contains(&format!("did you mean `cairn {meant}`?")), "{line}: {error}");
        }
    }

    #[test]
    fn neither_an_alias_nor_the_verb_of_another_noun_is_suggested() {
        for line in ["make-css", "volume inf", "volume nothing", "user purge a"] {
            let error = parse(line).err().unwrap().to_string();
            assert!(!["'make-cs'", "'info'", "did you mean"].iter().any(|it| error.contains(it)), "{line}: {error}");
        }
    }
}
