//! The protocol that forwards block I/O to the holder of a volume. Format: `docs/formats/multipath.md`.
//!
//! [`message`] has the commands and answers, and checks that an answer fits its command. Gateways send them in postcard
//! over the cluster's links, and [peers](peer) in JSON over TLS. No sockets; I19.

pub mod message;
pub mod peer;
pub mod reservations;

use cairn_env::block::BlockError;
use reservations::Refusal;
use serde::{Deserialize, Serialize};

/// Who sends a command, as reservations see it: a SCSI I_T nexus or an NVMe host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Nexus {
    /// The SCSI initiator port name or the NVMe host identifier.
    pub initiator: String,
    /// The target port; zero where the protocol treats all ports as one.
    pub port: u16,
}

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// The volume failed or refused it.
    #[error("{0}")]
    Block(#[from] BlockError),
    /// A reservation forbids it, or the reservation command is wrong.
    #[error("{0}")]
    Reservation(#[from] Refusal),
    /// The volume cannot be reached through this path now, or the outcome is unknown. The initiator should retry.
    #[error("the volume is unavailable: {0}")]
    Unavailable(String),
    /// It was aborted, and it can no longer take effect.
    #[error("the command was aborted")]
    Aborted,
}
