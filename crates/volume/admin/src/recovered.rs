//! What `metadata recover` does to the permissions and the trash of a backup, and how an operator resumes access.
//!
//! A permission may have been withdrawn since the backup, so none is in force until it is resumed. Format:
//! `docs/formats/services.md`.

use crate::access::{grants, tokens, users};
use crate::{Error, Result, trash};
use cairn_macros::boxed;
use cairn_records::{exports, iscsi, nvme, peers, s3};
use cairn_service::secrets::STOPPED;
use cairn_service::{Backoff, Batch, Duty, Handle, Record, Store, Stored};
use cairn_wire::envelope;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use utoipa::ToSchema;

/// Keys of the services' table with their values.
pub type Table = BTreeMap<String, Vec<u8>>;

/// These are short-lived, and are simply made again. A key file must not end because its creator is stopped.
const DROPPED: [&str; 3] = ["sessions/", "bridge/invitation/", grants::PREFIX];
const ACCEPTED: &str = "machines/accepted/";
const RETRY_PAUSE: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct AnyRecord(Value);

impl Record for AnyRecord {}

#[derive(Clone, Copy, Debug)]
enum Stop {
    /// The record moves below [`STOPPED`].
    SetAside,
    /// This field of the record becomes false.
    Clear(&'static str),
    /// Its reader looks for the key below [`STOPPED`].
    Mark,
}

#[derive(Debug)]
struct Kind {
    name: &'static str,
    prefix: &'static str,
    stop: Stop,
    /// The key whose revision tells servers that these records have changed.
    revision_key: Option<&'static str>,
}

const fn kind(name: &'static str, prefix: &'static str, stop: Stop) -> Kind {
    Kind { name, prefix, stop, revision_key: None }
}

static KINDS: [Kind; 12] = [
    kind("user", users::PREFIX, Stop::SetAside),
    kind("token", tokens::PREFIX, Stop::SetAside),
    kind("sso", "sso/", Stop::SetAside),
    kind("nfs", "nfs/exports/", Stop::SetAside),
    Kind { revision_key: Some("iscsi/revision"), ..kind("iscsi", iscsi::TARGETS, Stop::Clear("started")) },
    kind("nvme", nvme::SUBSYSTEMS, Stop::Clear("running")),
    Kind { revision_key: Some(s3::GENERATION), ..kind("s3-key", "s3/keys/", Stop::Mark) },
    Kind { revision_key: Some(s3::GENERATION), ..kind("s3-anonymous", s3::BUCKETS, Stop::Mark) },
    Kind { revision_key: Some(s3::GENERATION), ..kind("s3-endpoint", s3::ENDPOINTS, Stop::Mark) },
    // The peer itself stays, because it knows the roles of replicated volumes.
    kind("member", peers::PEERS, Stop::Clear("is_member")),
    kind("export", exports::PREFIX, Stop::SetAside),
    kind("ha-accept", ACCEPTED, Stop::SetAside),
];

/// The prefixes of the keys that [`stop_access`] and [`keep_trash`] need.
pub fn prefixes() -> impl Iterator<Item = &'static str> {
    let of_trash = [trash::PREFIX, "volume-purge/", cairn_records::csi::directories::PREFIX];
    KINDS.iter().map(|kind| kind.prefix).chain(DROPPED).chain(of_trash)
}

/// Ends the expiry of all that is in the trash, and returns its names.
pub fn keep_trash(table: &mut Table) -> Vec<String> {
    trash::end_expiry(table)
}

/// Stops whatever grants access. Returns the number of things that an operator can resume.
pub fn stop_access(table: &mut Table) -> usize {
    let mark = envelope::encode(AnyRecord::VERSION, &json!({}));
    let mut stopped = Table::new();
    table.retain(|key, value| {
        let Some(kind) = KINDS.iter().find(|kind| key.starts_with(kind.prefix)) else {
            return !DROPPED.iter().any(|prefix| key.starts_with(prefix));
        };
        let aside = match kind.stop {
            Stop::SetAside => Some(value.clone()),
            Stop::Clear(field) => clear(value, field).then(|| mark.clone()),
            Stop::Mark => Some(mark.clone()),
        };
        stopped.extend(aside.map(|aside| (format!("{STOPPED}{key}"), aside)));
        !matches!(kind.stop, Stop::SetAside)
    });
    let count = stopped.len();
    table.extend(stopped);
    count
}

/// Returns true if the field was set.
fn clear(value: &mut Vec<u8>, field: &str) -> bool {
    let decoded = envelope::decode::<Value>(value, AnyRecord::VERSION).ok();
    let Some(mut record) = decoded.filter(|record| record[field] == true) else { return false };
    record[field] = false.into();
    *value = envelope::encode(AnyRecord::VERSION, &record);
    true
}

