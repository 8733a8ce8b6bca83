//! Which commands go into the audit log, and which of their arguments stay out of it.
//!
//! A command counts as a change unless it is listed here, so a new one cannot be forgotten.

#[cfg(test)]
mod requests;
#[cfg(test)]
mod routes;

use cairn_command::audit::Change;
use clap::ArgMatches;
use clap::parser::ValueSource;
use std::ffi::OsString;

/// The last words of commands that only read, and of daemons.
const READING_WORDS: &str = "list info show status stat get get-config serve wait diff send catalogue history rules \
    moves attachments gateways silences log account-list libvirt-xml scan supervisor serve-device \
    supervise-device quotas";
/// Other such commands, and those that change only this host.
const READING_COMMANDS: &str = "agent, alert channel test, backup-metadata, bridge, completions, cs run, \
    csi controller, csi devices, csi node, discover, doctor cs, drives, explain, get-attr, get-event, hwflush-check, \
    key export, list-services, make-report, man-pages, mds run, mgmt, mount, preflight, quickstart, send-diskinfo, \
    backup fetch-metadata, csi probe, sim, top, usage, view-license, volume trash";
/// Commands that change something only with one of these arguments.
const CHANGING_ARGUMENTS: [(&str, &str); 4] = [
    ("alert hold", "duration reset"),
    ("bench", "volume"),
    ("metrics retention", "space per_second per_minute reset"),
    ("upgrade", "finalize rolling"),
];
/// Arguments whose values may be secret.
const SECRET_ARGUMENTS: [&str; 4] = ["command", "token", "url", "value"];
/// The start of an API token, which may be pasted in place of its id.
const TOKEN_START: &str = "cairn_";
const TOKEN_SIZE_MIN: usize = 64;

fn is_reading(command: &str) -> bool {
    READING_WORDS.split_whitespace().any(|word| command.rsplit(' ').next() == Some(word))
        || READING_COMMANDS.split(',').any(|other| other.trim() == command)
}

/// The audit event of a command that changes something. It has the `arguments` as they were typed.
pub fn change_of(arguments: &[OsString], matches: &ArgMatches) -> Option<Change> {
    let (command, leaf) = crate::spelling::command_of(matches);
    let is_given = |id: &str| leaf.ids().any(|it| it == id) && leaf.value_source(id) == Some(ValueSource::CommandLine);
    let only_reads = is_reading(&command)
        || CHANGING_ARGUMENTS.iter().any(|(other, ids)| *other == command && !ids.split(' ').any(is_given))
        || is_given("dry_run");
    if only_reads {
        return None;
    }
    let words: Vec<String> = arguments.iter().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let license = command.ends_with("-license").then_some("key");
    let values =
        SECRET_ARGUMENTS.into_iter().chain(license).filter(|id| is_given(id)).filter_map(|id| leaf.get_raw(id));
    let mut secrets: Vec<String> = values.flatten().map(|value| value.to_string_lossy().into_owned()).collect();
    secrets.extend(words.iter().filter(|it| it.starts_with(TOKEN_START) && it.len() >= TOKEN_SIZE_MIN).cloned());
    // A URL with a user may have a password.
    secrets.extend(words.iter().filter(|it| it.split_once("://").is_some_and(|(_, rest)| rest.contains('@'))).cloned());
    secrets.retain(|secret| !matches!(secret.as_str(), "" | "-"));
    Some(Change { words, secrets, ends_cluster: command == "cluster stop" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cli;
    use clap::CommandFactory;

    fn recorded(line: &str) -> Option<String> {
        let arguments: Vec<OsString> = ["cairn"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
        change_of(&arguments, &Cli::command().try_get_matches_from(&arguments).unwrap()).map(|it| it.text())
    }

    #[test]
    fn changes_are_recorded_and_reads_are_not() {
        let changes = "volume delete a -y, policy run p, replication test a, upgrade --finalize, revoke 7, \
                       alert hold drive-failing 5m, metrics retention --reset, bench --volume a, node tls on";
        for line in changes.split(", ") {
            assert_eq!(recorded(line), Some(format!("cairn {line}")));
        }
        for line in ["volume list", "upgrade", "alert hold", "metrics retention", "rm-cs 1025 --dry-run", "mgmt"] {
            assert_eq!(recorded(line), None, "{line}");
        }
    }

    #[test]
    fn secrets_are_hidden() {
        let token = format!("token delete cairn_{}", "0".repeat(81));
        for (line, expected) in [
            ("kv put k secret", "kv put k (hidden)"),
            ("key create k --command=secret", "key create k --command=(hidden)"),
            ("peer add secret", "peer add (hidden)"),
            ("node join secret", "node join (hidden)"),
            ("load-license -p secret", "load-license -p (hidden)"),
            ("alert channel add a webhook --url http://a/secret", "alert channel add a webhook --url (hidden)"),
            ("backup target add a https://u:secret@h/b", "backup target add a (hidden)"),
            (&token, "token delete (hidden)"),
        ] {
            assert_eq!(recorded(line), Some(format!("cairn {expected}")));
        }
    }

    #[test]
    fn the_lists_name_only_what_exists() {
        let root = Cli::command();
        let find = |command: &str| command.split_whitespace().try_fold(&root, |it, word| it.find_subcommand(word));
        for command in READING_COMMANDS.split(',') {
            assert!(find(command).is_some(), "{command}");
        }
        for (command, ids) in CHANGING_ARGUMENTS {
            let has = |id: &str| find(command).unwrap().get_arguments().any(|it| it.get_id() == id);
            assert!(ids.split(' ').all(has), "{command}");
        }
    }
}
