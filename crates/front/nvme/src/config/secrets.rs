//! The secrets of a subsystem's hosts.

use super::{Subsystem, edit_with_secrets, find, invalid};
use crate::{HostSecrets, PORT_DEFAULT};
use cairn_macros::boxed;
use cairn_nvme_proto::auth::{Secret, Secrets};
use cairn_records::nvme::{ANY_HOST, SECRETS, SecretPair, SecretsRecord, SubsystemRecord};
use cairn_service::{Batch, Error, Handle, Store};
use cairn_target::{Instructions, Login, Portal, Reachable};
use cairn_types::text::shell_quote;
use serde::Deserialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// New secrets for a subsystem. Those that are left out are generated.
#[derive(Clone, Default, Deserialize, ToSchema)]
#[schema(as = NewNvmeSecret)]
#[serde(default, deny_unknown_fields)]
pub struct NewSecret {
    /// The NQN of the allowed host that gets them. By default, all hosts get new ones.
    pub host: Option<String>,
    /// What the host proves to know, in the form `DHHC-1:00:…:`.
    #[schema(format = Password)]
    pub secret: Option<String>,
    /// What the gateways prove to know. It must differ from `secret`.
    #[schema(format = Password)]
    pub controller_secret: Option<String>,
}

fn generate() -> String {
    Secret::new(cairn_env_real::random_bytes()).reveal()
}

pub(super) fn key(name: &str) -> String {
    format!("{SECRETS}{name}")
}

pub(super) async fn read(store: &Store, subsystem: &SubsystemRecord) -> Result<SecretsRecord, Error> {
    let stored = if subsystem.has_secret { store.get(&key(&subsystem.name)).await? } else { None };
    Ok(stored.map(|stored| stored.value).unwrap_or_default())
}

/// Adds the write that gives secrets to the hosts of `subsystem`. Those in `known` stay while their hosts are admitted.
pub(super) fn write(batch: Batch, subsystem: &SubsystemRecord, mut known: SecretsRecord) -> Batch {
    if !subsystem.has_secret {
        return batch.delete(key(&subsystem.name));
    }
    let is_listless = subsystem.hosts.is_empty();
    known.hosts.retain(|host, _| {
        subsystem.allow_any_host || subsystem.hosts.contains(host) || (is_listless && host == ANY_HOST)
    });
    for host in subsystem.hosts.iter().map(String::as_str).chain(is_listless.then_some(ANY_HOST)) {
        known.hosts.entry(host.to_owned()).or_insert_with(|| SecretPair { host: generate(), controller: generate() });
    }
    batch.put(key(&subsystem.name), &known)
}

/// The secrets of all subsystems that have some, by name.
pub(crate) async fn all_secrets(store: &Store) -> Result<BTreeMap<String, HostSecrets>, Error> {
    let parse = |(nqn, pair): (String, SecretPair)| {
        Some((nqn, Secrets { host: pair.host.parse().ok()?, controller: pair.controller.parse().ok()? }))
    };
    let all = store.list::<SecretsRecord>(SECRETS).await?.into_iter();
    Ok(all
        .map(|it| (it.key[SECRETS.len()..].to_owned(), it.value.hosts.into_iter().filter_map(parse).collect()))
        .collect())
}

fn given_or_generated(given: Option<&str>, what: &str) -> Result<String, Error> {
    let Some(text) = given else { return Ok(generate()) };
    let secret: Secret = text.parse().map_err(|error| invalid(format!("{what} cannot be used: {error}")))?;
    Ok(secret.reveal())
}

/// Replaces secrets, or gives a subsystem its first ones, which disconnects its hosts.
#[boxed]
pub async fn set_secret(handle: &Handle, name: &str, new: &NewSecret) -> Result<Subsystem, Error> {
    let pair = SecretPair {
        host: given_or_generated(new.secret.as_deref(), "the host's secret")?,
        controller: given_or_generated(new.controller_secret.as_deref(), "the controller's secret")?,
    };
    if pair.host == pair.controller {
        return Err(invalid("the controller's secret must differ from the host's".to_owned()));
    }
    let is_given = new.secret.is_some() || new.controller_secret.is_some();
    let change = |record: &mut SubsystemRecord, known: &mut SecretsRecord| {
        record.has_secret = true;
        let host = match &new.host {
            Some(host) if record.hosts.contains(host) => host.as_str(),
            Some(host) => return Err(super::no_host(&record.name, host)),
            None if !is_given => {
                known.hosts.clear();
                return Ok(());
            }
            None if record.hosts.len() > 1 => return Err(invalid("name the host that gets this secret".to_owned())),
            None => record.hosts.first().map_or(ANY_HOST, String::as_str),
        };
        known.hosts.insert(host.to_owned(), pair.clone());
        Ok(())
    };
    edit_with_secrets(handle, name, change).await
}

/// The commands with which each allowed host connects. They have its secrets only with `reveals`.
#[boxed]
pub async fn instructions(handle: &Handle, name: &str, reveals: bool) -> Result<Instructions, Error> {
    let store = handle.store();
    let record = find(handle, name).await?.value;
    let mut known = if reveals { read(&store, &record).await? } else { SecretsRecord::default() };
    let is_loopback_only = record.hosts.is_empty() && !record.allow_any_host;
    let reachable =
        Reachable::among(&cairn_target::ports(&store, "nvme").await?, is_loopback_only, "nvme", PORT_DEFAULT);
    // A host keeps its own secrets when the subsystem is opened to all.
    let mut named = record.hosts.clone();
    named.extend(known.hosts.keys().filter(|host| *host != ANY_HOST).cloned());
    let hosts = named.into_iter().map(Some).chain(record.hosts.is_empty().then_some(None));
    let login = |name: Option<String>| {
        let pair = known.hosts.remove(name.as_deref().unwrap_or(ANY_HOST));
        let (secret, controller_secret) = pair.map(|pair| (pair.host, pair.controller)).unzip();
        let login = Login { name, secret, controller_secret, commands: Vec::new() };
        Login { commands: commands(&record, &login, &reachable.portals), ..login }
    };
    let logins = hosts.map(login).collect();
    Ok(Instructions::new(logins, reachable, !record.running))
}

fn commands(subsystem: &SubsystemRecord, login: &Login, portals: &[Portal]) -> Vec<String> {
    let mut options = format!("-n {}", shell_quote(&subsystem.nqn));
    if subsystem.has_secret {
        let [host, controller] =
            [&login.secret, &login.controller_secret].map(|it| it.as_deref().unwrap_or(Login::HIDDEN));
        options += &format!(" --dhchap-secret {host} --dhchap-ctrl-secret {controller}");
    }
    let connect = |it: &Portal| format!("nvme connect -t tcp -a {} -s {} {options}", shell_quote(&it.host), it.port);
    std::iter::once("modprobe nvme-tcp".to_owned()).chain(portals.iter().map(connect)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_secrets_of_version_1_are_read_and_written() {
        let stored = r#"{"hosts":{"*":{"host":"DHHC-1:00:a:","controller":"DHHC-1:00:b:"}}}"#;
        let record: SecretsRecord = serde_json::from_str(stored).unwrap();
        assert_eq!(record.hosts[ANY_HOST].controller, "DHHC-1:00:b:");
        assert_eq!(serde_json::to_string(&record).unwrap(), stored);
    }
}
