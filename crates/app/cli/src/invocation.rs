//! Reads a command line.

use crate::mounted_paths::{self, Translations};
use crate::{Cli, aliases, audit, guess, help};
use cairn_command::audit::Change;
use cairn_command::facts::Facts;
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use std::ffi::OsString;

/// A command line that has been understood.
pub struct Invocation {
    pub cli: Cli,
    pub matches: ArgMatches,
    /// What the command declares.
    pub facts: Facts,
    /// With these arguments, standard output is data.
    pub writes_data: bool,
    /// Its audit event, unless it only reads.
    pub change: Option<Change>,
    /// The words as every release understands them, with the program first.
    pub words: Vec<OsString>,
    /// The arguments that name directories of the cluster.
    pub directories: Vec<String>,
    /// The command may delete or replace what those name.
    pub is_destructive: bool,
}

impl Invocation {
    /// The first word is the program. The error may also be the help that was asked for.
    pub fn parse(typed: &[OsString]) -> Result<Self, clap::Error> {
        let mut root = Cli::command();
        let words = aliases::expand(typed, &root);
        let matches = root.try_get_matches_from_mut(&words).map_err(|error| refusal(typed).unwrap_or(error))?;
        let mut command = &root;
        let mut arguments = &matches;
        while let Some((name, inner)) = arguments.subcommand() {
            command = command.find_subcommand(name).expect("the parser has found it");
            arguments = inner;
        }
        let facts = command.get::<Facts>().copied().unwrap_or_default();
        Ok(Self {
            cli: Cli::from_arg_matches(&matches)?,
            facts,
            writes_data: (facts.writes_data)(arguments),
            change: audit::change_of(typed, &facts, command, arguments),
            words,
            directories: mounted_paths::directories_of(command, arguments),
            is_destructive: matches!(command.get_name(), "delete" | "restore"),
            matches,
        })
    }

    /// Reads the line again, with other paths for its directories.
    pub fn translated(&self, translations: &Translations) -> Result<ArgMatches, clap::Error> {
        with_translations(Cli::command(), translations).try_get_matches_from(&self.words)
    }
}

fn with_translations(command: clap::Command, translations: &Translations) -> clap::Command {
    command.mut_args(|arg| translations.apply_to(arg)).mut_subcommands(|inner| with_translations(inner, translations))
}

/// The help or the usage error of a line, in the words that were typed. The tree for it takes longer to build.
fn refusal(typed: &[OsString]) -> Option<clap::Error> {
    let root = help::tree();
    let root = if aliases::is_named(typed, &root) { aliases::graft(root, true) } else { root };
    let error = help::with_overview(root).try_get_matches_from(typed).err()?;
    Some(guess::advise(error, typed))
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::tree::walk;

    pub fn words(line: &str) -> Vec<OsString> {
        ["cairn"].into_iter().chain(line.split(' ')).map(OsString::from).collect()
    }

    pub fn parse(line: &str) -> Result<Invocation, clap::Error> {
        Invocation::parse(&words(line))
    }

    #[test]
    fn what_can_be_created_can_be_listed_shown_and_deleted() {
        for (path, noun) in walk(&Cli::command()) {
            let has = |verb: &str| noun.find_subcommand(verb).is_some();
            assert!(!["info", "add", "remove"].into_iter().any(has), "{path} needs show, create or delete instead");
            assert!(!has("list") || has("show"), "{path} needs show");
            assert!(!has("create") || (has("list") && has("delete")), "{path}");
        }
    }
}
