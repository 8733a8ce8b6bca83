//! Asking the operator before a command destroys data.

use anyhow::{Context, Result};
use cairn_types::text::escape;
use std::io::{BufRead, IsTerminal, Read, Write};

/// Longest answer that is read, in bytes.
const ANSWER_SIZE_MAX: u64 = 1024;

/// Asks a yes-or-no question on the terminal; the default is no. Returns `None` when standard input is not a terminal.
pub fn ask(question: &str) -> Result<Option<bool>> {
    if !std::io::stdin().is_terminal() {
        return Ok(None);
    }
    write!(std::io::stderr(), "{} [y/N] ", escape(question)).context("ask for confirmation")?;
    let mut answer = String::new();
    std::io::stdin().lock().take(ANSWER_SIZE_MAX).read_line(&mut answer).context("read the answer")?;
    Ok(Some(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")))
}