/// A permission that a recovery has stopped.
#[derive(Serialize, ToSchema)]
#[schema(as = StoppedPermission)]
pub struct Stopped {
    /// `KIND:NAME`.
    pub id: String,
    /// Whether it can be discarded. Otherwise its key or its bucket must be changed.
    pub is_discardable: bool,
    /// What it allows, where its name does not say so.
    pub details: String,
    #[serde(skip)]
    kind: &'static Kind,
    #[serde(skip)]
    aside: Stored<AnyRecord>,
    /// The record under the original key.
    #[serde(skip)]
    present: Option<Stored<AnyRecord>>,
}

/// All that is still stopped. What an operator has started, deleted or created again since is left out.
#[boxed]
pub async fn stopped(store: &Store) -> Result<Vec<Stopped>> {
    Ok(read(store).await?.0)
}

/// Deletes the records of what is left out. Otherwise a user who is created again and then deleted would be listed
/// once more, and could be resumed with the password of the backup.
#[boxed]
pub async fn forget_overtaken(handle: Handle) -> ! {
    let duty = Duty::new("stopped-permissions", "could not forget stopped permissions", Backoff::fixed(RETRY_PAUSE));
    duty.run(|| follow(&handle, &duty)).await
}

async fn follow(handle: &Handle, duty: &Duty) -> Result<!> {
    let store = handle.store();
    let prefixes = Vec::from_iter(KINDS.iter().map(|kind| kind.prefix));
    let mut changes = None;
    loop {
        let (stopped, overtaken) = duty.step(read(&store)).await?;
        for key in overtaken {
            store.commit(Batch::new().delete(key)).await?;
        }
        match &mut changes {
            // Only a recovery stops permissions, and the agent starts again after that.
            _ if stopped.is_empty() => break,
            None => changes = Some(handle.subscribe_keys(&prefixes).await?),
            Some(changes) => loop {
                let changed = changes.next().await?;
                if prefixes.iter().any(|prefix| changed.touches(prefix)) {
                    break;
                }
            },
        }
    }
    drop(changes);
    std::future::pending().await
}

/// What is stopped, and the keys of the records that are left out.
async fn read(store: &Store) -> Result<(Vec<Stopped>, Vec<String>)> {
    let mut overtaken = Vec::new();
    let mut asides = store.list::<AnyRecord>(STOPPED).await?;
    let peers = store.list::<peers::Peer>(peers::PEERS).await?;
    let mut all = Vec::new();
    for kind in &KINDS {
        let asides = Vec::from_iter(asides.extract_if(.., |it| it.key[STOPPED.len()..].starts_with(kind.prefix)));
        if asides.is_empty() {
            continue;
        }
        let present = store.list::<AnyRecord>(kind.prefix).await?;
        let mut present = BTreeMap::from_iter(present.into_iter().map(|it| (it.key.clone(), it)));
        for aside in asides {
            let key = &aside.key[STOPPED.len()..];
            let present = present.remove(key);
            let is_of_peer = [exports::PREFIX, ACCEPTED].contains(&kind.prefix);
            let lacks_peer = is_of_peer && !peers.iter().any(|peer| key.contains(&peer.value.fingerprint));
            let record = match (kind.stop, &present) {
                (Stop::SetAside, None) if !lacks_peer => &aside.value.0,
                (Stop::Clear(field), Some(it)) if it.value.0[field] == false => &it.value.0,
                (Stop::Mark, Some(it)) => &it.value.0,
                _ => {
                    overtaken.push(aside.key);
                    continue;
                }
            };
            let name = key[kind.prefix.len()..].to_owned();
            let name = peers.iter().fold(name, |name, peer| name.replace(&peer.value.fingerprint, &peer.value.name));
            let details = details(record, &name);
            let is_discardable = !matches!(kind.stop, Stop::Mark);
            all.push(Stopped { id: format!("{}:{name}", kind.name), is_discardable, details, kind, aside, present });
        }
    }
    Ok((all, overtaken))
}

fn details(record: &Value, name: &str) -> String {
    let shown = ["name", "user", "role", "tag", "issuer", "networks", "read_only"].into_iter();
    let shown = shown.filter(|field| !record[field].is_null() && record[field] != name);
    Vec::from_iter(shown.map(|field| format!("{field}={}", record[field]).replace('"', ""))).join(" ")
}

/// Each kind with the number of these that are of it.
pub fn count_by_kind(all: &[Stopped]) -> impl Iterator<Item = (&'static str, usize)> {
    KINDS.iter().map(|kind| (kind.name, all.iter().filter(|it| it.kind.name == kind.name).count()))
}

/// Some of what is stopped.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = StoppedSelection)]
pub struct Selection {
    /// Ids such as `user:ann`, or kinds such as `iscsi`.
    #[serde(default)]
    pub ids: Vec<String>,
    /// All that is stopped, in place of `ids`.
    #[serde(default)]
    pub all: bool,
}

