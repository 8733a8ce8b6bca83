//! Continues a session in another process. Design: `docs/design/hand-over.md`.

use super::{Link, Session, is_of_session};
use crate::io::Io;
use cairn_types::{ClientId, Epoch, VolumeId};
use cairn_wire::FrameKind;
use cairn_wire::mds::{Call, MdsError, MdsRequest};

/// What a successor needs to continue a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionState {
    /// The id of the session.
    pub client: ClientId,
    /// The number that tells it from any other session with its id.
    pub nonce: u64,
    /// Every call with a lower sequence number is answered, and none has a higher one.
    pub next_sequence: u64,
    /// The value of [`crate::ClientCore::has_met_snapshots`].
    pub has_met_snapshots: bool,
    /// The leases that can be given back without a reconciliation.
    pub settled_leases: Vec<(VolumeId, Epoch)>,
}

impl Session {
    /// The next sequence number, unless a call that changes something has no answer yet.
    pub(crate) fn idle_sequence(&self) -> Option<u64> {
        let is_busy = self.closing || self.calls.values().any(|call| Self::is_numbered(&call.request));
        (!is_busy).then_some(self.next_sequence)
    }

    /// Closes the present session, and goes on in another. That is not trusted until it has been renewed.
    pub(crate) fn replace(&mut self, io: &mut Io<'_>, state: &SessionState) {
        // The answer to a renewal of the present session would count for the other.
        self.calls.retain(|_, call| !is_of_session(&call.request));
        self.in_flight = self.calls.values().filter(|call| call.sent_at.is_some()).count();
        self.opening = false;
        self.renewing = false;
        if let Some(client) = self.client {
            self.send_close(io, client);
            let numbered: Vec<u64> =
                self.calls.iter().filter(|(_, call)| call.sequence != 0).map(|(id, _)| *id).collect();
            for id in numbered {
                self.finish(id, Err(MdsError::SessionEnded(client)));
            }
        }
        self.client = Some(state.client);
        self.nonce = state.nonce;
        self.next_sequence = state.next_sequence;
        self.renewed_at = None;
        self.next_renew = io.now;
        self.pump(io);
    }

    /// Nobody waits for the answer. If the call is lost, the session expires.
    fn send_close(&mut self, io: &mut Io<'_>, session: ClientId) {
        let Link::Up { link, .. } = self.link else { return };
        let sequence = self.next_sequence;
        let request = MdsRequest::SessionClose;
        let call = Call { session, sequence, acknowledged: sequence - 1, wall_ns: io.wall.as_nanos(), request };
        self.next_id += 1;
        io.out.send(link, FrameKind::MdsCall, self.next_id, cairn_wire::encode(&call));
    }
}
