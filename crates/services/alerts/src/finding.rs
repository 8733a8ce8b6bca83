//! A finding: what is wrong, what follows from it, and the commands that help.

use crate::Severity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A command that helps. Its arguments are quoted for a POSIX shell; words in capitals are placeholders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Remedy {
    /// The command line.
    pub command: String,
    /// What it does, and where to run it.
    pub purpose: String,
}

/// One part of an explanation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Finding {
    /// How urgent it is; `ok` for plain information.
    pub severity: Severity,
    /// What is the case, and why.
    pub cause: String,
    /// What that means for data and clients.
    pub effect: String,
    /// Commands that help, the safest first.
    pub commands: Vec<Remedy>,
}

impl Finding {
    pub(crate) fn new(severity: Severity, cause: impl Into<String>, effect: impl Into<String>) -> Self {
        Self { severity, cause: cause.into(), effect: effect.into(), commands: Vec::new() }
    }

    /// Adds a command, unless it is listed already.
    pub(crate) fn run(mut self, command: impl Into<String>, purpose: impl Into<String>) -> Self {
        let command = command.into();
        if self.commands.iter().all(|remedy| remedy.command != command) {
            self.commands.push(Remedy { command, purpose: purpose.into() });
        }
        self
    }

    /// Names the cluster in each `cairn` command, so that a pasted command cannot act on another cluster.
    pub(crate) fn for_cluster(mut self, cluster: &str) -> Self {
        for remedy in &mut self.commands {
            if let Some(rest) = remedy
                .command
                .strip_prefix("cairn ")
                .filter(|rest| !rest.starts_with("-c ") && !rest.starts_with("--cluster="))
            {
                let name = cairn_types::text::shell_quote(cluster);
                let option = if cluster.starts_with('-') { "--cluster=" } else { "-c " };
                remedy.command = format!("cairn {option}{name} {rest}");
            }
        }
        self
    }

    /// The finding as lines of plain text, with control characters escaped.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!("Cause:  {}", self.cause), format!("Effect: {}", self.effect)];
        for Remedy { command, purpose } in &self.commands {
            lines.extend([format!("  # {purpose}"), format!("  {command}")]);
        }
        lines.iter().map(|line| cairn_types::text::escape(line).into_owned()).collect()
    }
}

/// `1 chunk`, `2 chunks`.
pub(crate) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
