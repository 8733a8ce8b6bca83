//! Master keys: their records in the cluster, and the secrets with which a host unwraps them. Format:
//! `docs/formats/security.md`.
//!
//! Each host says in a file of its own where its secret comes from. The cluster never names a command to run.

use crate::Error;
pub use cairn_cipher::MasterKey;
use cairn_cipher::WRAPPED_SIZE;
use cairn_client::LocalClient;
use cairn_types::hex;
use cairn_wire::envelope;
use cairn_wire::mds::MdsError;
use cairn_wire::mds::ask::services;
use cairn_wire::mds::catalog::VolumeSource;
use cairn_wire::mds::encryption::{Encryption, KeyId};
use cairn_wire::mds::services::Entry;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The prefix of the records of keys; the id follows it.
pub const KEYS: &str = "encryption/keys/";
/// The same for deleted keys.
pub const DELETED_KEYS: &str = "encryption/deleted/";
/// The record that names the key of the S3 store.
pub const S3_KEY: &str = "encryption/s3";
/// Shortest and longest secret, in bytes.
const SECRET_MIN: usize = 32;
const SECRET_MAX: usize = 64 << 10;
/// How long a file or a command may take to deliver the secret.
const SECRET_DEADLINE: Duration = Duration::from_secs(30);

fn refused(text: String) -> Error {
    MdsError::Refused(text).into()
}

/// A master key as it is stored and exported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKey {
    /// The [`KeyId`] as hexadecimal digits.
    pub id: String,
    /// Its name in this cluster.
    pub name: String,
    /// The key, encrypted under the secret, as hexadecimal digits.
    pub wrapped: String,
    /// When it was created, in nanoseconds since 1970.
    pub created_ns: u64,
    /// When its secret was last changed.
    pub rotated_ns: Option<u64>,
}

/// A record that refers to a master key, such as [`S3_KEY`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyReference {
    /// The [`KeyId`] as hexadecimal digits.
    pub id: String,
}

impl WrappedKey {
    /// Its id and its wrapped bytes.
    ///
    /// # Errors
    /// When the record is malformed.
    pub fn parts(&self) -> Result<(KeyId, [u8; WRAPPED_SIZE]), Error> {
        let id = KeyId::parse(&self.id).filter(|id| id.to_string() == self.id);
        let parts = id.zip(hex::decode_array(&self.wrapped));
        parts.ok_or_else(|| refused(format!("the record of key {} is damaged", self.name)))
    }

    /// Unwraps it with `secret`. Keys of 0.5.0 are wrapped with the bytes of a text as it was saved.
    pub fn unwrap_with(&self, secret: &[u8]) -> Option<MasterKey> {
        let (id, wrapped) = self.parts().ok()?;
        [&plain_secret(secret), secret].into_iter().find_map(|secret| MasterKey::from_wrapped(&wrapped, secret, &id.0))
    }

    /// Unwraps it with the secret that `source` delivers.
    ///
    /// # Errors
    /// When there is no secret, or a wrong one.
    pub async fn open_with(&self, source: &SecretSource) -> Result<MasterKey, Error> {
        self.parts()?;
        self.unwrap_with(&source.read().await?).ok_or_else(|| {
            let name = &self.name;
            refused(format!(
                "wrong secret for key {name}: {source} does not unwrap it; give the current one to `cairn key load \
                 {name}`"
            ))
        })
    }

    /// Unwraps it with the secret that was loaded on this host.
    ///
    /// # Errors
    /// When none was loaded, or as [`WrappedKey::open_with`].
    pub async fn open(&self, client: &LocalClient) -> Result<MasterKey, Error> {
        let name = &self.name;
        let missing = || {
            refused(format!(
                "key {name} is not loaded on host {}; run `cairn key load {name}` there with --file or --command",
                cairn_client::cluster::host_name()
            ))
        };
        self.open_with(&SecretSource::load(client, name)?.ok_or_else(missing)?).await
    }
}

/// Where a host gets the secret of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretSource {
    /// The content of a file.
    File(PathBuf),
    /// The standard output of a shell command.
    Command(String),
}

impl std::fmt::Display for SecretSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => write!(f, "the file {}", path.display()),
            // A command line may hold a credential.
            Self::Command(_) => f.write_str("the command"),
        }
    }
}

