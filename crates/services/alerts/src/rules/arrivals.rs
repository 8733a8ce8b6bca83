//! The rule about volumes that are used while they arrive.

use super::Condition;
use crate::Severity::Critical;
use crate::{Finding, View};
use cairn_admin::arrivals::State;

pub(super) fn waiting(view: &View) -> Vec<Condition> {
    let stuck = Vec::from_iter(view.arrivals.iter().filter(|arrival| arrival.state != State::Copying));
    let Some((first, others)) = stuck.split_first() else { return Vec::new() };
    let (why, effect) = match &first.error {
        Some(error) if first.state == State::Waiting => (error.as_str(), "Reads of what has not arrived may wait."),
        _ => ("its source was given up", "Reads of what has not arrived fail."),
    };
    let more = if others.is_empty() { String::new() } else { format!(" {} more do not arrive either.", others.len()) };
    let finding =
        Finding::new(Critical, format!("{} has {}% of its data: {why}.{more}", first.name, first.percent), effect)
            .run("cairn arrival list", "See each source, and start it again")
            .run(
                format!("cairn arrival resume {} --source URI", first.id),
                "Or name an NBD export with the same content",
            )
            .run(format!("cairn arrival give-up {}", first.id), "If the source is gone for good, let the reads fail");
    Condition::of_cluster("A volume does not arrive", finding)
}
