//! The nodes whose device service runs, and the encryption keys that each has. Format: `docs/formats/csi.md`.
//!
//! A device service of release 0.2 does not announce itself. So where no node is known, nothing is refused.

use crate::{Error, Result};
use cairn_service::{Batch, Record, Store};
use serde::{Deserialize, Serialize};
use tonic::Code;

const NODES: &str = "csi/node/";

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Presence {
    /// The ids of the keys that are loaded.
    keys: Vec<String>,
}

impl Record for Presence {}

/// Records a node until the session ends. Unless `is_new`, a record that is right is left alone.
pub(crate) async fn announce(store: &Store, node: &str, keys: Vec<String>, is_new: bool) -> Result<()> {
    let key = format!("{NODES}{node}");
    let presence = Presence { keys };
    if is_new || store.get::<Presence>(&key).await?.is_none_or(|stored| stored.value != presence) {
        store.commit(Batch::new().put_ephemeral(key, &presence)).await?;
    }
    Ok(())
}

/// Fails with `NOT_FOUND` for a node that has no device service.
pub(crate) async fn require_node(store: &Store, node: &str) -> Result<()> {
    let is_known = store.get::<Presence>(&format!("{NODES}{node}")).await?.is_some();
    if is_known || store.list::<Presence>(NODES).await?.is_empty() {
        return Ok(());
    }
    Err(Error::new(Code::NotFound, format!("node {node} does not exist, or `cairn csi devices` does not run on it")))
}

/// False when it is known that no node has the key with this id.
pub(crate) async fn may_have_key(store: &Store, id: &str) -> Result<bool> {
    let nodes = store.list::<Presence>(NODES).await?;
    Ok(nodes.is_empty() || nodes.iter().any(|node| node.value.keys.iter().any(|key| key == id)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_stored_node_is_read() {
        let stored: super::Presence = serde_json::from_str(r#"{"keys":["0102030405060708"]}"#).unwrap();
        assert_eq!(stored.keys, ["0102030405060708"]);
    }
}
