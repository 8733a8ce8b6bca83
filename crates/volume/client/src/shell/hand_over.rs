//! The hand-over of a session between two processes of one host.

use super::LocalClient;
use crate::{SessionBusy, SessionState};

impl LocalClient {
    /// Calls `offer` with the session, if the client is at rest. `offer` blocks this thread, so the client sends
    /// nothing meanwhile. It may return only if no other process has adopted the session, or ever will.
    ///
    /// # Errors
    /// [`SessionBusy`]. `offer` was not called.
    pub fn lend_session(&self, offer: &mut dyn FnMut(SessionState)) -> Result<(), SessionBusy> {
        let state = self.0.reactor.with(|core, now, out| core.describe_session(now, out))?;
        let client = state.client;
        // The end of this process must not count as the death of the session.
        self.0.session_lock.release();
        offer(state);
        if let Some(cluster) = self.cluster() {
            self.lock_session(cluster, client);
        }
        Ok(())
    }

    /// Continues the session of another process; see [`crate::ClientCore::adopt_session`].
    pub fn adopt_session(&self, state: &SessionState) {
        self.0.reactor.with(|core, now, out| core.adopt_session(now, state, out));
    }

    /// Call it when the volumes in use are open again; see [`crate::ClientCore::release_inherited`].
    pub fn release_inherited(&self, state: &SessionState) {
        self.0.reactor.with(|core, now, out| core.release_inherited(now, state, out));
    }
}
