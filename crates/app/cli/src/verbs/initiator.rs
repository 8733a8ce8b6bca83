//! Prints how hosts connect to an iSCSI target or an NVMe subsystem.

use crate::report::Report;
use cairn_target::Instructions;
use cairn_types::text::escape;

/// A script, in which all but the commands are comments.
pub(super) fn script(instructions: &Instructions) -> String {
    let mut lines: Vec<String> = instructions.notes.iter().map(|note| format!("# {note}")).collect();
    for login in &instructions.logins {
        let name = login.name.as_ref().map(|name| format!(", to log in as {}", escape(name))).unwrap_or_default();
        lines.push(format!("# As root on the initiator{name}:"));
        lines.extend(login.commands.iter().cloned());
    }
    lines.join("\n")
}

/// Prints a script beside the result of a command.
pub(super) fn show(script: &str) {
    script.lines().for_each(|line| eprintln!("{line}"));
}

pub(super) fn report(instructions: Instructions) -> Report {
    let text = script(&instructions);
    Report::text(instructions, text)
}
