//! Connections on their way to another server. Design: `docs/design/hand-over.md`.

use cairn_env::block::BlockError;
use cairn_handover::Descriptors;
use cairn_nbd_proto::{Agreement, Style};
use serde::{Deserialize, Serialize};
use std::os::fd::OwnedFd;

/// Why a server has kept its connections.
#[derive(Debug, thiserror::Error)]
pub enum DetachError {
    #[error("{peer} uses TLS, and would have to reconnect")]
    Tls { peer: String },
    #[error("the requests in flight, or a flush, did not end in time")]
    Busy,
    #[error("flush export {export}: {error}")]
    Flush { export: String, error: BlockError },
    #[error("duplicate a socket: {0}")]
    Socket(std::io::Error),
}

/// A connection between two requests, which nobody serves.
pub struct Detached {
    pub(crate) socket: OwnedFd,
    pub(crate) peer: String,
    pub(crate) export: String,
    pub(crate) agreement: Agreement,
}

impl Detached {
    /// Moves the socket to `descriptors`, and returns the rest.
    pub fn store(self, descriptors: &mut Descriptors) -> ConnectionState {
        let Agreement { style, read_only, allocation, .. } = self.agreement;
        let socket = descriptors.push(self.socket);
        ConnectionState { socket, peer: self.peer, export: self.export, replies: style, read_only, allocation }
    }
}

/// What [`crate::NbdServer::adopt`] needs. Format: `docs/formats/hand-over.md`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ConnectionState {
    pub(crate) socket: usize,
    pub peer: String,
    pub export: String,
    #[serde(with = "Replies")]
    replies: Style,
    read_only: bool,
    allocation: bool,
}

impl ConnectionState {
    pub(crate) fn agreement(&self, size: u64) -> Agreement {
        Agreement { style: self.replies, size, read_only: self.read_only, allocation: self.allocation }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Style", rename_all = "snake_case")]
enum Replies {
    Simple,
    Structured,
    Extended,
}
