//! Ending the locks that no server ends: those of a server that is gone, and those in a backup of the metadata.

use crate::clients::Reaper;
use crate::records::{CLIENTS, EVICTIONS, file_of};
use cairn_env_real::runtime;
use cairn_service::{Backoff, Duty, Handle};
use futures::future::BoxFuture;
use std::time::Duration;

const PERIOD: Duration = Duration::from_secs(30);

/// Runs a [`Reaper`] for as long as it is polled. Any number of processes may do so at once.
pub fn run_reaper(handle: Handle) -> BoxFuture<'static, !> {
    Box::pin(async move {
        let duty =
            Duty::new("nfs-reaper", "could not release the locks of stopped NFS servers", Backoff::fixed(PERIOD));
        let mut reaper = Reaper::default();
        loop {
            if let Err(error) = duty.step(reaper.step(&handle)).await {
                duty.note_failure("", &error);
            }
            runtime::sleep(PERIOD).await;
        }
    })
}

/// True for the key of a record about a client or its locks.
pub fn is_client_state(key: &str) -> bool {
    key.starts_with(CLIENTS)
        || key.starts_with(EVICTIONS)
        || file_of(key).is_some_and(|(_, holder)| holder.starts_with("nfs-"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::{ClientKey, Keys};

    #[test]
    fn clients_and_their_locks_are_client_state_and_exports_are_not() {
        let keys = Keys("a".to_owned());
        let client = ClientKey::parse("00000000000000ff").unwrap();
        let state = [keys.client(client), keys.eviction(client), keys.holdings(cairn_types::InodeId(7), client)];
        assert!(state.iter().all(|key| is_client_state(key)));
        assert!(!is_client_state("nfs/exports/nfs-a") && !is_client_state(&keys.server()));
    }
}
