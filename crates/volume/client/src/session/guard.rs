//! Keeps a client whose right has ended from going on in a new session.
//!
//! Whoever ends the right first changes the record, and then revokes the sessions that it finds. The guard reads the
//! record after its session has opened. So either the session is found, or the change is seen.

use super::{Session, Waiter};
use crate::io::Io;
use cairn_types::ClientId;
use cairn_wire::mds::ask::{Request, services};
use cairn_wire::mds::services::Entry;
use cairn_wire::mds::{MdsError, MdsReply};

/// A record of the services' table that must allow each session of a client.
pub struct SessionGuard {
    key: String,
    allows: Box<dyn Fn(Entry) -> bool + Send>,
    asked: Option<ClientId>,
    admitted: Option<ClientId>,
}

impl SessionGuard {
    /// A missing record allows nothing.
    pub fn new(key: String, allows: impl Fn(Entry) -> bool + Send + 'static) -> Self {
        Self { key, allows: Box::new(allows), asked: None, admitted: None }
    }
}

impl Session {
    pub(crate) fn set_guard(&mut self, io: &mut Io<'_>, guard: SessionGuard) {
        self.guard = Some(guard);
        self.pump(io);
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.guard.as_ref().is_none_or(|guard| guard.admitted == self.client)
    }

    pub(super) fn ask_guard(&mut self, io: &mut Io<'_>) {
        let Some(client) = self.client else { return };
        let Some(guard) = self.guard.as_mut().filter(|guard| guard.asked != Some(client)) else { return };
        guard.asked = Some(client);
        let request = services::Get { key: guard.key.clone() };
        self.enqueue(io, request.into(), Waiter::Guard(client), None);
    }

    /// The call has no deadline, so an error is a refusal.
    pub(crate) fn on_guard(&mut self, io: &mut Io<'_>, client: ClientId, answer: Result<MdsReply, MdsError>) {
        if self.client != Some(client) || self.closing {
            return;
        }
        let Some(guard) = &mut self.guard else { return };
        let entry = answer.and_then(services::Get::read).ok().flatten();
        if entry.is_some_and(&guard.allows) {
            guard.admitted = Some(client);
        } else {
            io.out.log.push(format!("the record {} no longer admits this client", guard.key));
            self.on_revoked(io, client);
        }
        self.pump(io);
    }
}
