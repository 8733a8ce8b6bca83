//! Gets the confirmation of a command that destroys data: `--yes`, or the answer on a terminal.

use crate::exit;
use anyhow::{Context, Result, bail};
use cairn_admin::Code;
use cairn_admin::destruction::Consent;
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

/// Fails unless the `consequence` is confirmed, also without a terminal. It is a clause, as in `this deletes x`.
pub fn require(yes: bool, consequence: &str) -> Result<()> {
    if yes || asked(consequence)? {
        return Ok(());
    }
    Err(exit::coded(Code::Unconfirmed, format!("{}; confirm with --yes", escape(consequence))))
}

/// For a command that destroys only what it names: a terminal is asked, and a script has said what it wants.
pub fn on_terminal(yes: bool, consequence: &str) -> Result<()> {
    if yes { Ok(()) } else { asked(consequence).map(drop) }
}

/// Runs an operation without consent, and again with it once the loss that it has listed is confirmed.
pub fn with_consent<T>(yes: bool, operation: impl Fn(Consent) -> Result<T>) -> Result<T> {
    let error = match operation(Consent::Missing) {
        Err(error) => error,
        done => return done,
    };
    let Some(cairn_admin::Error::Unconfirmed(loss)) = error.downcast_ref() else { return Err(error) };
    require(yes, &loss.to_string())?;
    if yes {
        eprintln!("note: {}", escape(&loss.to_string()));
    }
    operation(Consent::Given)
}

/// For the commands that end with [`exit::USAGE`] when they lack `--yes`.
pub fn as_usage(mut error: anyhow::Error) -> anyhow::Error {
    if let Some(coded) = error.downcast_mut::<exit::Coded>().filter(|coded| coded.code == Code::Unconfirmed) {
        coded.exit_code = exit::USAGE;
    }
    error
}

/// False without a terminal.
fn asked(consequence: &str) -> Result<bool> {
    match ask(&format!("{consequence}. Go on?"))? {
        Some(false) => bail!("nothing was changed"),
        answer => Ok(answer.is_some()),
    }
}
