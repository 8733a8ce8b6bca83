//! The commands as people type them: a noun, and `list`, `show`, `create`, `set` or `delete`.
//!
//! [`Verb`](crate::Verb) defines each operation once. The tables in [`names`] and [`things`] graft further names onto
//! its tree, from which help, usage errors, completions and man pages are made. [`parse`] translates such a name back,
//! so that the audit log, the guards of a bridge and members of an earlier release see only the names of `Verb`.

pub mod names;
#[cfg(test)]
mod tests;
pub mod things;
mod view;

pub use view::View;

use crate::{Cli, help};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, CommandFactory, FromArgMatches};
use names::{ALIASES, NOUNS, Preset, SHORTHANDS, Shorthand};
use std::ffi::OsString;
use things::{THINGS, Thing};

/// These come first in the help of a noun.
const VERBS: [&str; 5] = ["list", "show", "create", "set", "delete"];
/// The id of the argument of a [`Thing`]'s `show`.
const WANTED: &str = "wanted";

/// A command line that has been understood.
pub struct Invocation {
    /// The arguments in the names of `Verb`, with the program first. `matches` and `cli` are made from them.
    pub words: Vec<OsString>,
    pub matches: ArgMatches,
    pub cli: Cli,
    /// What to print instead of the output of `cli`, which is then JSON.
    pub view: Option<View>,
    /// Whether `-o json` was given.
    pub is_json: bool,
}

/// Every command under each of its names.
pub fn tree() -> Command {
    let verbs = Cli::command();
    let copy = |path: &str| find(&verbs, path).expect("the tables name commands that exist").clone();
    let mut root = verbs.clone();
    for (path, about) in NOUNS {
        root = graft(root, path, Command::new("").about(*about).subcommand_required(true).arg_required_else_help(true));
    }
    for (path, alias) in ALIASES {
        root = graft(root, path, copy(alias).after_help(format!("Alias: cairn {alias}")));
    }
    for shorthand in SHORTHANDS {
        root = graft(root, shorthand.name, preset(copy(shorthand.command), shorthand));
    }
    for thing in THINGS {
        let source = copy(thing.source.split(" -").next().unwrap_or_default());
        let noun = find_mut(&mut root, thing.noun);
        *noun = with_views(std::mem::take(noun), thing, &source);
    }
    verbs_first(root)
}

/// The tree as the help shows it: without the aliases, which work all the same.
pub fn listed_tree() -> Command {
    let mut root = tree();
    for (_, alias) in ALIASES {
        let command = find_mut(&mut root, alias);
        *command = std::mem::take(command).hide(true);
    }
    root
}

/// Reads a command line, whose first word is the program.
pub fn parse(typed: &[OsString]) -> Result<Invocation, clap::Error> {
    // Grafting takes longer than most commands. Help and errors come from the whole tree.
    let verbs = Cli::command();
    if !is_grafted(typed, &verbs)
        && let Ok(matches) = verbs.try_get_matches_from(typed)
    {
        let (cli, words) = (Cli::from_arg_matches(&matches)?, typed.to_vec());
        return Ok(Invocation { is_json: cli.output == crate::Output::Json, cli, words, matches, view: None });
    }
    let root = listed_tree();
    let globals: Vec<Arg> = root.get_arguments().cloned().collect();
    let matches = help::with_overview(root).try_get_matches_from(typed)?;
    let is_json = matches.get_one("output") == Some(&crate::Output::Json);
    let (path, leaf) = command_of(&matches);
    let thing = path.rsplit_once(' ').and_then(|(noun, verb)| {
        THINGS.iter().find(|it| it.noun == noun && (verb == "show" || (verb == "list" && !it.columns.is_empty())))
    });
    let view = thing.map(|thing| View { thing, wanted: leaf.try_get_one(WANTED).ok().flatten().cloned() });
    let words = match (thing, expansion(&path)) {
        (Some(thing), _) => source_words(&typed[0], thing, &globals, &matches),
        (None, Some(expansion)) => replace_command(typed, &globals, path.split(' ').count(), &expansion),
        (None, None) => typed.to_vec(),
    };
    let matches = if words == typed { matches } else { Cli::command().try_get_matches_from(&words)? };
    Ok(Invocation { cli: Cli::from_arg_matches(&matches)?, words, matches, view, is_json })
}

/// Whether the line begins with a command of the tables.
fn is_grafted(typed: &[OsString], verbs: &Command) -> bool {
    let globals: Vec<Arg> = verbs.get_arguments().cloned().collect();
    let words: Vec<_> = operands(typed, &globals).map(|index| typed[index].to_string_lossy()).collect();
    let begins_with = |path: &str| path.split(' ').enumerate().all(|(at, it)| words.get(at).is_some_and(|w| w == it));
    let views = |thing: &Thing| {
        let verb = words.get(thing.noun.split(' ').count());
        begins_with(thing.noun) && verb.is_some_and(|it| it == "show" || (it == "list" && !thing.columns.is_empty()))
    };
    let mut names = NOUNS.iter().chain(ALIASES).map(|it| it.0).chain(SHORTHANDS.iter().map(|it| it.name));
    names.any(begins_with) || THINGS.iter().any(views)
}

/// The words of the command, such as `volume list`, and its arguments.
pub fn command_of(matches: &ArgMatches) -> (String, &ArgMatches) {
    let (mut path, mut leaf) = (Vec::new(), matches);
    while let Some((name, inner)) = leaf.subcommand() {
        path.push(name);
        leaf = inner;
    }
    (path.join(" "), leaf)
}

