//! What a gateway needs when its network half works. Design: `docs/design/network.md`.

use super::LocalClient;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{sleep, spawn};
use cairn_types::{Duration, VolumeId};
use cairn_wire::mds::LEASE_TERM;

const CONTEST_EVERY: Duration = Duration::from_secs(1);

impl LocalClient {
    /// True while the leader finds that this client reaches no running chunk server on another host.
    pub fn is_isolated(&self) -> bool {
        self.0.reactor.peek(|core| core.is_isolated())
    }

    /// Loses all leases and ephemeral records, as if the session had expired, and opens another session. Unlike closing
    /// a volume, this needs no chunk server. Writes that were not flushed may be lost.
    pub fn abandon_session(&self) {
        let Some(session) = self.session() else { return };
        self.0.reactor.with(|core, now, out| core.abandon_session(now, out));
        // Without a contest, a successor would wait for the whole term of the session.
        let client = self.clone();
        spawn(async move {
            let end = monotonic() + LEASE_TERM;
            while monotonic() < end {
                client.contest(session, true);
                sleep(CONTEST_EVERY).await;
            }
        });
    }

    /// Requests to `volume` wait for another gateway. This counts as one waiting request for the cluster's health,
    /// until [`LocalClient::note_forwarding_works`], or until it has not been repeated for 10 seconds.
    pub fn note_forwarding_stalls(&self, volume: VolumeId) {
        self.0.reactor.with(|core, now, out| core.note_forwarding_stalls(now, volume, out));
    }

    /// A request to `volume` was answered.
    pub fn note_forwarding_works(&self, volume: VolumeId) {
        self.0.reactor.peek_mut(|core| core.note_forwarding_works(volume));
    }
}
