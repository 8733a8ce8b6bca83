//! Replicas in the trash. Such a volume stays locked, and its role waits in its record of the trash. So the bridge
//! neither fills nor promotes it, and its source may create a new replica.

use super::{TrashRecord, contains, key};
use crate::locks::{self, Mark};
use crate::{Local, Result, transfer};
use cairn_macros::boxed;
use cairn_records::tracked::{self, Role, Tracked};
use cairn_service::{Batch, Error::Conflict, Store};
use cairn_types::VolumeId;

/// Moves the role of a replica in the trash into its record there, and ends that of a volume that has moved away. It
/// can be repeated.
#[boxed]
pub async fn set_role_aside(store: &Store, volume: VolumeId) -> Result<()> {
    loop {
        let Some(stored) = store.get::<TrashRecord>(&key(volume)).await? else { return Ok(()) };
        let tracked = tracked::get(store, volume).await?;
        let Some(replica) = tracked.filter(|tracked| tracked.source().is_some()) else { return Ok(()) };
        let batch = Batch::new()
            .expect(key(volume), stored.revision)
            .expect(tracked::key(volume), replica.revision)
            .delete(tracked::key(volume))
            .delete(replica.alias_key())
            .delete(transfer::progress_key(volume));
        let replica = Some(replica).filter(|it| matches!(it.role, Role::Replica { .. }));
        let batch = batch.put(key(volume), &TrashRecord { replica, ..stored.value });
        match store.commit(batch).await {
            Err(Conflict { .. }) => {}
            committed => return Ok(committed.map(drop)?),
        }
    }
}

/// Deletes the record of a volume that has left the trash, together with `batch`. A replica gets its role back, unless
/// another volume has taken it. Then it stays a locked copy.
pub(super) async fn give_back(local: &Local, store: &Store, volume: VolumeId, batch: Batch) -> Result<()> {
    loop {
        let Some(stored) = store.get::<TrashRecord>(&key(volume)).await? else { return Ok(()) };
        if contains(&local.cluster.volume(&volume.0.to_string()).await?) {
            return Ok(());
        }
        let mut batch = batch.clone().expect(key(volume), stored.revision).delete(key(volume));
        if let Some(replica) = stored.value.replica
            && is_vacant(store, &replica).await?
        {
            batch = replica.write(batch).put(replica.alias_key(), &Mark {});
        }
        match store.commit(batch).await {
            Err(Conflict { .. }) => {}
            committed => return Ok(committed.map(drop)?),
        }
    }
}

async fn is_vacant(store: &Store, replica: &Tracked) -> Result<bool> {
    let aliases = store.list::<Mark>(&locks::alias_prefix(&replica.global_id)).await?;
    Ok(aliases.is_empty() && tracked::get(store, replica.id()).await?.is_none())
}
