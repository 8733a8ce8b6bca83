//! Runs a command, and prints its report in the form that was asked for.

use crate::invocation::Invocation;
use crate::report::Report;
use crate::{Output, error_code, exit};
use anyhow::{Context, Result};
use cairn_admin::Code;
use cairn_command::facts::{Life, Stdout};
use cairn_command::json::{self, Failure, Mode};
use std::ffi::OsString;
use std::io::ErrorKind;

/// Runs `command`, and returns the exit code.
pub fn run(invocation: &Invocation, command: impl FnOnce() -> Result<Report>) -> i32 {
    let result = capture(invocation, command);
    cairn_command::audit::finish(&result);
    let failure = error_code::failure_of(&result);
    if let Some(failure) = failure.as_ref().filter(|_| result.is_err()) {
        eprintln!("cairn: {}", failure.message);
    }
    json::finish(failure.as_ref());
    failure.map_or(exit::DONE, |it| it.exit_code)
}

/// Prints the help or the usage error with which parsing has ended, and returns the exit code.
pub fn print_parser_error(error: &clap::Error, words: &[OsString]) -> i32 {
    let printed = error.print();
    if !error.use_stderr() {
        // `cairn --help | head` is no failure.
        let Some(cause) = printed.err().filter(|cause| cause.kind() != ErrorKind::BrokenPipe) else {
            return exit::DONE;
        };
        eprintln!("cairn: write to standard output: {cause}");
        return exit::FAILED;
    }
    if asks_for_json(words) && json::begin(Mode::Value).is_ok() {
        json::finish(Some(&Failure { exit_code: exit::USAGE, code: Some(Code::Invalid), message: reason(error) }));
    }
    exit::USAGE
}

fn capture(invocation: &Invocation, command: impl FnOnce() -> Result<Report>) -> Result<i32> {
    if let Some(mode) = mode(invocation) {
        json::begin(mode).context("take over standard output")?;
    }
    command()?.print(invocation.cli.output == Output::Json)
}

/// None where standard output is text or data.
fn mode(Invocation { words, cli, facts, writes_data, .. }: &Invocation) -> Option<Mode> {
    match facts.stdout {
        Stdout::Forwarded if asks_for_json(words) => Some(Mode::Value),
        _ if cli.output != Output::Json || *writes_data => None,
        Stdout::Stream => Some(Mode::Direct),
        _ if facts.life == Life::Ends => Some(Mode::Value),
        _ => Some(Mode::Lines),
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
