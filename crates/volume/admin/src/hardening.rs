//! Finds the unsafe settings of a cluster, and replaces them. Guide: `docs/guide/security.md`.

use crate::keys::store;
use crate::{Error, Local, Result, cluster, config, inheritance, nodes, secrets, trash};
use cairn_client::roster;
use cairn_env_real::trust::{Password, Roster};
use cairn_macros::boxed;
use cairn_records::hardening::KEY;
pub use cairn_records::hardening::{Hardening, UnsafeSetting};
use cairn_records::locks::Mark;
use cairn_records::{iscsi, nvme};
use cairn_service::secrets::{UNWRAPPED, WRAPPING, Wrapping, is_undecided};
use cairn_service::{Batch, Handle, Record, Store, cluster_secret};
use cairn_types::{Duration, Timestamp};
use cairn_wire::mds::Severity;
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::safeguards::TRASH_DEFAULT;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

const LAST_BACKUP: &str = "security/metadata-backup";
const BACKUP_AGE_MAX: Duration = Duration::from_secs(86_400);

#[derive(Serialize, Deserialize)]
struct LastBackup {
    made_ns: Timestamp,
}

impl Record for LastBackup {}

/// How a cluster treats unsafe settings.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct HardeningState {
    /// Whether it refuses new exports and HA nodes with an unsafe setting that is not accepted.
    pub hardened: bool,
    /// The unsafe settings that raise no warning, alert or refusal.
    pub accepted: Vec<String>,
}

impl From<Hardening> for HardeningState {
    fn from(stored: Hardening) -> Self {
        Self { hardened: stored.hardened, accepted: Vec::from_iter(stored.accepted) }
    }
}

/// The unsafe settings that the metadata shows, whether they are accepted or not.
#[derive(Clone, Debug, Default)]
pub struct Audit {
    pub hardening: Hardening,
    /// Each with the names of the things that have it, unless it is one of the cluster.
    pub found: Vec<(UnsafeSetting, Vec<String>)>,
}

impl Audit {
    /// Notes a setting, if anything has it.
    pub fn add(&mut self, setting: UnsafeSetting, names: Vec<String>) {
        if !names.is_empty() {
            self.found.push((setting, names));
        }
    }
}

#[boxed]
pub async fn audit(local: &Local) -> Result<Audit> {
    let store = store(local);
    let roster = roster::read(&local.client).await?;

    let checks = [
        (UnsafeSetting::NO_TLS, roster.tls),
        (UnsafeSetting::PASSWORD, roster.password == Password::Disabled),
        (UnsafeSetting::PLAIN_SECRETS, wraps_all(local, &roster).await?),
        (UnsafeSetting::NO_TRASH, trash::Settings::read(local).await?.is_default),
        (UnsafeSetting::NO_BACKUP, time_without_backup(local, &roster).await? <= BACKUP_AGE_MAX),
        (UnsafeSetting::PLAIN_OBJECTS, !inheritance::has_plain_store(local).await?),
    ];
    let found = checks.into_iter().filter(|(_, is_safe)| !is_safe).map(|(setting, _)| (setting, Vec::new()));
    let mut audit = Audit { hardening: Hardening::read(&store).await?, found: found.collect() };

    let mut targets = store.list::<iscsi::Target>(iscsi::TARGETS).await?;
    targets.retain(|target| target.value.started && target.value.users.is_none());
    audit.add(UnsafeSetting::ISCSI_NO_CHAP, targets.into_iter().map(|target| target.value.name).collect());
    let mut subsystems = store.list::<nvme::SubsystemRecord>(nvme::SUBSYSTEMS).await?;
    subsystems.retain(|subsystem| subsystem.value.running && !subsystem.value.has_secret);
    audit.add(UnsafeSetting::NVME, subsystems.into_iter().map(|subsystem| subsystem.value.name).collect());
    Ok(audit)
}

/// A cluster without secrets counts if it will wrap its first one.
async fn wraps_all(local: &Local, roster: &Roster) -> Result<bool> {
    if let Some(stored) = store(local).get::<Wrapping>(WRAPPING).await? {
        return Ok(stored.value.nfs_exports);
    }
    let can_wrap = roster.clone().create_secret(local.client.trust().cluster_key());
    Ok(can_wrap && is_undecided(&Handle::attach(&local.client, &local.cluster)).await?)
}

async fn time_without_backup(local: &Local, roster: &Roster) -> Result<Duration> {
    let now = local.clock().await?.present_time();
    let created = roster.nodes.values().map(|node| Timestamp::from_nanos(node.joined_ns)).min();
    Ok(now.saturating_since(last_backup(local).await?.or(created).unwrap_or(now)))
}

