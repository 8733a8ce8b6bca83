//! Describing and revoking clients.

use crate::{Error, Result, cluster};
pub use cairn_access::clients::{describe, describe_wait};
use cairn_client::LocalClient;
use cairn_types::{ClientId, CsId, Duration};
use cairn_wire::mds::{CsState, MdsError, MdsRequest};

/// Together a little longer than a chunk server may take to answer.
const REVOKE_POLL_PERIOD: Duration = Duration::from_millis(100);
const REVOKE_POLLS_MAX: u32 = 160;

/// Ends a session by force and waits until its leases are released. `waiting` is called if that takes a while.
///
/// Returns the chunk servers that could not be reached, and so have not fenced the client.
pub async fn revoke(session: &LocalClient, client: ClientId, waiting: impl Fn()) -> Result<Vec<CsId>> {
    if session.session() == Some(client) {
        return Err(Error::Refused(format!("{client} is the session that serves this request; it was not revoked")));
    }
    session.call(MdsRequest::SessionRevoke { client }).await?;
    let released = async {
        for poll in 0..REVOKE_POLLS_MAX {
            // A session that is no longer known holds nothing, and all reachable servers refuse it.
            match session.call(MdsRequest::SessionRevoke { client }).await {
                Err(MdsError::NotFound(_)) => return unreachable_servers(session).await,
                other => other?,
            };
            if poll == 0 {
                waiting();
            }
            tokio::time::sleep(REVOKE_POLL_PERIOD).await;
        }
        Err(Error::Refused(format!(
            "{client} is revoked, but its leases are not released yet; run this command again to wait for that"
        )))
    };
    released.await.map_err(|error| Error::Partial(error.into()))
}

async fn unreachable_servers(session: &LocalClient) -> Result<Vec<CsId>> {
    let (_, servers) = cluster::topology(session).await?;
    Ok(servers.iter().filter(|cs| matches!(cs.state, CsState::Inactive | CsState::Offline)).map(|cs| cs.cs).collect())
}
