//! `cairn --help` and `cairn help --all`: the commands under headings.

use crate::spelling::{self, names::ALIASES};
use clap::{Arg, ArgAction, Command};
use std::ffi::OsString;

const WIDTH: usize = 80;
const COMMON_HEADING: &str = "Common commands";
const COMMON: [(&str, &str); 10] = [
    ("stat", "Shows health, space and servers"),
    ("explain", "Explains what is wrong, and which commands help"),
    ("top", "Shows the I/O of the cluster on a live screen"),
    ("volume", "Manages block volumes"),
    ("snapshot", "Manages snapshots of volumes"),
    ("backup", "Backs volumes up, and restores them"),
    ("mount", "Mounts the cluster's file system"),
    ("node", "Sets up a cluster, and adds and removes hosts"),
    ("disk", "Adds, replaces and removes disks"),
    ("quickstart", "Starts a test cluster on this machine"),
];
/// The other commands. A test fails for one that is missing here.
const HEADINGS: [(&str, &str); 8] = [
    ("Data", "template policy directory file damage key job kv space usage"),
    ("Protocols", "iscsi nvme nbd vhost nfs s3 csi"),
    ("Monitoring", "alert silence event metrics client preflight make-report"),
    ("Cluster", "cluster config service ha upgrade metadata license discover"),
    ("Servers", "cs mds drive agent mgmt list-services doctor"),
    ("Access", "user token sso"),
    ("Other clusters", "peer replication export bridge witness msm"),
    ("Tools", "bench sim completions man-pages"),
];
const FOOTER: &str = "Most nouns take list, show, create, set and delete: `cairn volume list`.\n\
                      `cairn help COMMAND` describes one command, and `cairn help --all` lists all.";

/// Replaces the help of the root with one that fits a screen and a half.
pub fn with_overview(root: Command) -> Command {
    let common = COMMON.iter().map(|(name, about)| Command::new(*name).about(*about));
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
    help == "help" && all == "--all" && {
        let globals: Vec<_> = spelling::tree().get_arguments().cloned().collect();
        spelling::operands(words, &globals).next() == Some(before.len())
    }
}

/// Prints every command with its verbs, and then the aliases.
pub fn print_all() {
    let root = spelling::listed_tree();
    let common = COMMON.iter().filter_map(|(name, _)| root.find_subcommand(name)).collect();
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
    let named = |names: &str| names.split(' ').filter_map(|name| root.find_subcommand(name)).collect();
    let others = root.get_subcommands().filter(|it| !it.is_hide_set() && !has_heading(it.get_name())).collect();
    let all = HEADINGS.iter().map(|(heading, names)| (*heading, named(names))).chain([("Other", others)]);
    all.filter(|(_, commands): &(_, Vec<_>)| !commands.is_empty()).collect()
}

fn has_heading(name: &str) -> bool {
    COMMON.iter().map(|it| it.0).chain(HEADINGS.iter().flat_map(|it| it.1.split(' '))).any(|it| it == name)
}

/// The listed verbs of a noun. A noun below it has its own in parentheses.
fn verbs(noun: &Command) -> Vec<String> {
    let mut all: Vec<_> = noun.get_subcommands().filter(|it| !it.is_hide_set()).collect();
    all.sort_by_key(|it| it.get_display_order());
    let word = |it: &Command| match it.has_subcommands() {
        true => format!("{} ({})", it.get_name(), verbs(it).join(", ")),
        false => it.get_name().to_owned(),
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
        for command in spelling::listed_tree().get_subcommands().filter(|it| !it.is_hide_set()) {
            assert!(has_heading(command.get_name()), "add `{}` to HEADINGS", command.get_name());
        }
    }

    #[test]
    fn a_command_without_a_heading_is_listed_all_the_same() {
        let help = with_overview(spelling::listed_tree().subcommand(Command::new("novel"))).render_help().to_string();
        assert!(help.lines().any(|line| line.split_whitespace().eq(["Other", "novel"])), "{help}");
    }
}
