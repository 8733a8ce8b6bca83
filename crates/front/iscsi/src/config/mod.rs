//! The configuration in the cluster, and the operations that the command line and the API share.
//!
//! A target is named by its short name or its IQN. An operation that changes something returns when the running
//! gateways have applied the change, or after a few seconds if one does not answer. Every operation fails with
//! [`cairn_service::Error`]; refusals are the `Invalid`, `NotFound`, `Exists` and `Refused` of [`MdsError`].

mod accounts;
mod gateways;
mod instructions;
mod listing;
pub(crate) mod records;
mod targets;

pub use crate::server::{SectorFormat, SessionInfo};
pub use accounts::{AccountChange, AccountInfo, accounts, create_account, delete_account, set_account};
pub use gateways::{GatewayInfo, delete_gateway, gateways};
pub use instructions::instructions;
pub use listing::{LunInfo, PortalInfo, TargetInfo, TargetStatus, lun, target, targets, unserved};
pub use records::{Account, Mutual, Secret};
pub use targets::{
    ChapHash, NewLun, NewTarget, TargetChange, add_lun, create_target, delete_lun, delete_target, ensure_exported,
    grow_lun, set_target, start_target, stop_target,
};

use cairn_records::iscsi::is_iscsi_name;
use cairn_service::{Batch, Error, Handle, Record, Store};
use cairn_wire::mds::MdsError;
use records::{ACCOUNTS, GATEWAYS, GatewayStatus, REVISION_KEY, Revision, TARGETS, Target};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::Mutex;

/// How often a change starts over after a conflict with another one.
const ATTEMPTS_MAX: usize = 64;
/// How long a change waits for the gateways.
const APPLY_WAIT: Duration = Duration::from_secs(5);
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// Any two changes conflict, so those of one process take turns.
static CHANGE_TURN: Mutex<()> = Mutex::const_new(());

/// The targets that an operation looks at. A cloud has one for each attached volume.
#[derive(Clone, Copy)]
enum Scope<'a> {
    All,
    Target(&'a str),
}

/// All targets by name and all accounts by user, as of one revision.
#[derive(Clone, Default)]
pub(crate) struct Configuration {
    pub revision: u64,
    pub targets: BTreeMap<String, Target>,
    pub accounts: BTreeMap<String, Account>,
}

async fn revision(store: &Store) -> Result<u64, Error> {
    Ok(store.get::<Revision>(REVISION_KEY).await?.map_or(0, |stored| stored.revision))
}

async fn read_all<T: Record>(store: &Store, prefix: &str) -> Result<BTreeMap<String, T>, Error> {
    Ok(store.list::<T>(prefix).await?.into_iter().map(|it| (it.key[prefix.len()..].to_owned(), it.value)).collect())
}

/// Adds the writes that turn `old` into `new`.
fn write_changes<T: Record + PartialEq>(
    batch: Batch,
    prefix: &str,
    old: &BTreeMap<String, T>,
    new: &BTreeMap<String, T>,
) -> Batch {
    let removed = old.keys().filter(|name| !new.contains_key(*name));
    let batch = removed.fold(batch, |batch, name| batch.delete(format!("{prefix}{name}")));
    let changed = new.iter().filter(|(name, record)| old.get(*name) != Some(record));
    changed.fold(batch, |batch, (name, record)| batch.put(format!("{prefix}{name}"), record))
}

impl Configuration {
    pub async fn load(store: &Store) -> Result<Self, Error> {
        loop {
            let config = Self::read(store, Scope::All).await?;
            if revision(store).await? == config.revision {
                return Ok(config);
            }
        }
    }

    /// Its records may be newer than its revision.
    async fn read(store: &Store, scope: Scope<'_>) -> Result<Self, Error> {
        let revision = revision(store).await?;
        let name = match scope {
            Scope::Target(name) => Some(name.to_ascii_lowercase()),
            Scope::All => None,
        };
        let targets = match name.filter(|name| name.len() <= targets::NAME_SIZE_MAX && !is_iscsi_name(name)) {
            Some(name) => {
                let stored = store.get::<Target>(&format!("{TARGETS}{name}")).await?;
                stored.map(|stored| (name, stored.value)).into_iter().collect()
            }
            None => read_all(store, TARGETS).await?,
        };
        Ok(Self { revision, targets, accounts: read_all(store, ACCOUNTS).await? })
    }

    fn target(&mut self, name: &str) -> Result<&mut Target, Error> {
        let is_named = |it: &&mut Target| it.name.eq_ignore_ascii_case(name) || it.iqn.eq_ignore_ascii_case(name);
        self.targets.values_mut().find(is_named).ok_or_else(|| not_found(format!("iSCSI target {name:?}")))
    }
}

/// Commits what `edit` makes of the configuration, and waits for the gateways.
async fn change<T>(handle: &Handle, edit: impl Fn(&mut Configuration) -> Result<T, Error>) -> Result<T, Error> {
    change_in(handle, Scope::All, edit).await
}

async fn change_in<T>(
    handle: &Handle,
    scope: Scope<'_>,
    edit: impl Fn(&mut Configuration) -> Result<T, Error>,
) -> Result<T, Error> {
    let store = handle.store();
    let mut attempts = 0;
    let turn = CHANGE_TURN.lock().await;
    loop {
        let old = Configuration::read(&store, scope).await?;
        let mut new = old.clone();
        let result = edit(&mut new)?;
        if (&old.targets, &old.accounts) == (&new.targets, &new.accounts) {
            return Ok(result);
        }
        let batch = Batch::new().expect(REVISION_KEY, old.revision).put(REVISION_KEY, &Revision {});
        let batch = write_changes(batch, TARGETS, &old.targets, &new.targets);
        attempts += 1;
        match store.commit(write_changes(batch, ACCOUNTS, &old.accounts, &new.accounts)).await {
            Ok(revision) => {
                drop(turn);
                // The change is made, whether or not the gateways can be asked.
                let _ = await_revision(&store, revision).await;
                return Ok(result);
            }
            Err(Error::Conflict { .. }) if attempts < ATTEMPTS_MAX => {}
            Err(error) => return Err(error),
        }
    }
}

/// Waits until the running gateways have applied a revision, or [`APPLY_WAIT`] has passed.
async fn await_revision(store: &Store, revision: u64) -> Result<(), Error> {
    let start = tokio::time::Instant::now();
    for port in cairn_target::ports(store, crate::PROTOCOL).await? {
        let key = format!("{GATEWAYS}{}", port.id);
        while start.elapsed() < APPLY_WAIT
            && store.get::<GatewayStatus>(&key).await?.is_some_and(|status| status.value.revision < revision)
        {
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }
    Ok(())
}

/// The reports of the running gateways, as soon as all satisfy `is_done` or `limit` has passed.
async fn await_gateways(
    store: &Store,
    limit: Duration,
    is_done: impl Fn(&GatewayStatus) -> bool,
) -> Result<Vec<GatewayStatus>, Error> {
    let start = tokio::time::Instant::now();
    loop {
        let all: Vec<GatewayStatus> = read_all(store, GATEWAYS).await?.into_values().collect();
        if all.iter().all(&is_done) || start.elapsed() >= limit {
            return Ok(all);
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
}

fn invalid(text: impl Into<String>) -> Error {
    MdsError::Invalid(text.into()).into()
}

fn not_found(what: String) -> Error {
    MdsError::NotFound(what).into()
}

fn exists(what: String) -> Error {
    MdsError::Exists(what).into()
}

fn refused(text: String) -> Error {
    MdsError::Refused(text).into()
}
