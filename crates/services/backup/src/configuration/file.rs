//! The object that holds one backup of the configuration: a plain header, and the sealed document.

use super::document::Configuration;
use crate::format::{DecodeError, SHOWN_DIGITS};
use crate::objects::{compress, decompress};
use crate::storage::{Depth, Storage};
use crate::{Error, Result};
use cairn_export::keys::MasterKey;
use cairn_policy::{stamp, time_of};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::fmt;

const DIRECTORY: &str = "configuration/";
const SUFFIX: &str = ".sealed";
const VERSION: u32 = 1;
const HEADER_SIZE_MAX: usize = 4 << 10;
/// Of the document before its compression.
const SIZE_MAX: usize = 256 << 20;

/// Ids sort by age.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConfigurationId {
    pub time_ns: Timestamp,
    pub cluster: String,
}

impl ConfigurationId {
    pub fn path(&self) -> String {
        format!("{DIRECTORY}{}/{}{SUFFIX}", self.cluster, stamp(self.time_ns))
    }

    fn parse(name: &str) -> Option<Self> {
        let (cluster, time) = name.strip_suffix(SUFFIX)?.split_once('/')?;
        cairn_types::hex::decode_array::<16>(cluster)?;
        let time = time_of(time).filter(|parsed| stamp(*parsed) == time)?;
        Some(Self { time_ns: time, cluster: cluster.to_owned() })
    }
}

impl fmt::Display for ConfigurationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.SHOWN_DIGITS$}-configuration-{}", self.cluster, stamp(self.time_ns))
    }
}

/// Those of all clusters, oldest first.
pub(crate) async fn ids(storage: &Storage) -> Result<Vec<ConfigurationId>> {
    let names = storage.list(DIRECTORY.to_owned(), Depth::All).await?;
    let mut ids = Vec::from_iter(names.iter().filter_map(|name| ConfigurationId::parse(name)));
    ids.sort();
    Ok(ids)
}

/// The first line of the object. It is all that is parsed before the key has authenticated the object.
#[derive(Debug, Serialize, Deserialize)]
pub struct Header {
    version: u32,
    pub(crate) cluster_name: String,
    /// The id of the master key.
    pub(crate) key: String,
}

impl Header {
    pub(super) fn new(cluster_name: String, key: String) -> Self {
        Self { version: VERSION, cluster_name, key }
    }

    /// Reads it from the start of an object, and returns its size too.
    pub fn decode(bytes: &[u8]) -> Result<(Self, usize), DecodeError> {
        let end = bytes
            .iter()
            .take(HEADER_SIZE_MAX)
            .position(|byte| *byte == b'\n')
            .ok_or_else(|| DecodeError("has no header".to_owned()))?;
        let header: Self =
            serde_json::from_slice(&bytes[..end]).map_err(|_| DecodeError("has a damaged header".to_owned()))?;
        if header.version > VERSION {
            return Err(DecodeError(format!("was written by a later release, in version {}", header.version)));
        }
        Ok((header, end + 1))
    }
}

/// With its name in the context, an old backup cannot pass for the newest.
fn context(id: &ConfigurationId, header: &[u8]) -> Vec<u8> {
    [id.path().as_bytes(), header].concat()
}

pub(super) fn seal(id: &ConfigurationId, header: &Header, key: &MasterKey, content: &Configuration) -> Result<Vec<u8>> {
    let plain = serde_json::to_vec(content).expect("a configuration is JSON");
    if plain.len() > SIZE_MAX {
        return Err(Error::refused(format!("the configuration has more than {SIZE_MAX} bytes")));
    }
    let packed = compress(&plain).map_err(|error| Error::refused(format!("compress the configuration: {error}")))?;
    let mut bytes = serde_json::to_vec(header).expect("a header is JSON");
    bytes.push(b'\n');
    bytes.extend(key.seal(&context(id, &bytes), &packed, cairn_env_real::random_bytes()));
    Ok(bytes)
}

/// An object as it was read.
pub(crate) struct Sealed {
    id: ConfigurationId,
    pub header: Header,
    header_size: usize,
    bytes: Vec<u8>,
}

fn damaged(id: &ConfigurationId, why: &str) -> Error {
    Error::Damaged(format!("object {} {why}", id.path()))
}

impl Sealed {
    pub async fn read(storage: &Storage, id: &ConfigurationId) -> Result<Self> {
        let bytes = storage.get(id.path(), SIZE_MAX as u64).await?;
        Self::parse(id, bytes.ok_or_else(|| damaged(id, "is missing"))?)
    }

    fn parse(id: &ConfigurationId, bytes: Vec<u8>) -> Result<Self> {
        let (header, header_size) = Header::decode(&bytes).map_err(|error| damaged(id, &error.to_string()))?;
        Ok(Self { id: id.clone(), header, header_size, bytes })
    }

    pub fn open(&self, key: &MasterKey) -> Result<Configuration> {
        let id = &self.id;
        let (header, sealed) = self.bytes.split_at(self.header_size);
        let packed = key.unseal(&context(id, header), sealed).ok_or_else(|| damaged(id, "does not decrypt"))?;
        let plain = decompress(&packed, SIZE_MAX).map_err(|_| damaged(id, "does not decompress"))?;
        // The error of the parser could quote a secret.
        serde_json::from_slice(&plain).map_err(|_| damaged(id, "holds no configuration"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_opens_only_unchanged_and_under_its_own_name() {
        let id = ConfigurationId { time_ns: Timestamp::from_nanos(1_000_000), cluster: "a".repeat(32) };
        let key = MasterKey::new([7; 32]);
        let content = Configuration { target: "offsite".to_owned(), ..Configuration::default() };
        let bytes = seal(&id, &Header::new("stor1".into(), "01".into()), &key, &content).unwrap();
        let open = |id: &ConfigurationId, bytes: &[u8]| Sealed::parse(id, bytes.to_vec())?.open(&key);
        assert!(open(&id, &bytes).unwrap() == content);
        assert!(open(&ConfigurationId { time_ns: Timestamp::from_nanos(2_000_000), ..id.clone() }, &bytes).is_err());
        for index in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            assert!(matches!(open(&id, &changed), Err(Error::Damaged(_))), "byte {index}");
            assert!(matches!(open(&id, &bytes[..index]), Err(Error::Damaged(_))), "size {index}");
        }
    }
}