/// The indexes of the words that are neither one of the `options` nor its value.
pub fn operands<'a>(words: &'a [OsString], options: &'a [Arg]) -> impl Iterator<Item = usize> + 'a {
    let with_value = || options.iter().filter(|it| it.get_action().takes_values());
    let mut is_value = false;
    (1..words.len()).filter(move |index| {
        if std::mem::take(&mut is_value) {
            return false;
        }
        let word = words[*index].to_string_lossy();
        let Some(option) = word.strip_prefix('-') else { return true };
        is_value = match option.strip_prefix('-') {
            Some(long) => with_value().any(|it| it.get_long() == Some(long)),
            // In `-Mc`, the value is the next word, and in `-Mcx` the rest of this one.
            None => {
                option.find(|short| with_value().any(|it| it.get_short() == Some(short))) == option.len().checked_sub(1)
            }
        };
        false
    })
}

pub fn find<'a>(root: &'a Command, path: &str) -> Option<&'a Command> {
    path.split_whitespace().try_fold(root, |command, word| command.find_subcommand(word))
}

fn find_mut<'a>(root: &'a mut Command, path: &str) -> &'a mut Command {
    let found = path.split_whitespace().try_fold(root, |command, word| command.find_subcommand_mut(word));
    found.expect("the tables name commands that exist")
}

fn graft(mut root: Command, path: &'static str, command: Command) -> Command {
    let (noun, name) = path.rsplit_once(' ').unwrap_or(("", path));
    let parent = find_mut(&mut root, noun);
    *parent = std::mem::take(parent).subcommand(command.name(name).display_order(None));
    root
}

fn preset(command: Command, shorthand: &Shorthand) -> Command {
    command.about(shorthand.about).long_about(None).mut_args(|arg| match shorthand.option {
        Preset::Requires(id) if arg.get_id() == id => arg.required(true),
        Preset::Implies("-p") if arg.get_id() == "path" => arg.help("Path of the directory inside the cluster"),
        Preset::Implies(word) => {
            let name = word.trim_start_matches('-').split('=').next();
            let is_implied = arg.get_long() == name || arg.get_short().map(String::from).as_deref() == name;
            if is_implied { arg.hide(true) } else { arg }
        }
        _ => arg,
    })
}

fn with_views(noun: Command, thing: &Thing, source: &Command) -> Command {
    let Thing { label, argument, keys, .. } = thing;
    let fields = keys.replace("policy.", "").replace(' ', " or ").replace('_', " ");
    let wanted = Arg::new(WANTED).value_name(*argument).required(true).help(format!("Its {fields}"));
    let about = if thing.is_shared { format!("Shows each {label} that matches") } else { format!("Shows one {label}") };
    let mut show = Command::new("show").about(about).arg(wanted);
    // Backups are listed for one target at a time.
    if thing.noun == "backup" {
        show = show.args(source.get_arguments().filter(|it| it.get_id() == "target").cloned());
    }
    let list = (!thing.columns.is_empty()).then(|| Command::new("list").about(format!("Lists the {label}s")));
    noun.subcommand(show).subcommands(list)
}

fn verbs_first(command: Command) -> Command {
    command.mut_subcommands(|inner| {
        let rank = VERBS.iter().position(|verb| *verb == inner.get_name());
        let order = rank.unwrap_or(VERBS.len() + inner.get_display_order());
        verbs_first(inner.display_order(order))
    })
}

/// The words for which a command stands, unless `Verb` has it.
fn expansion(path: &str) -> Option<Vec<&'static str>> {
    if let Some((_, alias)) = ALIASES.iter().find(|(name, _)| *name == path) {
        return Some(alias.split(' ').collect());
    }
    let shorthand = SHORTHANDS.iter().find(|it| it.name == path)?;
    let implied = if let Preset::Implies(word) = shorthand.option { Some(word) } else { None };
    Some(shorthand.command.split(' ').chain(implied).collect())
}

/// Replaces the `count` words of the command. Global options may stand between them, and end up in front.
fn replace_command(typed: &[OsString], globals: &[Arg], count: usize, expansion: &[&str]) -> Vec<OsString> {
    let indexes: Vec<usize> = operands(typed, globals).take(count).collect();
    let end = indexes.last().map_or(typed.len(), |last| last + 1);
    let before = (0..end).filter(|index| !indexes.contains(index)).map(|index| typed[index].clone());
    before.chain(expansion.iter().map(OsString::from)).chain(typed[end..].iter().cloned()).collect()
}

/// The command line that lists a thing as JSON, with the options that were given.
fn source_words(program: &OsString, thing: &Thing, globals: &[Arg], matches: &ArgMatches) -> Vec<OsString> {
    let mut words = vec![program.clone(), "--output=json".into()];
    let option = |long: &str, value: &std::ffi::OsStr| [format!("--{long}=").as_ref(), value].into_iter().collect();
    for arg in globals.iter().filter(|it| it.get_id() != "output") {
        let (id, long) = (arg.get_id().as_str(), arg.get_long().expect("global options have long names"));
        match arg.get_action().takes_values() {
            _ if matches.value_source(id) != Some(ValueSource::CommandLine) => {}
            true => words.extend(matches.get_raw(id).into_iter().flatten().map(|value| option(long, value))),
            false => words.push(format!("--{long}").into()),
        }
    }
    words.extend(thing.source.split(' ').map(OsString::from));
    let target = command_of(matches).1.try_get_raw("target").ok().flatten();
    words.extend(target.into_iter().flatten().map(|value| -> OsString { option("target", value) }));
    words
}
