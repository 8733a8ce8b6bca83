//! Runs a command with its standard output in the form that was asked for.

use crate::spelling::{self, Invocation};
use crate::{daemon, exit, verbs};
use anyhow::{Context, Result};
use cairn_command::json::{self, Failure, Mode};
use std::ffi::OsString;

/// The names under which an argument can make standard output a file of data.
const STDOUT_PATHS: [&str; 3] = ["/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"];

/// Runs `command`, and returns the exit code.
pub fn run(invocation: &Invocation, command: impl FnOnce() -> Result<i32>) -> i32 {
    let result = capture(invocation, command);
    cairn_command::audit::finish(&result);
    let failure = Failure::of(&result);
    if let Some(failure) = failure.as_ref().filter(|_| result.is_err()) {
        eprintln!("cairn: {}", failure.message);
    }
    json::finish(failure.as_ref());
    failure.map_or(exit::DONE, |it| it.code)
}

/// Prints the help or the usage error with which parsing has ended, and returns the exit code.
pub fn print_parser_error(error: &clap::Error, words: &[OsString]) -> i32 {
    let _ = error.print();
    if !error.use_stderr() {
        return exit::DONE;
    }
    if asks_for_json(words) && json::begin(Mode::Value).is_ok() {
        json::finish(Some(&Failure { code: exit::USAGE, message: reason(error) }));
    }
    exit::USAGE
}

fn capture(invocation: &Invocation, command: impl FnOnce() -> Result<i32>) -> Result<i32> {
    if let Some(mode) = mode(invocation) {
        json::begin(mode).context("take over standard output")?;
    }
    let result = command();
    let Some(view) = &invocation.view else { return result };
    let values = if matches!(result, Ok(exit::DONE)) { Some(json::take()) } else { None };
    if !invocation.is_json {
        json::release();
    }
    values.map_or(result, |values| view.print(values, invocation.is_json).map(|()| exit::DONE))
}

/// None where standard output is text or data.
fn mode(Invocation { words, matches, cli, view, is_json }: &Invocation) -> Option<Mode> {
    let (command, arguments) = spelling::command_of(matches);
    let raw = |id: &str| arguments.try_get_raw(id).ok().flatten().and_then(|mut values| values.next());
    let names_stdout = |word: &OsString| STDOUT_PATHS.iter().any(|it| word.as_encoded_bytes().ends_with(it.as_bytes()));
    match command.as_str() {
        _ if view.is_some() => Some(Mode::Value),
        // The option may be among the words for the other cluster.
        "cluster cmd" if asks_for_json(words) => Some(Mode::Value),
        _ if !is_json => None,
        "completions" | "ha supervisor" => None,
        "backup-metadata" | "make-report" | "volume export" if words.iter().any(names_stdout) => None,
        "s3 object download" | "volume export" if raw("file").is_some_and(|file| file == "-") => None,
        "snapshot send" if raw("file").is_none() => None,
        "quickstart" if raw("command").is_some() => None,
        // It reports to the process that has started it.
        "mount" if std::env::var_os(verbs::mount::BACKGROUND).is_some() => None,
        "get-event" | "snapshot diff" => Some(Mode::Direct),
        "quickstart" => Some(Mode::Lines),
        _ if daemon::is_daemon(&cli.verb) => Some(Mode::Lines),
        _ => Some(Mode::Value),
    }
}

/// Finds `-o json` in words that the parser does not read, or has refused.
fn asks_for_json(words: &[OsString]) -> bool {
    let mut words = words.iter().map(|word| word.to_string_lossy()).take_while(|word| word != "--").peekable();
    while let Some(word) = words.next() {
        let value = ["--output", "-o", "-Mo"].iter().find_map(|option| word.strip_prefix(option));
        if matches!(value, Some("json" | "=json")) || (value == Some("") && words.peek().is_some_and(|it| it == "json"))
        {
            return true;
        }
    }
    false
}

/// The first paragraph of the parser's message, on one line.
fn reason(error: &clap::Error) -> String {
    let text = error.to_string();
    match text.strip_prefix("error: ") {
        Some(text) => text.lines().take_while(|line| !line.is_empty()).map(str::trim).collect::<Vec<_>>().join(" "),
        // It has printed the help instead.
        None => "a subcommand or an argument is missing".to_owned(),
    }
}