async fn read_bounded(input: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(SECRET_MAX as u64 + 1).read_to_end(&mut bytes).await?;
    if bytes.len() > SECRET_MAX {
        return Err(io::Error::other(format!("it is longer than {SECRET_MAX} bytes")));
    }
    Ok(bytes)
}

/// The bytes that wrap a key: random ones as they are, and a text however its editor has saved it.
pub fn plain_secret(secret: &[u8]) -> Vec<u8> {
    // Of the line ending in big-endian UTF-16, `checked_secret` has left one byte.
    let whole = secret.strip_suffix(b"\0").filter(|_| secret.starts_with(b"\xfe\xff") && secret.len() % 2 == 1);
    cairn_types::text::decode(whole.unwrap_or(secret)).map_or_else(|_| secret.to_vec(), |text| text.trim().into())
}

/// A secret without the line endings at its end. `origin` says in a message where it came from.
///
/// # Errors
/// When it is too short.
pub fn checked_secret(mut secret: Vec<u8>, origin: &dyn std::fmt::Display) -> Result<Vec<u8>, Error> {
    let size = secret.len();
    while secret.pop_if(|byte| matches!(*byte, b'\n' | b'\r')).is_some() {}
    // Random bytes may end in a line ending, so the size before it is removed counts.
    if size < SECRET_MIN || secret.len() < SECRET_MIN / 2 {
        return Err(refused(format!(
            "the secret from {origin} has {} bytes; use at least {SECRET_MIN} random ones",
            secret.len()
        )));
    }
    Ok(secret)
}

impl SecretSource {
    fn path(client: &LocalClient, name: &str) -> Result<PathBuf, Error> {
        let dir = client.cluster_dir().filter(|_| !name.contains('/'));
        let dir =
            dir.ok_or_else(|| refused(format!("this program has no cluster files in which to find key {name}")))?;
        Ok(dir.join("keys").join(format!("{name}.json")))
    }

    /// What [`SecretSource::save`] has stored for a key on this host.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn load(client: &LocalClient, name: &str) -> Result<Option<Self>, Error> {
        let path = Self::path(client, name)?;
        match std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|error| refused(format!("read {}: {error}", path.display()))),
        }
    }

    /// Stores where this host gets the secret of a key. The secret itself is not stored.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn save(&self, client: &LocalClient, name: &str) -> Result<(), Error> {
        let path = Self::path(client, name)?;
        let write = || {
            let dir = path.parent().expect("it is in the directory of keys");
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            cairn_env_real::sync_parent(dir)?;
            cairn_env_real::replace_file(&path, &serde_json::to_vec(self)?, 0o600)
        };
        write().map_err(|error| refused(format!("write {}: {error}", path.display())))
    }

    /// The secret, without line endings at its end.
    ///
    /// # Errors
    /// When the file or the command fails, takes too long, or delivers too little or too much.
    pub async fn read(&self) -> Result<Vec<u8>, Error> {
        let late = |_| Err(io::Error::other(format!("no answer within {} s", SECRET_DEADLINE.as_secs())));
        let read = tokio::time::timeout(SECRET_DEADLINE, self.fetch()).await.unwrap_or_else(late);
        checked_secret(read.map_err(|error| refused(format!("read the secret from {self}: {error}")))?, self)
    }

    async fn fetch(&self) -> io::Result<Vec<u8>> {
        let line = match self {
            Self::File(path) => return read_bounded(tokio::fs::File::open(path).await?).await,
            Self::Command(line) => line,
        };
        let mut command = tokio::process::Command::new("/bin/sh");
        command.arg("-c").arg(line).current_dir("/").stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn()?;
        let secret = read_bounded(child.stdout.take().expect("it is piped")).await?;
        match child.wait().await? {
            status if status.success() => Ok(secret),
            status => Err(io::Error::other(format!("it ended with {status}"))),
        }
    }
}

/// Reads a record of the services' table, which `cairn-service` does for the crates above this one.
fn decode_record<T: DeserializeOwned>(entry: Option<Entry>) -> Result<Option<T>, Error> {
    let Some(Entry { key, value, .. }) = entry else { return Ok(None) };
    let unreadable = |_| Error::Failed(format!("the record `{key}` cannot be read by this release"));
    envelope::decode(&value, 1).map(Some).map_err(unreadable)
}

