//! `cairn --help` and `cairn help --all`: the commands under headings.

use crate::aliases::{self, ALIASES};
use crate::{Cli, tree};
use clap::builder::CommandExt;
use clap::{Arg, ArgAction, Command, CommandFactory};
use std::ffi::OsString;

const WIDTH: usize = 80;
const COMMON_HEADING: &str = "Common commands";
/// These come first in the help of a noun.
const VERBS: [&str; 5] = ["list", "show", "create", "set", "delete"];
const FOOTER: &str = "Most nouns take list, show, create, set and delete: `cairn volume list`.\n\
                      `cairn help COMMAND` describes one command, and `cairn help --all` lists all.";

/// Where the overview has a command of the top level. Each declares it, and they are listed in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heading {
    /// Among the common commands, with this short description.
    Common(&'static str),
    /// The command is listed under this heading.
    More(&'static str),
}

impl CommandExt for Heading {}

/// The tree of commands as the help shows it.
pub fn tree() -> Command {
    aliases::mention(verbs_first(Cli::command()))
}

fn verbs_first(command: Command) -> Command {
    command.mut_subcommands(|inner| {
        let rank = VERBS.iter().position(|verb| *verb == inner.get_name());
        let order = rank.unwrap_or(VERBS.len() + inner.get_display_order());
        verbs_first(inner.display_order(order))
    })
}

/// Replaces the help of the root with one that fits a screen and a half.
pub fn with_overview(root: Command) -> Command {
    let common = common(&root).map(|(it, about)| it.clone().about(about).long_about(None));
    let names = |commands: &[&Command]| commands.iter().map(|it| it.get_name()).collect::<Vec<_>>().join(", ");
    let more = groups(&root).into_iter().map(|(heading, commands)| Command::new(heading).about(names(&commands)));
    let options = Command::new("cairn").version(env!("CARGO_PKG_VERSION")).args(root.get_arguments().cloned());
    // The parser's own flag would promise a longer form.
    let help = Arg::new("help").short('h').long("help").action(ArgAction::Help).help("Print help");
    let options = options.disable_help_flag(true).arg(help.display_order(root.get_arguments().count()));
    let style = *root.get_styles().get_usage();
    let text = [
        "Cairn pools the disks of ordinary servers into volumes, files and objects.".to_owned(),
        format!("{style}Usage:{style:#} cairn [OPTIONS] <COMMAND>"),
        section(COMMON_HEADING, listing(common), "{subcommands}"),
        section("More commands", listing(more), "{subcommands}"),
        section("Options", options, "{options}"),
        FOOTER.to_owned(),
    ];
    root.override_help(text.join("\n\n"))
}

/// True for `cairn help --all`. The parser's own `help` takes no options.
pub fn is_request_for_all(words: &[OsString]) -> bool {
    let [before @ .., help, all] = words else { return false };
    help == "help" && all == "--all" && tree::operands(words, &Cli::command()).next() == Some(before.len())
}

/// Prints every command with its verbs, and then the aliases.
pub fn print_all() {
    let root = tree();
    let common = common(&root).map(|(command, _)| command).collect();
    let entry = |command: &Command| {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        command.clone().about([about, verbs(command).join(", ")].join("\n").trim_end().to_owned())
    };
    let groups = [(COMMON_HEADING, common)].into_iter().chain(groups(&root));
    let mut sections: Vec<_> = groups.map(|(heading, all)| (heading, listing(all.into_iter().map(entry)))).collect();
    let mut aliases = ALIASES.to_vec();
    aliases.sort_by_key(|(_, alias)| *alias);
    sections.push(("Aliases", listing(aliases.into_iter().map(|(name, alias)| Command::new(alias).about(name)))));
    let texts: Vec<_> = sections.into_iter().map(|(heading, all)| section(heading, all, "{subcommands}")).collect();
    // Without its styles.
    println!("{}", clap::builder::StyledStr::from(texts.join("\n\n")));
}

/// The listed commands that are not common, by heading.
fn groups(root: &Command) -> Vec<(&'static str, Vec<&Command>)> {
    let mut groups: Vec<(&'static str, Vec<&Command>)> = Vec::new();
    for command in root.get_subcommands().filter(|it| !it.is_hide_set()) {
        let Heading::More(heading) = *command.get().unwrap_or(&Heading::More("Other")) else { continue };
        match groups.iter_mut().find(|(other, _)| *other == heading) {
            Some((_, commands)) => commands.push(command),
            None => groups.push((heading, vec![command])),
        }
    }
    groups
}

/// The common commands, with their short descriptions.
fn common(root: &Command) -> impl Iterator<Item = (&Command, &'static str)> {
    root.get_subcommands().filter_map(|command| match command.get()? {
        Heading::Common(about) => Some((command, *about)),
        Heading::More(_) => None,
    })
}

/// The listed verbs of a noun. A noun below it has its own in parentheses.
fn verbs(noun: &Command) -> Vec<String> {
    let mut all: Vec<_> = noun.get_subcommands().filter(|it| !it.is_hide_set()).collect();
    all.sort_by_key(|it| it.get_display_order());
    let word = |it: &Command| {
        if it.has_subcommands() {
            format!("{} ({})", it.get_name(), verbs(it).join(", "))
        } else {
            it.get_name().to_owned()
        }
    };
    all.into_iter().map(word).collect()
}

/// A command whose help lists these entries in their order.
fn listing(entries: impl Iterator<Item = Command>) -> Command {
    let entries = entries.enumerate().map(|(index, entry)| entry.display_order(index));
    Command::new("cairn").disable_help_subcommand(true).subcommands(entries)
}

fn section(heading: &str, command: Command, template: &'static str) -> String {
    let style = *command.get_styles().get_header();
    let body = command.term_width(WIDTH).help_template(template).render_help();
    format!("{style}{heading}:{style:#}\n{}", body.ansi().to_string().trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_a_heading() {
        for command in tree().get_subcommands().filter(|it| !it.is_hide_set()) {
            assert!(command.get::<Heading>().is_some(), "`{}` needs a heading", command.get_name());
        }
    }

    #[test]
    fn a_command_without_a_heading_is_listed_all_the_same() {
        let help = with_overview(tree().subcommand(Command::new("novel"))).render_help().to_string();
        assert!(help.lines().any(|line| line.split_whitespace().eq(["Other", "novel"])), "{help}");
    }
}
