//! Every command, flag, argument and default of the last release is still there. They are read from `-h`.

use super::snapshot::{EXISTS, Facts, assert_kept, differences, is_recording};
use cairn_tests::process::{self, HANGS};
use std::collections::BTreeMap;

/// The entries under all headings for which `wanted` is true: what is typed, and the description on one line.
fn entries(help: &str, wanted: impl Fn(&str) -> bool) -> Vec<(String, String)> {
    let mut entries = Vec::<(String, String)>::new();
    let mut inside = false;
    for line in help.lines().filter(|line| !line.is_empty()) {
        let text = line.trim();
        match line.len() - line.trim_start().len() {
            0 => inside = text.strip_suffix(':').is_some_and(&wanted),
            _ if !inside => {}
            2 | 6 => {
                let (typed, description) = text.split_once("  ").unwrap_or((text, ""));
                entries.push((typed.to_owned(), description.trim().to_owned()));
            }
            _ => entries.last_mut().into_iter().for_each(|(_, description)| *description += &format!(" {text}")),
        }
    }
    entries
}

/// The items of a note such as `[possible values: text, json]`.
fn note<'a>(description: &'a str, label: &str) -> Vec<&'a str> {
    let text = description.split_once(&format!("[{label}: ")).and_then(|(_, rest)| rest.split_once(']'));
    text.map_or_else(Vec::new, |(items, _)| items.split(", ").collect())
}

fn aliases(description: &str) -> Vec<&str> {
    [note(description, "alias"), note(description, "aliases")].concat()
}

/// One fact for a flag or an argument, and one for its default and for each of its possible values.
fn value_facts(subject: String, description: &str) -> Vec<String> {
    let defaults = note(description, "default").into_iter().map(|value| format!("{subject} defaults to {value}"));
    let values = note(description, "possible values").into_iter().map(|value| format!("{subject} accepts {value}"));
    defaults.chain(values).chain([subject.clone()]).collect()
}

/// The facts that the help of one command states.
fn facts_of(command: &str, help: &str) -> Vec<String> {
    let mut facts = vec![format!("{command}{EXISTS}")];
    let usage = help.lines().find(|line| line.starts_with("Usage: ")).expect("a usage line");
    let required = usage.split(' ').filter(|word| word.starts_with('-') || word.starts_with("<-"));
    facts.extend(required.map(|flag| format!("{command}: requires {flag}")));
    if usage.ends_with("<COMMAND>") {
        facts.push(format!("{command}: requires a subcommand"));
    }
    for (index, (typed, description)) in entries(help, |heading| heading == "Arguments").iter().enumerate() {
        let argument = format!("argument {}", index + 1);
        facts.extend(value_facts(format!("{command}: {argument}"), description));
        facts.extend(typed.starts_with('<').then(|| format!("{command}: requires {argument}")));
        facts.extend(typed.ends_with("...").then(|| format!("{command}: {argument} repeats")));
    }
    for (typed, description) in entries(help, |heading| !["Arguments", "Commands"].contains(&heading)) {
        let value = if typed.contains('<') { " VALUE" } else { "" };
        let names = typed.split([' ', ',']).filter(|word| word.starts_with('-')).chain(aliases(&description));
        facts.extend(names.flat_map(|name| value_facts(format!("{command}: {name}{value}"), &description)));
        // It can still be given without a value.
        let switch = typed.split(' ').find_map(|word| word.strip_suffix("[=<BOOL>]"));
        facts.extend(switch.map(|name| format!("{command}: {name}")));
    }
    facts
}

fn collect(command: &str, facts: &mut Facts) {
    let mut cairn = process::unprivileged(process::binary());
    cairn.args(command.split(' ').skip(1)).arg("-h").env("COLUMNS", "100").env("NO_COLOR", "1");
    let help = process::run(&mut cairn, HANGS).must_succeed(command);
    facts.extend(facts_of(command, &help));
    // The root names its commands, and the aliases of all, under headings of their own.
    let commands = match command {
        "cairn" => {
            let all = process::run(process::unprivileged(process::binary()).args(["help", "--all"]), HANGS);
            entries(&all.must_succeed("help --all"), |_| true)
        }
        _ => entries(&help, |heading| heading == "Commands"),
    };
    for (name, description) in commands {
        for name in aliases(&description).into_iter().chain([name.as_str()]).filter(|name| *name != "help") {
            collect(&format!("{command} {name}"), facts);
        }
    }
}

/// What is true of every command, such as the global options.
fn common_statements(facts: &Facts) -> Vec<String> {
    let mut command_counts = BTreeMap::<&str, usize>::new();
    for (_, statement) in facts.iter().filter_map(|fact| fact.split_once(": ")) {
        *command_counts.entry(statement).or_default() += 1;
    }
    let all = command_counts.remove("exists").expect("a command");
    command_counts.into_iter().filter(|(_, count)| *count == all).map(|(statement, _)| statement.to_owned()).collect()
}

#[test]
fn every_command_and_flag_of_the_last_release_is_still_there() {
    let mut found = Facts::new();
    collect("cairn", &mut found);
    let common = common_statements(&found);
    if is_recording() {
        found.retain(|fact| !common.iter().any(|statement| fact.ends_with(&format!(": {statement}"))));
    }
    found.extend(common.iter().map(|statement| format!("every command: {statement}")));
    assert_kept("flags.txt", &found);
}

#[test]
fn an_optional_flag_may_be_added_and_nothing_may_change() {
    let help = "Usage: cairn x [OPTIONS] <A>\n\nArguments:\n  <A>  a\n\nOptions:\n  -n, --count <N>  n [default: 1]\n";
    let breaks_after = |from: &str, to: &str| {
        let facts = |help: &str| facts_of("cairn x", help).into_iter().collect();
        differences(&facts(help), &facts(&help.replace(from, to)))
    };
    assert!(breaks_after("Options:\n", "Options:\n      --new  new\n").is_empty());
    assert!(breaks_after("<A>", "[RENAMED]").is_empty());
    assert_eq!(breaks_after("[OPTIONS]", "[OPTIONS] --count <N>"), ["cairn x: requires --count"]);
    for (from, to) in [("-n, ", "    "), ("--count", "--number"), (" <N>", ""), ("default: 1", "default: 2")] {
        assert!(!breaks_after(from, to).is_empty(), "{from} to {to} went unnoticed");
    }
}