/// When the metadata was last backed up, to a file or to a target.
#[boxed]
pub async fn last_backup(local: &Local) -> Result<Option<Timestamp>> {
    Ok(store(local).get::<LastBackup>(LAST_BACKUP).await?.map(|stored| stored.value.made_ns))
}

/// Records that a whole backup of the metadata was written.
#[boxed]
pub async fn note_backup(local: &Local) -> Result<()> {
    let made_ns = local.clock().await?.present_time();
    store(local).commit(Batch::new().put(LAST_BACKUP, &LastBackup { made_ns })).await?;
    Ok(())
}

#[boxed]
pub async fn state(local: &Local) -> Result<HardeningState> {
    Ok(Hardening::read(&store(local)).await?.into())
}

/// Replaces the unsafe settings of the cluster itself, except the accepted ones. It can be repeated.
#[boxed]
pub async fn harden(local: &Local) -> Result<HardeningState> {
    let store = store(local);
    let hardening = Hardening::read(&store).await?;
    if !hardening.accepts(UnsafeSetting::PLAIN_SECRETS) {
        secrets::wrap_all(local, false).await?;
    }
    if !hardening.accepts(UnsafeSetting::NO_TLS) {
        nodes::set_tls(local, true).await?;
    }
    if !hardening.accepts(UnsafeSetting::PASSWORD) {
        nodes::disable_password(local).await?;
    }
    if !hardening.accepts(UnsafeSetting::NO_TRASH) {
        config::set(&local.client, vec![(TRASH_DEFAULT.to_owned(), "1".to_owned())]).await?;
    }
    change(&store, "the cluster was hardened", &|hardening| hardening.hardened = true).await
}

/// Hardens a cluster that has one host and no data. In any other, that could cut off a running client.
#[boxed]
pub async fn harden_if_new(local: &Local) -> Result<()> {
    let stat = cluster::stat(&local.client).await?;
    let has_data = stat.volumes > 0 || stat.inodes > 1;
    let has_other_hosts = roster::read(&local.client).await?.nodes.len() > 1;
    if !has_data && !has_other_hosts && !Hardening::read(&store(local)).await?.hardened {
        harden(local).await?;
    }
    Ok(())
}

/// Wraps the secrets of an upgraded cluster, unless its operator wants them in plain or not all hosts could open them.
pub(crate) async fn wrap_after_upgrade(local: &Local) -> Result<()> {
    let store = store(local);
    let is_wanted_plain = Hardening::read(&store).await?.accepts(UnsafeSetting::PLAIN_SECRETS)
        || store.get::<Mark>(UNWRAPPED).await?.is_some();
    let chosen = store.get::<Wrapping>(WRAPPING).await?.and_then(|stored| KeyId::parse(&stored.value.id));
    let has_own_key = chosen.is_some_and(|id| !cluster_secret::is_id(id));
    let can_wrap = roster::read(&local.client).await?.create_secret(local.client.trust().cluster_key());
    if can_wrap && !is_wanted_plain && !has_own_key {
        secrets::wrap_all(local, false).await?;
    }
    Ok(())
}

/// Accepts an unsafe setting, or takes that back.
#[boxed]
pub async fn set_accepted(local: &Local, name: &str, is_accepted: bool) -> Result<HardeningState> {
    let names = UnsafeSetting::ALL.map(|setting| setting.name);
    if !names.contains(&name) {
        return Err(Error::Invalid(format!("{name:?} is no unsafe setting; those are {}", names.join(", "))));
    }
    let event = format!("the unsafe setting {name} is {}accepted", if is_accepted { "" } else { "no longer " });
    let edit = |hardening: &mut Hardening| {
        hardening.accepted.remove(name);
        hardening.accepted.extend(is_accepted.then(|| name.to_owned()));
    };
    let store = store(local);
    if name == UnsafeSetting::PLAIN_SECRETS.name && store.get::<Wrapping>(WRAPPING).await?.is_none() {
        let choice = if is_accepted { Batch::new().put(UNWRAPPED, &Mark {}) } else { Batch::new().delete(UNWRAPPED) };
        store.commit(choice).await?;
    }
    change(&store, &event, &edit).await
}

async fn change(store: &Store, event: &str, edit: &dyn Fn(&mut Hardening)) -> Result<HardeningState> {
    loop {
        let stored = store.get::<Hardening>(KEY).await?;
        let batch = Batch::new().expect(KEY, stored.as_ref().map_or(0, |stored| stored.revision));
        let mut hardening = stored.map(|stored| stored.value).unwrap_or_default();
        edit(&mut hardening);
        match store.commit(batch.put(KEY, &hardening).event(Severity::Info, "SEC-1020", event)).await {
            Ok(_) => return Ok(hardening.into()),
            Err(cairn_service::Error::Conflict { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
