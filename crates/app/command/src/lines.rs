//! Lines on standard output and standard error. The macros of the standard library end the process with a panic when a
//! line cannot be written, so a full log disk would take daemons down; these replace them in a crate that has
//! `#[macro_use] extern crate cairn_command`.

use crate::exit;
use crate::quote::escape;
use std::fmt::Arguments;
use std::io::{ErrorKind, Write};

/// A line for whoever asked, on stdout. What cannot be told ends the process: [`out`]. It may print
/// several lines, as JSON does, so the caller escapes users' text ([`escape`]).
#[macro_export]
macro_rules! println {
    () => { $crate::lines::out(format_args!("")) };
    ($($arg:tt)*) => { $crate::lines::out(format_args!($($arg)*)) };
}

/// One line for people, on stderr, with control characters escaped. It is lost when it cannot be written.
#[macro_export]
macro_rules! eprintln {
    ($($arg:tt)*) => { $crate::lines::err(format_args!($($arg)*)) };
}

/// As `eprintln!`, but on stdout: for a process that must keep running when the line cannot be written.
#[macro_export]
macro_rules! tell {
    ($($arg:tt)*) => { $crate::lines::tell(format_args!($($arg)*)) };
}

/// `cairn stat | head` ends when `head` has seen enough, as other tools do, without a word. Any other failure is one: a
/// program that reads half an answer must not take it for whole.
pub fn out(line: Arguments<'_>) {
    end_on_failure(write(line));
}

/// As [`out`], for data that is no text. Nothing is added to it.
pub fn out_bytes(bytes: &[u8]) {
    let mut stdout = std::io::stdout().lock();
    end_on_failure(stdout.write_all(bytes).and_then(|()| stdout.flush()));
}

fn end_on_failure(written: std::io::Result<()>) {
    let Err(error) = written else { return };
    if error.kind() != ErrorKind::BrokenPipe {
        err(format_args!("cairn: write to standard output: {error}"));
        std::process::exit(exit::FAILED);
    }
    std::process::exit(128 + libc::SIGPIPE);
}

/// Implements this crate's `eprintln!`.
pub fn err(line: Arguments<'_>) {
    let _ = writeln!(std::io::stderr().lock(), "{}", escape(&line.to_string()));
}

/// Implements this crate's `tell!`.
pub fn tell(line: Arguments<'_>) {
    let _ = write(format_args!("{}", escape(&line.to_string())));
}

fn write(line: Arguments<'_>) -> std::io::Result<()> {
    crate::json::write(line).unwrap_or_else(|| writeln!(std::io::stdout().lock(), "{line}"))
}
