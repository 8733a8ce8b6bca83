//! The audit event of a command, from what it and its arguments declare.

#[cfg(test)]
mod declarations;
#[cfg(test)]
mod requests;

use cairn_command::audit::Change;
use cairn_command::facts::{Api, Facts, Mark};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use std::ffi::OsString;

/// The start of an API token, which may be pasted in place of its id.
const TOKEN_START: &str = "cairn_";
const TOKEN_SIZE_MIN: usize = 64;

/// The audit event of a command that changes something. It has the words as they were `typed`.
pub fn change_of(typed: &[OsString], facts: &Facts, command: &Command, arguments: &ArgMatches) -> Option<Change> {
    let is_given = |arg: &&Arg| arguments.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine);
    let given = |is_wanted: fn(&Mark) -> bool| {
        command.get_arguments().filter(move |arg| arg.get::<Mark>().is_some_and(is_wanted)).filter(is_given)
    };
    let changes = facts.change.is_some() || given(|mark| matches!(mark, Mark::Changes(..))).next().is_some();
    if !changes || given(|mark| matches!(mark, Mark::DryRun)).next().is_some() {
        return None;
    }
    let words: Vec<String> = typed.iter().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let values = given(|mark| matches!(mark, Mark::Secret)).filter_map(|arg| arguments.get_raw(arg.get_id().as_str()));
    let mut secrets: Vec<String> = values.flatten().map(|value| value.to_string_lossy().into_owned()).collect();
    secrets.extend(words.iter().filter(|it| it.starts_with(TOKEN_START) && it.len() >= TOKEN_SIZE_MIN).cloned());
    // A URL with a user may have a password.
    secrets.extend(words.iter().filter(|it| it.split_once("://").is_some_and(|(_, rest)| rest.contains('@'))).cloned());
    secrets.retain(|secret| !matches!(secret.as_str(), "" | "-"));
    let route = match facts.change {
        Some(Api::Route(route)) => route.split_once(' ').map_or("", |(_, path)| path),
        _ => "",
    };
    let operand = command.get_positionals().next().and_then(|arg| arguments.get_raw(arg.get_id().as_str()));
    let subjects = operand.into_iter().flatten().map(|value| value.to_string_lossy().into_owned()).collect();
    Some(Change { words, secrets, ends_cluster: facts.ends_cluster, route, subjects })
}

#[cfg(test)]
mod tests {
    use crate::invocation::tests::parse;

    fn recorded(line: &str) -> Option<String> {
        parse(line).unwrap().change.map(|it| it.request().to_string())
    }

    #[test]
    fn changes_are_recorded_and_reads_are_not() {
        let changes = "volume delete a -y, policy run p, replication test a, upgrade --finalize, revoke 7, \
                       alert hold drive-failing 5m, metrics retention --reset, bench --volume a, node tls on, \
                       cs delete 1025";
        for line in changes.split(", ") {
            assert_eq!(recorded(line), Some(format!("cairn {line}")));
        }
        for line in [
            "volume list",
            "upgrade",
            "alert hold",
            "metrics retention",
            "rm-cs 1025 --dry-run",
            "mgmt",
            "cs delete 1025 --dry-run",
            "file show a",
            "upgrade --rolling --dry-run",
        ] {
            assert_eq!(recorded(line), None, "{line}");
        }
    }

    #[test]
    fn secrets_are_hidden() {
        let token = format!("token delete cairn_{}", "0".repeat(81));
        for (line, expected) in [
            ("kv put k secret", "kv put k (hidden)"),
            ("kv create k secret", "kv create k (hidden)"),
            ("license set -p secret", "license set -p (hidden)"),
            ("peer create secret", "peer create (hidden)"),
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
}
