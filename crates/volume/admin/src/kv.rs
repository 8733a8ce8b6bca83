//! The small key-value store that scripts keep in the cluster. The records of services are not in it.

use crate::{Error, Result};
use cairn_client::LocalClient;
use cairn_macros::boxed;
use cairn_wire::mds::ask;
use cairn_wire::mds::{MdsError, MdsRequest};

/// The value of a key, and its revision.
#[boxed]
pub async fn get(client: &LocalClient, key: &str) -> Result<(Vec<u8>, u64)> {
    let value = client.ask(ask::KvGet { key: key.into() }).await?;
    value.ok_or_else(|| Error::NotFound(format!("there is no key `{key}`")))
}

/// Sets a key if it is at the `expected` revision, where 0 means that it does not exist. Returns the new revision.
#[boxed]
pub async fn put(client: &LocalClient, key: &str, value: Vec<u8>, expected: Option<u64>) -> Result<u64> {
    match client.ask(ask::KvPut { key: key.into(), value, expected }).await {
        Err(MdsError::Refused(why)) if expected == Some(0) && get(client, key).await.is_ok() => {
            Err(crate::Error::Exists(format!("key `{key}` exists already: {why}")))
        }
        outcome => Ok(outcome?),
    }
}

/// Deletes a key if it is at the `expected` revision.
#[boxed]
pub async fn delete(client: &LocalClient, key: &str, expected: Option<u64>) -> Result<()> {
    // Deleting what is not there would look like success to whoever mistyped the key.
    let (_, found) = get(client, key).await?;
    client.call(MdsRequest::KvDelete { key: key.into(), expected: Some(expected.unwrap_or(found)) }).await?;
    Ok(())
}
