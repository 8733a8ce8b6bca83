//! Matches the secrets that an operator has kept with the keys of the lost site.

use super::{Item, ItemState, NewRecovery, typed};
use crate::configuration::document::Configuration;
use crate::keys::wrappings;
use crate::storage::Storage;
use cairn_admin::keys::{self, SecretSource, WrappedKey};
use cairn_admin::{Error, Local, Result};
use cairn_export::keys::{KEYS, MasterKey};

pub(super) struct Keyring {
    secrets: Vec<(SecretSource, Vec<u8>)>,
    exports: Vec<WrappedKey>,
    /// Each key of the site, and the source of the secret that opens it.
    keys: Vec<(WrappedKey, Option<SecretSource>)>,
}

impl Keyring {
    pub async fn read(request: &NewRecovery) -> Result<Self> {
        let mut secrets = Vec::new();
        for source in &request.secrets {
            secrets.push((source.clone(), source.read().await?));
        }
        Ok(Self { secrets, exports: request.key_exports.clone(), keys: Vec::new() })
    }

    async fn wrappings(&self, storage: &Storage, id: &str) -> crate::Result<Vec<WrappedKey>> {
        let exported = self.exports.iter().filter(|key| key.id == id).cloned();
        Ok(exported.chain(wrappings(storage, id).await?).collect())
    }

    fn open(&self, key: &WrappedKey) -> Option<(&SecretSource, MasterKey)> {
        self.secrets.iter().find_map(|(source, secret)| Some((source, key.unwrap_with(secret)?)))
    }

    pub async fn master_key(&self, storage: &Storage, id: &str) -> crate::Result<MasterKey> {
        let advice = "give the output of `cairn key export` with --key-export";
        let all = self.wrappings(storage, id).await?;
        let first = all.first().ok_or_else(|| crate::Error::Damaged(format!("the target lacks key {id}; {advice}")))?;
        let wrong =
            || crate::Error::refused(format!("wrong secret for key {}; after a rotation, {advice}", first.name));
        Ok(all.iter().find_map(|key| self.open(key)).ok_or_else(wrong)?.1)
    }

    /// The backup may be older than a rotation, so a later wrapping counts too.
    pub async fn add_keys(&mut self, storage: &Storage, content: &Configuration) -> Result<()> {
        for (id, record) in content.records_of(KEYS) {
            let stored: WrappedKey = typed(record)?;
            let mut all = self.wrappings(storage, id).await?;
            all.push(stored.clone());
            all.sort_by_key(|key| std::cmp::Reverse(key.rotated_ns));
            let key = all.iter().find(|key| self.open(key).is_some()).unwrap_or(&all[0]);
            let source = self.open(key).map(|(source, _)| source.clone());
            self.keys.push((WrappedKey { name: stored.name, ..key.clone() }, source));
        }
        Ok(())
    }

    pub async fn warnings(&self, local: &Local) -> Vec<String> {
        let mut warnings = Vec::new();
        for (key, source) in &self.keys {
            if source.is_none() && !is_loaded(local, &key.id).await {
                let name = &key.name;
                warnings
                    .push(format!("no secret opens key {name}; what it encrypts waits for `cairn key load {name}`"));
            }
        }
        for (source, _) in &self.secrets {
            if self.keys.iter().all(|(_, used)| used.as_ref() != Some(source)) {
                warnings.push(format!("the secret from {source} opens no key"));
            }
        }
        warnings
    }

    pub fn lacks_secret(&self) -> bool {
        self.keys.iter().any(|(_, source)| source.is_none())
    }

    pub fn items(&self, state: ItemState) -> Vec<Item> {
        let item = |name: &str| Item { part: "keys", name: format!("key {name}"), state, detail: None };
        self.keys.iter().map(|(key, _)| item(&key.name)).collect()
    }

    /// Imports the keys, and loads those with a secret on this host.
    pub async fn install(&self, local: &Local) -> Result<()> {
        for (key, source) in &self.keys {
            // Targets, tokens and buckets name their keys, and would get the wrong one.
            if keys::find(local, &key.name).await.is_ok_and(|present| present.id != key.id) {
                let name = &key.name;
                return Err(Error::Exists(format!(
                    "this cluster has another key named {name}; run `cairn key delete {name}`"
                )));
            }
            let was_deleted = source.is_none() && keys::find_deleted(local, &key.id).await?.is_some();
            if was_deleted || is_loaded(local, &key.id).await {
                continue;
            }
            match keys::import(local, key).await {
                Ok(_) | Err(Error::Exists(_)) => {}
                Err(error) => return Err(error),
            }
            if let Some(source) = source {
                keys::load(local, &key.id, source).await?;
            }
        }
        Ok(())
    }
}

async fn is_loaded(local: &Local, id: &str) -> bool {
    let Ok(key) = keys::find(local, id).await else { return false };
    key.open(&local.client).await.is_ok()
}
