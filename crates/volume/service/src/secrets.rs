//! Wraps the records that hold secrets with a master key. The first such record of a cluster chooses the cluster
//! secret, unless an operator has chosen another key, or none. Format: `docs/formats/security.md`.
//!
//! Each write of such a record is conditional on that choice, so none is stored in plain after it was made.

use crate::{Batch, Error, Handle, Local, Record, Store, cluster_secret};
use cairn_client::LocalClient;
use cairn_export::keys::{self, MasterKey};
use cairn_types::hex;

use cairn_wire::mds::MdsError;
use cairn_wire::mds::ask::services;
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::services::{Entry, Transaction, Write};
use serde::{Deserialize, Serialize};

/// The prefixes of the records that hold secrets.
pub const PREFIXES: [&str; 12] = [
    "alerts/channels/",
    "backup/credentials/",
    "bridge/identity",
    "iscsi/accounts/",
    NFS_EXPORTS,
    "nvme/secrets/",
    "s3/keys/",
    "s3/secrets/",
    "s3/users/",
    "sso/",
    "stopped/nfs/exports/",
    "stopped/sso/",
];
/// Precedes the key of a record that a recovery of the metadata has set aside. It stays wrapped under its own key.
pub const STOPPED: &str = "stopped/";
/// The key of the [`Wrapping`].
pub const WRAPPING: &str = "encryption/secrets";
/// While this key exists, an operator wants the secrets in plain.
pub const UNWRAPPED: &str = "encryption/unwrapped";
/// Stands for the key that is derived from the first cluster secret.
pub const CLUSTER_SECRET: KeyId = KeyId([0; 8]);
const NFS_EXPORTS: &str = "nfs/exports/";
const VERSION: u32 = 1;

/// Names the master key that wraps secrets.
#[derive(Debug, Serialize, Deserialize)]
pub struct Wrapping {
    /// The [`KeyId`] as hexadecimal digits.
    pub id: String,
    /// False if the key was chosen below level 6, when the hosts of NFS servers did not need it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub nfs_exports: bool,
}

impl Record for Wrapping {}

#[derive(Serialize, Deserialize)]
struct Wrapped {
    version: u32,
    key: String,
    wrapped: String,
}

fn is_secret(key: &str) -> bool {
    PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

fn wrapped_under(key: &str) -> &[u8] {
    key.strip_prefix(STOPPED).unwrap_or(key).as_bytes()
}

fn damaged(key: &str) -> Error {
    Error::Record { key: key.to_owned(), reason: "its wrapping is damaged, or that of a later release".to_owned() }
}

/// Opens a master key on this host.
#[cairn_macros::boxed]
pub async fn open_key(client: &LocalClient, id: KeyId) -> Result<MasterKey, Error> {
    if !cluster_secret::is_id(id) {
        return Ok(keys::master_key(client, id).await?);
    }
    let roster = cairn_client::roster::read(client).await?;
    let Some(key) = roster.wrapping_key_of(&id.to_string(), client.trust().cluster_key()) else {
        let text = "this host's auth_digest.key does not open the stored secrets; copy that file from another host";
        return Err(MdsError::Refused(text.to_owned()).into());
    };
    Ok(MasterKey::new(key))
}

pub(crate) fn has_secrets(transaction: &Transaction) -> bool {
    transaction.writes.iter().any(|write| matches!(write, Write::Put { key, .. } if is_secret(key)))
}

pub(crate) async fn wrap(store: &Store, handle: &Handle, mut transaction: Transaction) -> Result<Transaction, Error> {
    let mut wrapping = store.get::<Wrapping>(WRAPPING).await?;
    if wrapping.is_none() && is_undecided(handle).await? {
        choose_cluster_secret(store, handle).await?;
    }
    if wrapping.is_none() {
        // Another process may have stored the first secret meanwhile.
        wrapping = store.get(WRAPPING).await?;
    }
    transaction.conditions.push((WRAPPING.to_owned(), wrapping.as_ref().map_or(0, |stored| stored.revision)));
    let Some(Wrapping { id, nfs_exports }) = wrapping.map(|stored| stored.value) else { return Ok(transaction) };
    for write in &mut transaction.writes {
        if let Write::Put { key, value, .. } = write
            && is_secret(key)
            && (nfs_exports || !key.starts_with(NFS_EXPORTS))
        {
            let master = handle.master_key(KeyId::parse(&id).ok_or_else(|| damaged(WRAPPING))?).await?;
            let wrapped = hex::encode(&master.seal(wrapped_under(key), value, cairn_env_real::random_bytes()));
            *value = serde_json::to_vec(&Wrapped { version: VERSION, key: id.clone(), wrapped }).expect("it is JSON");
        }
    }
    Ok(transaction)
}

/// True while the cluster has no secret, and nobody has asked to store them in plain.
#[cairn_macros::boxed]
pub async fn is_undecided(handle: &Handle) -> Result<bool, Error> {
    for prefix in PREFIXES.into_iter().chain([UNWRAPPED]) {
        let request = services::List { prefix: prefix.to_owned(), after: String::new(), limit: 1 };
        if !handle.ask(request).await?.items.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Changes nothing where no cluster secret can be made, because its hosts have the keys of different passwords.
async fn choose_cluster_secret(store: &Store, handle: &Handle) -> Result<(), Error> {
    let create = async |local: Local| {
        let trust = local.client.trust();
        let mut exists = false;
        let updated = cairn_client::roster::update(&local.client, |roster| {
            exists = roster.create_secret(trust.cluster_key());
            Ok::<_, Error>(None)
        });
        let roster = updated.await?;
        Ok::<_, Error>(exists.then(|| cluster_secret::current(&roster)))
    };
    let Some(id) = handle.run(create).await? else { return Ok(()) };
    let wrapping = Wrapping { id: id.to_string(), nfs_exports: true };
    let choice = Batch::new().expect(WRAPPING, 0).expect(UNWRAPPED, 0).put(WRAPPING, &wrapping);
    match store.commit(choice).await {
        Ok(_) | Err(Error::Conflict { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

pub(crate) async fn unwrap(handle: &Handle, entries: &mut [Entry]) -> Result<(), Error> {
    for Entry { key, value, .. } in entries.iter_mut().filter(|entry| is_secret(&entry.key)) {
        let Ok(stored) = serde_json::from_slice::<Wrapped>(value) else { continue };
        let (id, sealed) = stored.parts().ok_or_else(|| damaged(key))?;
        *value = handle.master_key(id).await?.unseal(wrapped_under(key), &sealed).ok_or_else(|| damaged(key))?;
    }
    Ok(())
}

impl Wrapped {
    fn parts(&self) -> Option<(KeyId, Vec<u8>)> {
        KeyId::parse(&self.key).zip(hex::decode(&self.wrapped)).filter(|_| self.version == VERSION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The record was computed independently, from the format page.
    #[test]
    fn a_stored_record_opens_only_under_its_own_name() {
        let stored = r#"{"version":1,"key":"0102030405060708",
            "wrapped":"030303030303030303030303dc64acc137a530ac5c5bac0014862dde2454054bcb329dca38da427a72"}"#;
        let (_, sealed) = serde_json::from_str::<Wrapped>(stored).unwrap().parts().unwrap();
        let master = MasterKey::new([7; 32]);
        assert_eq!(master.unseal(b"s3/users/a", &sealed).unwrap(), br#"{"version":1}"#);
        assert_eq!(master.unseal(b"s3/users/b", &sealed), None);
    }
}