impl Selection {
    async fn find(&self, store: &Store) -> Result<Vec<Stopped>> {
        if self.all != self.ids.is_empty() {
            return Err(Error::Invalid("give either `ids` or `all`".to_owned()));
        }
        let mut all = stopped(store).await?;
        let selects = |name: &String, it: &Stopped| *name == it.id || name == it.kind.name;
        if let Some(name) = self.ids.iter().find(|name| !all.iter().any(|it| selects(name, it))) {
            return Err(Error::NotFound(format!(
                "nothing that is stopped is named `{name}`; see `cairn metadata stopped`"
            )));
        }
        all.retain(|it| self.all || self.ids.iter().any(|name| selects(name, it)));
        Ok(all)
    }
}

/// Puts permissions in force again, and returns them.
#[boxed]
pub async fn resume(store: &Store, selection: &Selection) -> Result<Vec<Stopped>> {
    let selected = selection.find(store).await?;
    for it in &selected {
        store.commit(it.resumption()).await?;
    }
    Ok(selected)
}

/// Leaves permissions out of force for good, and returns them. It discards none unless it can discard all.
#[boxed]
pub async fn discard(store: &Store, selection: &Selection) -> Result<Vec<Stopped>> {
    let selected = selection.find(store).await?;
    if let Some(Stopped { id, .. }) = selected.iter().find(|it| !it.is_discardable) {
        return Err(Error::Refused(format!(
            "{id} is set elsewhere; delete the key or endpoint, or block the public access to the bucket and resume it"
        )));
    }
    for it in &selected {
        store.commit(it.begin()).await?;
    }
    Ok(selected)
}

impl Stopped {
    fn key(&self) -> &str {
        &self.aside.key[STOPPED.len()..]
    }

    fn begin(&self) -> Batch {
        let revision = self.present.as_ref().map_or(0, |it| it.revision);
        Batch::new().expect(self.key(), revision).expect(&self.aside.key, self.aside.revision).delete(&self.aside.key)
    }

    fn resumption(&self) -> Batch {
        let mut batch = match (self.kind.stop, &self.present) {
            (Stop::SetAside, _) => self.begin().put(self.key(), &self.aside.value),
            (Stop::Clear(field), Some(present)) => {
                let mut record = present.value.0.clone();
                record[field] = true.into();
                self.begin().put(self.key(), &AnyRecord(record))
            }
            _ => self.begin(),
        };
        if let Some(key) = self.kind.revision_key {
            batch = batch.put(key, &AnyRecord(json!({})));
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(records: Value) -> Table {
        records.as_object().unwrap().iter().map(|(key, data)| (key.clone(), envelope::encode(1, data))).collect()
    }

    #[test]
    fn every_kind_of_permission_is_stopped_and_a_second_recovery_changes_nothing() {
        let mut found = table(json!({
            "users/ann": {"role": "admin"}, "sessions/1": {}, "s3/keys/K": {"user": "u"}, "policy/rule/gold": {},
            "iscsi/targets/on": {"started": true}, "iscsi/targets/off": {"started": false},
            "bridge/peer/f0": {"is_member": true}, "s3/secrets/endpoints/dr": {},
        }));
        let expected = table(json!({
            "stopped/users/ann": {"role": "admin"}, "s3/keys/K": {"user": "u"}, "stopped/s3/keys/K": {},
            "iscsi/targets/on": {"started": false}, "stopped/iscsi/targets/on": {}, "policy/rule/gold": {},
            "iscsi/targets/off": {"started": false},
            "bridge/peer/f0": {"is_member": false}, "stopped/bridge/peer/f0": {},
            "s3/secrets/endpoints/dr": {}, "stopped/s3/secrets/endpoints/dr": {},
        }));
        assert_eq!(stop_access(&mut found), 5);
        assert_eq!(found, expected);
        stop_access(&mut found);
        assert_eq!(found, expected);
    }

    #[test]
    fn what_is_set_aside_stays_a_secret() {
        let is_secret = |key: &str| cairn_service::secrets::PREFIXES.iter().any(|prefix| key.starts_with(prefix));
        for kind in KINDS.iter().filter(|kind| matches!(kind.stop, Stop::SetAside)) {
            assert_eq!(is_secret(kind.prefix), is_secret(&format!("{STOPPED}{}", kind.prefix)), "{kind:?}");
        }
    }

    #[test]
    fn the_trash_does_not_expire_unless_a_purge_had_begun() {
        let record = |name| json!({"name": name, "deleted_ns": 1, "expires_ns": 2});
        let purge_key = cairn_wire::mds::safeguards::purge_key(cairn_types::VolumeId(8));
        assert!(prefixes().any(|prefix| purge_key.starts_with(prefix)));
        let mut found = table(json!({
            "trash/7": record("db"), "trash/8": record("old"), purge_key: {},
            "csi/directory//k/.trash-5-pvc": {"request": "", "deleted": true},
        }));
        assert_eq!(keep_trash(&mut found), ["/k/.trash-5-pvc", "db"]);
        let field = |key: &str, field: &str| envelope::decode::<Value>(&found[key], 1).unwrap()[field].clone();
        assert_eq!([field("trash/7", "expires_ns"), field("trash/8", "expires_ns")], [u64::MAX, 2]);
        assert_eq!(field("csi/directory//k/.trash-5-pvc", "is_recovered"), true);
    }
}