async fn wrapped_key(client: &LocalClient, key: String) -> Result<Option<WrappedKey>, Error> {
    decode_record(client.ask(services::Get { key }).await?)
}

/// The master key with this id, unwrapped with this host's secret.
///
/// # Errors
/// When the cluster lacks it, or as [`WrappedKey::open`].
pub async fn master_key(client: &LocalClient, id: KeyId) -> Result<MasterKey, Error> {
    if let Some(record) = wrapped_key(client, format!("{KEYS}{id}")).await? {
        return record.open(client).await;
    }
    let remedy = match wrapped_key(client, format!("{DELETED_KEYS}{id}")).await? {
        Some(_) => format!("was deleted; give the output of `cairn key export {id}` to `cairn key import`"),
        None if client.trust().is_limited() => {
            "no project of this host lists; an administrator adds it with `cairn project set --key`".to_owned()
        }
        None => "this cluster does not have; add it with `cairn key import`".to_owned(),
    };
    Err(refused(format!("the data is encrypted with key {id}, which {remedy}")))
}

/// The encryption of a new family of volumes.
pub fn new_encryption(key: KeyId) -> Encryption {
    Encryption { key, salt: cairn_env_real::random_bytes() }
}

/// The key of the root directory, with which new data is encrypted unless it is told otherwise.
///
/// # Errors
/// [`Error::Mds`].
pub async fn root_key(cluster: &crate::Cluster) -> Result<Option<KeyId>, Error> {
    let pairs = cluster.ask(cairn_wire::mds::ask::AttributesGet { inode: cairn_types::InodeId::ROOT }).await?;
    Ok(pairs.iter().find(|(name, _)| name == "encryption").and_then(|(_, id)| KeyId::parse(id)))
}

/// The content of a new volume of the S3 store: zeros, encrypted if the store is.
///
/// # Errors
/// [`Error::Mds`].
pub async fn s3_source(cluster: &crate::Cluster, size: u64) -> Result<VolumeSource, Error> {
    let Some(KeyReference { id }) = decode_record(cluster.ask(services::Get { key: S3_KEY.to_owned() }).await?)? else {
        return Ok(VolumeSource::Empty(size));
    };
    let key = KeyId::parse(&id).ok_or_else(|| Error::Failed(format!("the record `{S3_KEY}` is damaged")))?;
    Ok(VolumeSource::Encrypted(size, new_encryption(key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(source: SecretSource) -> Result<Vec<u8>, String> {
        cairn_env_real::block_on_local(source.read()).unwrap().map_err(|error| error.to_string())
    }

    #[test]
    fn a_secret_is_bounded_and_a_failed_command_delivers_none() {
        let command = |line: &str| read(SecretSource::Command(line.to_owned()));
        assert_eq!(command("printf '%040d\\r\\n' 0"), Ok(vec![b'0'; 40]));
        assert!(command("echo short").unwrap_err().contains("has 5 bytes; use at least 32"));
        assert!(command("printf '%040d' 0; exit 3").unwrap_err().contains("exit status: 3"));
        assert!(read(SecretSource::File("/dev/zero".into())).unwrap_err().contains("longer than"));
    }

    /// The record and the ciphertext were computed independently, from the format page.
    #[test]
    fn a_stored_key_still_yields_the_same_ciphertext() {
        let stored = r#"{"id":"0102030405060708","name":"main","created_ns":1,"rotated_ns":null,
            "wrapped":"030303030303030303030303673eb8778431549bc2fe810768f8c4f6fc046eba25ff02ce149568e0b2091269f2c97e6f5e3d73c0930b73c1e7f91a6f"}"#;
        let key: WrappedKey = serde_json::from_str(stored).unwrap();
        let source: SecretSource = serde_json::from_str(r#"{"command":"printf '%032d' 0"}"#).unwrap();
        let master = cairn_env_real::block_on_local(key.open_with(&source)).unwrap().unwrap();
        let mut block = [0; 4096];
        master.cipher(&[2; 16]).encrypt(5, &[1; 4096], &mut block);
        assert_eq!(hex::encode(&block[4080..]), "d6393f1f6608bd463d7a1b950457c4bd");
    }
}
