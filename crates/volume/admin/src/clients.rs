//! Describing and revoking clients.

use crate::{Error, Result, cluster};
pub use cairn_access::clients::{describe, describe_wait};
use cairn_client::LocalClient;
use cairn_macros::boxed;
use cairn_service::{Batch, Record, Store};
use cairn_types::{ClientId, CsId, Duration};
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::{CsState, LEASE_TERM, MdsError, MdsRequest, SessionInfo, VolumeInfo};
use serde::{Deserialize, Serialize};

/// All polls together take a little longer than a chunk server may need to answer.
const REVOKE_POLL_PERIOD: Duration = Duration::from_millis(100);
const REVOKE_POLLS_MAX: u32 = 160;
/// A holder drops forwarded commands that are older; see rule 4 of `docs/design/multipath.md`.
pub(crate) const TRANSIT_MAX: Duration = Duration::from_secs(3);
const SERVED: &str = "served/";

/// What a session serves by NBD or vhost-user-blk. Format: `docs/formats/services.md`.
#[derive(Serialize, Deserialize)]
struct Served {
    volumes: Vec<u64>,
}

impl Record for Served {}

/// Records what the session of `store` serves, until it ends. The metadata know only the holder of a volume, and not a
/// server that reads or forwards.
#[boxed]
pub async fn record_served(store: &Store, chains: &[ChainOf]) -> Result<()> {
    let volume = |chain: &ChainOf| if let ChainOf::Volume(volume) = chain { Some(volume.0) } else { None };
    let served = Served { volumes: chains.iter().filter_map(volume).collect() };
    store.commit(Batch::new().put_ephemeral(format!("{SERVED}{}", cairn_records::new_id()), &served)).await?;
    Ok(())
}

/// The clients among `sessions` that serve `volume` by NBD or vhost-user-blk.
#[boxed]
pub async fn serving(store: &Store, sessions: &[SessionInfo], volume: &VolumeInfo) -> Result<Vec<ClientId>> {
    let records = store.list::<Served>(SERVED).await?;
    let serves = |session: &&SessionInfo| {
        let mut own = records.iter().filter(|record| record.owner == Some(session.client));
        own.any(|record| record.value.volumes.contains(&volume.volume.0))
    };
    Ok(sessions.iter().filter(serves).map(|session| session.client).collect())
}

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

/// Revokes those of `writers` that are left. Returns when none of them can write, not even by forwarding to a holder.
#[boxed]
pub async fn revoke_writers(session: &LocalClient, writers: &[ClientId]) -> Result<()> {
    if writers.is_empty() {
        return Ok(());
    }
    for &client in writers {
        match session.call(MdsRequest::SessionRevoke { client }).await {
            Ok(_) => tracing::warn!("revoked {client} to fence its host"),
            Err(MdsError::NotFound(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    await_forwarders().await;
    for &client in writers {
        if let Err(error) = revoke(session, client, || ()).await
            && !error.is_not_found()
        {
            return Err(error);
        }
    }
    Ok(())
}

/// A revoked forwarder that does not hear of it goes on until its last renewal is out of date.
pub async fn await_forwarders() {
    tokio::time::sleep(LEASE_TERM + TRANSIT_MAX).await;
}

async fn unreachable_servers(session: &LocalClient) -> Result<Vec<CsId>> {
    let (_, servers) = cluster::topology(session).await?;
    Ok(servers.iter().filter(|cs| matches!(cs.state, CsState::Inactive | CsState::Offline)).map(|cs| cs.cs).collect())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_stored_record_of_a_server_is_read() {
        assert_eq!(serde_json::from_str::<super::Served>(r#"{"volumes":[7,9]}"#).unwrap().volumes, [7, 9]);
    }
}
