//! Keeps standard output JSON under `-o json`, whatever a command prints. `docs/guide/cli.md` has the forms.
//!
//! From [`begin`] on, `println!` and `tell!` come here, and descriptor 1 leads to standard error. So neither a library
//! nor a child process can write into the JSON.

use crate::{exit, lines};
use cairn_admin::Code;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// How a command's output becomes JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// One value, which is printed when the command ends.
    Value,
    /// For daemons: each value is printed at once, and each line of text as an object.
    Lines,
    /// The command writes JSON lines, or a value that is too long to hold. Only an error is added.
    Direct,
}

/// Why a command has failed.
#[derive(Clone, Debug)]
pub struct Failure {
    pub exit_code: i32,
    /// The kind of error, if the API has one for it.
    pub code: Option<Code>,
    /// What standard error says.
    pub message: String,
}

struct Capture {
    mode: Mode,
    /// What standard output was before [`begin`].
    stdout: File,
    /// All that was printed in [`Mode::Value`], and the last piece in the other modes.
    pieces: Vec<String>,
}

static CAPTURE: Mutex<Option<Capture>> = Mutex::new(None);

fn capture() -> MutexGuard<'static, Option<Capture>> {
    CAPTURE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Takes standard output over, until [`finish`] or [`release`].
pub fn begin(mode: Mode) -> io::Result<()> {
    let stdout = io::stdout().as_fd().try_clone_to_owned()?.into();
    redirect_stdout(io::stderr().as_fd())?;
    *capture() = Some(Capture { mode, stdout, pieces: Vec::new() });
    Ok(())
}

/// True from [`begin`] until standard output is given back.
pub fn is_active() -> bool {
    capture().is_some()
}

/// Gives standard output back and prints nothing, as before an `exec`.
pub fn release() {
    drop(end());
}

/// Gives standard output back, and prints what is still due. Without [`begin`] it does nothing.
pub fn finish(failure: Option<&Failure>) {
    let Some(Capture { mode, pieces, .. }) = end() else { return };
    // A reader that is gone changes the exit code only if it misses data.
    let has_data = mode == Mode::Value && failure.is_none() && !pieces.is_empty();
    match conclusion(mode, pieces, failure) {
        Some(text) if has_data => lines::out(format_args!("{text}")),
        Some(text) => drop(writeln!(io::stdout(), "{text}")),
        None => {}
    }
}

