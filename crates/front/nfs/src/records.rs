//! What version 4 keeps in the cluster. Format: `docs/formats/shared-files.md`.

use cairn_service::{Error, Record, Store};
use cairn_types::InodeId;
use cairn_vfs::locks::{self, Span};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;

pub(crate) const SERVERS: &str = "nfs/servers/";
pub(crate) const CLIENTS: &str = "nfs/clients/";
pub(crate) const EVICTIONS: &str = "nfs/evictions/";

/// Names one boot of a client at one server, and at that server's successors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClientKey(pub u64);

impl fmt::Display for ClientKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

impl ClientKey {
    pub fn parse(text: &str) -> Option<Self> {
        cairn_types::hex::decode_array(text).map(u64::from_be_bytes).map(Self)
    }
}

/// Written at each takeover, and whenever another process changes the records of this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServerRecord {
    /// Random. By it, clients recognize the successor of their server.
    pub identity: u64,
}

/// A client that may reclaim its opens and locks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientRecord {
    /// What the client calls itself, with escapes for all but printable ASCII.
    pub name: String,
    pub address: IpAddr,
    /// When it connected, in Unix seconds.
    pub since: u64,
}

/// A record of which only the existence matters.
#[derive(Serialize, Deserialize)]
pub(crate) struct Mark {}

/// The bits of OPEN: what it uses, and what it denies to others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Share {
    pub access: u32,
    pub deny: u32,
}

/// What one client holds on one file. Mounts read it as a [`locks::LockRecord`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holdings {
    pub locks: Vec<Span>,
    /// What its opens allowed when this was written.
    #[serde(default)]
    pub access: u32,
    /// The union of its opens that deny something.
    #[serde(default)]
    pub share: Share,
    /// Where the server last saw the file.
    #[serde(default)]
    pub path: Option<String>,
}

impl Holdings {
    pub fn is_empty(&self) -> bool {
        self.locks.is_empty() && self.share.deny == 0
    }
}

impl Record for ServerRecord {}
impl Record for ClientRecord {}
impl Record for Mark {}
impl Record for Holdings {}

/// The keys of the server with this name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Keys(pub String);

impl Keys {
    pub fn role(&self) -> String {
        format!("nfs/{}", self.0)
    }

    /// Exists while a process has the role.
    pub fn leader(&self) -> String {
        format!("leader/{}", self.role())
    }

    pub fn server(&self) -> String {
        format!("{SERVERS}{}", self.0)
    }

    pub fn clients(&self) -> String {
        format!("{CLIENTS}{}/", self.0)
    }

    pub fn client(&self, client: ClientKey) -> String {
        format!("{}{client}", self.clients())
    }

    pub fn evictions(&self) -> String {
        format!("{EVICTIONS}{}/", self.0)
    }

    pub fn eviction(&self, client: ClientKey) -> String {
        format!("{}{client}", self.evictions())
    }

    pub fn holdings(&self, inode: InodeId, client: ClientKey) -> String {
        format!("{}nfs-{}-{client}", locks::prefix(inode), self.0)
    }
}

/// The server and the client in the key of a client or of an eviction.
pub(crate) fn client_of(key: &str) -> Option<(Keys, ClientKey)> {
    let mut parts = key.rsplit('/');
    let client = ClientKey::parse(parts.next()?)?;
    Some((Keys(parts.next()?.to_owned()), client))
}

/// The file and the holder in the key of a lock record.
pub(crate) fn file_of(key: &str) -> Option<(InodeId, &str)> {
    let (inode, holder) = key.strip_prefix(locks::PREFIX)?.split_once('/')?;
    Some((InodeId(inode.parse().ok()?), holder))
}

pub(crate) struct StoredHoldings {
    pub server: Keys,
    pub client: ClientKey,
    pub inode: InodeId,
    pub holdings: Holdings,
}

impl StoredHoldings {
    fn new(key: &str, holdings: Holdings) -> Option<Self> {
        let (inode, holder) = file_of(key)?;
        let (server, client) = holder.strip_prefix("nfs-")?.rsplit_once('-')?;
        Some(Self { server: Keys(server.to_owned()), client: ClientKey::parse(client)?, inode, holdings })
    }

    /// Those of all NFS clients.
    pub async fn list(store: &Store) -> Result<Vec<Self>, Error> {
        let all = store.list::<Holdings>(locks::PREFIX).await?;
        Ok(all.into_iter().filter_map(|stored| Self::new(&stored.key, stored.value)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read<T: Record>(json: &str) -> T {
        let record = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), json);
        record
    }

    #[test]
    fn stored_records_of_version_1_are_read_and_written_and_mounts_read_the_locks() {
        assert_eq!(read::<ServerRecord>(r#"{"identity":7}"#).identity, 7);
        assert_eq!(read::<ClientRecord>(r#"{"name":"Linux NFSv4.2 db","address":"10.0.0.5","since":9}"#).since, 9);
        let json = concat!(
            r#"{"locks":[{"flock":false,"exclusive":true,"start":10,"end":19}],"#,
            r#""access":3,"share":{"access":3,"deny":2},"path":"/db/a"}"#
        );
        assert_eq!(serde_json::from_str::<locks::LockRecord>(json).unwrap().locks, read::<Holdings>(json).locks);
    }

    #[test]
    fn a_key_names_its_server_even_if_that_has_a_dash() {
        let keys = Keys("a-b".into());
        let client = ClientKey(255);
        let key = keys.holdings(InodeId(12), client);
        assert_eq!(key, "files/locks/12/nfs-a-b-00000000000000ff");
        let stored = StoredHoldings::new(&key, Holdings::default()).unwrap();
        assert_eq!((&stored.server, stored.client, stored.inode), (&keys, client, InodeId(12)));
        assert!(StoredHoldings::new("files/locks/12/00000000000000ff", Holdings::default()).is_none());
        assert_eq!(client_of("nfs/clients/a-b/00000000000000ff"), Some((keys, client)));
    }
}
