//! Deletes a key that nothing uses. Format: `docs/formats/security.md`.
//!
//! A deletion sets a mark, searches for users, and commits only if the mark is unchanged. Whoever gives the key a new
//! user removes the mark afterwards. So either the search finds that user, or the commit fails, or [`confirm_use`]
//! finds the key deleted and puts it back.
//!
//! The search is not atomic, so a rename can hide a user from it. The wrapped key therefore stays in a record of its
//! own, from which it can be exported.

use super::{KeyRecord, NAMES, WrappedKey, find, find_stored, imported, insert, store, users};
use crate::{Error, Local, Result, table};
use cairn_export::keys::{DELETED_KEYS, KEYS};
use cairn_macros::boxed;
use cairn_records::keys::{buckets_prefix, mark_key};
use cairn_service::{Batch, Record, Stored};
use cairn_wire::mds::Severity;
use cairn_wire::mds::encryption::KeyId;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Mark {}

impl Record for Mark {}

pub(super) fn deleted_key(id: &str) -> String {
    format!("{DELETED_KEYS}{id}")
}

/// Deletes the key with this name or id, unless something uses it. `among_objects` searches the S3 store, on which this
/// crate cannot depend.
pub async fn delete(
    local: &Local,
    name: &str,
    among_objects: impl AsyncFnOnce(&WrappedKey) -> Result<Option<String>>,
) -> Result<WrappedKey> {
    let store = store(local);
    let Stored { key: record, value: KeyRecord(key), revision, .. } = find_stored(&store, name).await?;
    let mark = mark_key(&key.id);
    let marked = store.commit(Batch::new().put_ephemeral(&mark, &Mark {})).await?;
    let unmark = Batch::new().expect(&mark, marked).delete(&mark);
    let deleted = async {
        let user = match users::first(local, &key).await? {
            None => among_objects(&key).await?,
            user => user,
        };
        if let Some(user) = user {
            return Err(Error::Used(format!("key {} is in use: {user}", key.name)));
        }
        let mut batch = unmark.clone().expect(&record, revision).delete(&record).delete(format!("{NAMES}{}", key.name));
        for prefix in [format!("encryption/loaded/{}/", key.id), buckets_prefix(&key.id)] {
            batch = table::all(&local.cluster, &prefix)
                .await?
                .into_iter()
                .fold(batch, |batch, stored| batch.delete(stored.key));
        }
        let batch = batch.delete(imported::record_key(&key.id)).put(deleted_key(&key.id), &KeyRecord(key.clone()));
        let event = format!("key {} with id {} was deleted", key.name, key.id);
        match store.commit(batch.event(Severity::Info, "SEC-2004", event)).await {
            Err(cairn_service::Error::Conflict { .. }) => {
                Err(Error::Refused(format!("key {} was used or changed meanwhile; nothing was deleted", key.name)))
            }
            outcome => Ok(outcome.map(drop)?),
        }
    };
    if let Err(error) = deleted.await {
        // The mark is ephemeral, so it ends with the session if this fails.
        let _ = store.commit(unmark).await;
        return Err(error);
    }
    Ok(key)
}

/// Call it after something was given this key. It makes a deletion that has missed the new user fail, or undoes it.
pub(crate) async fn confirm_use(local: &Local, id: KeyId) -> Result<()> {
    let store = store(local);
    let id = id.to_string();
    let confirmed = async {
        if store.get::<Mark>(&mark_key(&id)).await?.is_some() {
            store.commit(Batch::new().delete(mark_key(&id))).await?;
        }
        let Some(deleted) = store.get::<KeyRecord>(&deleted_key(&id)).await? else { return Ok(()) };
        let key = deleted.value.0;
        let how = "restored, because it came into use while it was being deleted";
        match insert(&store, Batch::new(), &key, how).await {
            Err(Error::Exists(_)) if store.get::<KeyRecord>(&format!("{KEYS}{id}")).await?.is_some() => Ok(()),
            Err(Error::Exists(_)) => Err(Error::Refused(format!(
                "key {} was deleted meanwhile, and another has its name; import the output of `cairn key export {id}` \
                 under a new name",
                key.name
            ))),
            outcome => outcome,
        }
    };
    confirmed.await.map_err(|error| Error::Partial(Box::new(error)))
}

/// The key with this name or id, or the deleted key with this id.
#[boxed]
pub async fn export(local: &Local, name: &str) -> Result<WrappedKey> {
    match find(local, name).await {
        Err(error) if error.is_not_found() => find_deleted(local, name).await?.ok_or(error),
        found => found,
    }
}

/// The key with this id, if this cluster has deleted it.
#[boxed]
pub async fn find_deleted(local: &Local, id: &str) -> Result<Option<WrappedKey>> {
    Ok(store(local).get::<KeyRecord>(&deleted_key(id)).await?.map(|stored| stored.value.0))
}