/// True for the result of a command. A bare number or string is more likely a line of text.
pub fn is_value(text: &str) -> bool {
    let text = text.trim();
    (text.starts_with(['{', '[']) || text == "null") && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Accepts what a command prints. Returns `None` if standard output was not taken over.
pub(crate) fn write(text: std::fmt::Arguments<'_>) -> Option<io::Result<()>> {
    let mut guard = capture();
    let Capture { mode, stdout, pieces } = guard.as_mut()?;
    let text = text.to_string();
    let due = match mode {
        Mode::Value => String::new(),
        Mode::Lines if !is_value(&text) => {
            let lines = text.lines().filter(|line| !line.is_empty());
            lines.map(|line| json!({"message": line}).to_string() + "\n").collect()
        }
        Mode::Lines | Mode::Direct => format!("{text}\n"),
    };
    if *mode != Mode::Value {
        pieces.clear();
    }
    pieces.push(text);
    Some(stdout.write_all(due.as_bytes()))
}

fn end() -> Option<Capture> {
    let ended = capture().take()?;
    let _ = io::stdout().flush();
    if let Err(error) = redirect_stdout(ended.stdout.as_fd()) {
        eprintln!("cairn: restore standard output: {error}");
        std::process::exit(exit::FAILED);
    }
    Some(ended)
}

#[expect(unsafe_code, reason = "dup2(2)")]
fn redirect_stdout(to: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: `to` is open, and descriptor 1 is replaced atomically, so it is never closed for those who borrow it.
    match unsafe { libc::dup2(to.as_raw_fd(), libc::STDOUT_FILENO) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// What is printed when a command ends.
fn conclusion(mode: Mode, pieces: Vec<String>, failure: Option<&Failure>) -> Option<String> {
    let is_due = match mode {
        Mode::Value => return Some(one_value(pieces, failure)),
        Mode::Lines => failure.is_some() || pieces.is_empty(),
        // An error cannot follow half a value.
        Mode::Direct => failure.is_some() && pieces.iter().all(|last| is_value(last)),
    };
    is_due.then(|| outcome(failure).to_string())
}

fn one_value(pieces: Vec<String>, failure: Option<&Failure>) -> String {
    let (mut values, texts): (Vec<String>, Vec<String>) = pieces.into_iter().partition(|piece| is_value(piece));
    let lines: Vec<&str> = texts.iter().flat_map(|text| text.lines()).collect();
    if values.is_empty() {
        let mut value = outcome(failure);
        if !lines.is_empty() {
            value["output"] = json!(lines);
        }
        return value.to_string();
    }
    lines.iter().for_each(|line| eprintln!("{line}"));
    let text = if values.len() == 1 { values.remove(0) } else { format!("[{}]", values.join(",\n")) };
    let Some(failure) = failure else { return text };
    match serde_json::from_str(&text) {
        Ok(Value::Object(mut fields)) if !fields.contains_key("error") => {
            fields.insert("error".to_owned(), failure.to_json());
            format!("{:#}", Value::Object(fields))
        }
        _ => text,
    }
}

fn outcome(failure: Option<&Failure>) -> Value {
    failure.map_or(json!({"ok": true}), |failure| json!({"ok": false, "error": failure.to_json()}))
}

impl Failure {
    fn to_json(&self) -> Value {
        let kind = match self.exit_code {
            exit::USAGE => "usage",
            exit::UNREACHABLE => "unreachable",
            exit::REFUSED => "authentication",
            exit::REVOKED => "revoked",
            _ => "failed",
        };
        let code = self.code.map_or("failed", Code::name);
        json!({"code": code, "kind": kind, "exit_code": self.exit_code, "message": self.message})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(mode: Mode, pieces: &[&str], code: i32) -> Option<Value> {
        let failure = (code != exit::DONE).then(|| Failure {
            exit_code: code,
            code: Some(Code::Unavailable),
            message: "why".to_owned(),
        });
        let text = conclusion(mode, pieces.iter().map(|it| (*it).to_owned()).collect(), failure.as_ref())?;
        Some(serde_json::from_str(&text).expect("one value"))
    }

    #[test]
    fn whatever_a_command_prints_becomes_one_value() {
        let error = json!({"code": "unavailable", "kind": "unreachable", "exit_code": 3, "message": "why"});
        for (pieces, code, expected) in [
            (&[][..], 0, json!({"ok": true})),
            (&["a\nb", "7", "[x]"], 0, json!({"ok": true, "output": ["a", "b", "7", "[x]"]})),
            (&["text", r#"{"a": 1}"#], 0, json!({"a": 1})),
            (&["{}", "[1]"], 0, json!([{}, [1]])),
            (&["null"], 0, Value::Null),
            (&[], 3, json!({"ok": false, "error": error})),
            (&[r#"{"a": 1}"#], 3, json!({"a": 1, "error": error})),
            (&[r#"{"error": "its own"}"#], 3, json!({"error": "its own"})),
            (&["[1]"], 3, json!([1])),
        ] {
            assert_eq!(printed(Mode::Value, pieces, code), Some(expected), "{pieces:?}");
        }
    }

    #[test]
    fn a_stream_ends_with_its_error_unless_a_value_is_open() {
        assert_eq!(printed(Mode::Lines, &[], 0), Some(json!({"ok": true})));
        assert_eq!(printed(Mode::Lines, &["{}"], 0), None);
        assert_eq!(printed(Mode::Direct, &[], 0), None);
        assert_eq!(printed(Mode::Direct, &["["], 1), None);
        for mode in [Mode::Lines, Mode::Direct] {
            assert_eq!(printed(mode, &["{}"], 1).unwrap()["error"]["kind"], "failed");
        }
    }
}
