//! The messages of `docs/formats/hand-over.md`.

use serde::{Deserialize, Serialize};

/// How a process is replaced without harm to its users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Method {
    /// It starts its successor, which has another process id.
    HandOver,
    /// Its unit is restarted. Its users repeat their requests.
    Restart,
    /// It exits on request, and its parent starts the next one.
    Exit,
}

/// What a process says about itself to whoever connects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub kind: String,
    pub cluster: String,
    pub method: Method,
    /// It can tell systemd the id of its successor.
    pub notifies_systemd: bool,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    Offer(Offer),
    Replace { may_disconnect: bool, is_main: bool },
    Replaced { pid: Option<u32> },
    Refused { reason: String },
    Ready { kind: String, version: u32 },
    State { version: u32, descriptors: usize },
    Confirm,
    Commit,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_messages_of_version_1_are_read_and_written_unchanged() {
        let lines: Vec<&str> = include_str!("../fixtures/messages-1.jsonl").lines().collect();
        assert_eq!(lines.len(), 10);
        for line in lines {
            let message: Message = serde_json::from_str(line).unwrap();
            assert_eq!(serde_json::to_string(&message).unwrap(), line);
        }
    }
}
