//! Makes the locks of a mount known to the others, through the services' table.
//!
//! A mount adds a lock only in a transaction that also writes the guard of the file, on the condition that the guard is
//! unchanged since before it listed the locks of the others. So two mounts never add conflicting locks.

use super::table::{LockRecord, Span, Table};
use crate::Errno;
use crate::core::Core;
use cairn_service::{Batch, Error, Record, Store};
use cairn_types::InodeId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Files share so many guards. A guard is never deleted, so its revision never repeats.
pub const GUARD_COUNT: u64 = 256;
/// The keys of all lock records begin with this.
pub const PREFIX: &str = "files/locks/";
const RETRY_PAUSE: Duration = Duration::from_millis(250);

#[derive(Serialize, Deserialize)]
struct Guard {}

impl Record for Guard {}

/// The keys of the lock records of a file begin with this.
pub fn prefix(inode: InodeId) -> String {
    format!("{PREFIX}{}/", inode.0)
}

fn is_old_cluster(error: &Error) -> bool {
    matches!(error, Error::Cluster(cairn_export::Error::NeedsUpgrade))
}

impl Core {
    fn lock_key(&self, inode: InodeId) -> String {
        format!("{}{:016x}", prefix(inode), self.id)
    }

    /// Returns after a pause if the request that failed is worth repeating.
    async fn pause_after(&self, error: &Error) -> Result<(), Errno> {
        if error.is_unavailable() {
            cairn_env_real::runtime::sleep(RETRY_PAUSE).await;
            return Ok(());
        }
        self.log.line(format_args!("cannot read or change file locks: {error}"));
        Err(Errno::ENOLCK)
    }

    /// The locks of other mounts. There are none in a cluster that is not upgraded.
    pub(super) async fn foreign_locks(&self, inode: InodeId) -> Result<Vec<Span>, Errno> {
        let Some(store) = self.backend.store() else { return Ok(Vec::new()) };
        let own = self.lock_key(inode);
        loop {
            match store.list::<LockRecord>(&prefix(inode)).await {
                Ok(all) => {
                    return Ok(all.into_iter().filter(|it| it.key != own).flat_map(|it| it.value.locks).collect());
                }
                Err(error) if is_old_cluster(&error) => return Ok(Vec::new()),
                Err(error) => self.pause_after(&error).await?,
            }
        }
    }

    fn with_locks(&self, batch: Batch, inode: InodeId, table: &Table) -> Batch {
        let key = self.lock_key(inode);
        if table.0.is_empty() { batch.delete(key) } else { batch.put_ephemeral(key, &table.record()) }
    }

    /// Stores a table that has no lock that the stored one lacks.
    pub(super) async fn store_fewer_locks(&self, inode: InodeId, table: &Table) -> Result<(), Errno> {
        let Some(store) = self.backend.store() else { return Ok(()) };
        loop {
            match store.commit(self.with_locks(Batch::new(), inode, table)).await {
                Err(error) if !is_old_cluster(&error) => self.pause_after(&error).await?,
                _ => return Ok(()),
            }
        }
    }

    /// Stores and returns the table that `choose` makes from the locks of other mounts, if it makes one.
    pub(super) async fn store_more_locks(
        &self,
        inode: InodeId,
        held: &Table,
        choose: impl Fn(&[Span]) -> Option<Table>,
    ) -> Result<Option<Table>, Errno> {
        let Some(store) = self.backend.store() else { return Ok(choose(&[])) };
        let guard = inode.0 % GUARD_COUNT;
        loop {
            let revision = self.locks.guards.borrow().get(&guard).copied().unwrap_or(0);
            let Some(table) = choose(&self.foreign_locks(inode).await?) else { return Ok(None) };
            match commit_guarded(&store, self.with_locks(Batch::new(), inode, &table), guard, revision).await {
                Ok(revision) => {
                    self.locks.guards.borrow_mut().insert(guard, revision);
                    return Ok(Some(table));
                }
                Err(Error::Conflict { revision, .. }) => _ = self.locks.guards.borrow_mut().insert(guard, revision),
                Err(error) if is_old_cluster(&error) => return Ok(Some(table)),
                // It may have taken effect.
                Err(error) => {
                    self.pause_after(&error).await?;
                    self.store_fewer_locks(inode, held).await?;
                }
            }
        }
    }
}

/// The key of a guard.
pub fn guard_key(guard: u64) -> String {
    format!("files/lock-guards/{guard}")
}

/// Commits a batch if the guard still has this revision, and returns its new one.
///
/// # Errors
/// As [`Store::commit`].
pub async fn commit_guarded(store: &Store, batch: Batch, guard: u64, revision: u64) -> Result<u64, Error> {
    let key = guard_key(guard);
    let batch = if cairn_stdx::planted!("lock_ignores_its_guard") { batch } else { batch.expect(&key, revision) };
    store.commit(batch.put(key, &Guard {})).await
}
