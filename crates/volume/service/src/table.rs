//! Reads the services' table on the client's thread. A cluster that is not upgraded has no keys.

use crate::operation::Result;
use crate::{Record, store};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_wire::mds::services::{Entry, ServiceReply, ServiceRequest};
use cairn_wire::mds::{LIST_MAX, MdsReply, MdsRequest};

/// A page, and whether it is the last.
#[boxed]
pub async fn entries(cluster: &Cluster, request: ServiceRequest) -> Result<(Vec<Entry>, bool), cairn_export::Error> {
    match cluster.call(MdsRequest::Service(request)).await {
        Ok(MdsReply::Service(ServiceReply::Entries { entries, end })) => Ok((entries, end)),
        Ok(other) => Err(cairn_export::Error::Failed(format!("unexpected reply {}", other.debug_text()))),
        Err(cairn_export::Error::NeedsUpgrade) => Ok((Vec::new(), true)),
        Err(error) => Err(error),
    }
}

/// All entries with a prefix.
#[boxed]
pub async fn all(cluster: &Cluster, prefix: &str) -> Result<Vec<Entry>> {
    let mut all: Vec<Entry> = Vec::new();
    loop {
        let after = all.last().map(|last| last.key.clone()).unwrap_or_default();
        let list = ServiceRequest::List { prefix: prefix.to_owned(), after, limit: LIST_MAX as u32 };
        let (page, end) = entries(cluster, list).await?;
        let is_last = end || page.is_empty();
        all.extend(page);
        if is_last {
            return Ok(all);
        }
    }
}

/// The key and the record of an entry that is not wrapped.
pub fn decode<T: Record>(entry: Entry) -> Result<(String, T)> {
    Ok(store::decode(entry).map(|stored| (stored.key, stored.value))?)
}

/// The keys with a prefix, and their records.
pub async fn list<T: Record>(cluster: &Cluster, prefix: &str) -> Result<Vec<(String, T)>> {
    all(cluster, prefix).await?.into_iter().map(decode).collect()
}

/// The same for one key.
pub async fn get<T: Record>(cluster: &Cluster, key: String) -> Result<Option<T>> {
    entries(cluster, ServiceRequest::Get { key }).await?.0.pop().map(|entry| Ok(decode(entry)?.1)).transpose()
}
