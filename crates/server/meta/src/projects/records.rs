//! The keys of the services' table that a limited host may read and write. All others are refused.

mod csi;
mod files;
mod protection;
mod readers;
mod shapes;

pub(super) use csi::check_unpublished;

use super::caller::Caller;
use super::{peers, table, volumes};
use crate::command::Answer;
use crate::layers;
use crate::services;
use crate::since;
use crate::state::truncated;
use crate::tx::Tx;
use crate::volume::{details, locks};
use cairn_types::{GlobalId, LayerId, VolumeId};
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::projects::Right::{self, Manage, Read, Use};
use cairn_wire::mds::projects::{LIMITED_KEYS, ROSTER, ROSTER_REVISION, public_roster};
use cairn_wire::mds::safeguards::PROTECTIONS;
use cairn_wire::mds::services::{Entry, ServiceReply, ServiceRequest, Transaction, Write};
use cairn_wire::mds::volume_keys::{LOCKS, MIRRORS, lock_key};
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest, Severity};
use cairn_wire::pass::HostKey;
use shapes::{Field, Shape};

pub(super) const EMPTY: &[u8] = br#"{"version":1,"data":{}}"#;
pub(super) const IMAGES: &str = "images/";
const AUDIT: &str = "audit/";
const DUTIES: &str = "duties/";
/// Alerts act on other events.
const EVENT_CODES: [&str; 3] = ["API-100", "VOL-100", "VOL-2001"];

/// What follows a prefix, and so decides who sees the record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    Public,
    HostKey,
    /// That of the host to which a request goes.
    HostName,
    VolumeId,
    /// That of a volume or snapshot of this cluster.
    GlobalId,
    HostAndGlobalId,
    /// A host writes only under its own name, because a server obeys the records that have its name.
    VolumeIdAndHost,
    KeyId,
    KeyName,
    Csi(csi::Kind),
    /// A random id. The record belongs to the host that has written it.
    Writer,
    /// Operations on volumes and keys look for these records, and find none.
    Hidden,
    File(files::Kind),
}

/// A prefix, what follows it, and the right and the form that a write needs.
type Rule = (&'static str, Subject, Option<(Right, Shape)>);

const RULES: &[Rule] = &[
    (ROSTER, Subject::Public, None),
    (ROSTER_REVISION, Subject::Public, None),
    ("security/hardening", Subject::Public, None),
    (LIMITED_KEYS, Subject::HostKey, None),
    ("attach-service-requests/", Subject::HostName, Some((Read, Shape::Ephemeral))),
    ("freezes/", Subject::HostName, Some((Read, Shape::Ephemeral))),
    ("holders/", Subject::VolumeId, Some((Use, Shape::Ephemeral))),
    ("volume-reader/", Subject::VolumeId, Some((Use, Shape::Ephemeral))),
    ("reservations/", Subject::VolumeId, Some((Use, Shape::Any))),
    ("migrations/", Subject::VolumeId, Some((Use, Shape::Any))),
    (LOCKS, Subject::VolumeId, Some((Manage, Shape::Lock))),
    ("volume-unlock/", Subject::VolumeId, Some((Manage, Shape::Lock))),
    ("volume-purge/", Subject::VolumeId, Some((Manage, Shape::Empty))),
    ("trash/", Subject::VolumeId, Some((Manage, Shape::Trash))),
    ("frozen-snapshots/", Subject::VolumeId, Some((Manage, Shape::FrozenSnapshots))),
    (MIRRORS, Subject::VolumeId, None),
    ("volume-identity/", Subject::VolumeId, None),
    ("volume-forwarder/", Subject::VolumeId, None),
    (PROTECTIONS, Subject::VolumeId, Some((Manage, Shape::Empty))),
    ("snapshot-hold/", Subject::VolumeId, None),
    ("policy/copy/", Subject::VolumeId, None),
    ("bridge/volume/", Subject::VolumeId, None),
    ("bridge/mirror/", Subject::VolumeId, None),
    ("bridge/move/", Subject::VolumeId, None),
    ("attachments/", Subject::GlobalId, Some((Use, Shape::Attachment))),
    ("attach-fences/", Subject::HostAndGlobalId, Some((Use, Shape::Fence))),
    ("claims/", Subject::VolumeIdAndHost, Some((Use, Shape::Any))),
    ("csi/publication/", Subject::Csi(csi::Kind::Publication), Some((Use, Shape::Publication))),
    ("csi/directory/", Subject::Csi(csi::Kind::Directory), Some((Manage, Shape::CsiDirectory))),
    ("csi/snapshot/", Subject::Csi(csi::Kind::Snapshot), Some((Manage, Shape::CsiSnapshot))),
    ("csi/group-snapshot/", Subject::Csi(csi::Kind::Snapshot), Some((Manage, Shape::CsiGroup))),
    ("csi/client-node/", Subject::Csi(csi::Kind::Node), Some((Use, Shape::CsiNode))),
    (DUTIES, Subject::Writer, Some((Read, Shape::Duties))),
    ("encryption/keys/", Subject::KeyId, None),
    ("encryption/fingerprints/", Subject::KeyId, None),
    ("encryption/names/", Subject::KeyName, None),
    ("encryption/deleting/", Subject::KeyId, Some((Manage, Shape::Absent))),
    ("encryption/loaded/", Subject::KeyId, Some((Read, Shape::Loaded))),
    (AUDIT, Subject::Writer, Some((Read, Shape::Intent))),
    ("served/", Subject::Writer, Some((Read, Shape::Served))),
    (readers::PREFIX, Subject::Writer, Some((Read, Shape::Ephemeral))),
    (IMAGES, Subject::Writer, Some((Read, Shape::Transfer))),
    ("encryption/deleted/", Subject::Hidden, None),
    ("encryption/imported/", Subject::Hidden, None),
    ("encryption/s3", Subject::Hidden, None),
    ("encryption/secrets", Subject::Hidden, None),
    ("iscsi/targets/", Subject::Hidden, None),
    ("nvme/subsystems/", Subject::Hidden, None),
    ("ha/state/group/", Subject::Hidden, None),
    ("bridge/export/", Subject::Hidden, None),
    ("bridge/peer/", Subject::Hidden, None),
    ("backup/jobs/", Subject::Hidden, None),
    ("backup/outcomes/", Subject::Hidden, None),
    ("backup-log/damage/", Subject::Hidden, None),
    ("backup-log/newest/", Subject::Hidden, None),
    ("files/holders/", Subject::File(files::Kind::Holder), Some((Use, Shape::Any))),
    ("files/locks/", Subject::File(files::Kind::Locks), Some((Read, Shape::Any))),
    ("files/lock-guards/", Subject::File(files::Kind::LockGuard), Some((Read, Shape::Any))),
    ("files/lock-recalls/", Subject::File(files::Kind::LockRecall), Some((Read, Shape::Any))),
    ("restores/", Subject::File(files::Kind::Restore), Some((Use, Shape::Any))),
];

/// A key that has a rule.
struct Record<'a> {
    key: &'a str,
    rest: &'a str,
    subject: Subject,
    write: Option<(Right, Shape)>,
}

impl<'a> Record<'a> {
    fn of(key: &'a str) -> Option<Self> {
        RULES
            .iter()
            .find_map(|&(prefix, subject, write)| Some(Self { key, rest: key.strip_prefix(prefix)?, subject, write }))
    }

    fn volume(&self, caller: &Caller<'_>) -> Option<VolumeId> {
        let tx = caller.tx();
        let mut parts = self.rest.split('/');
        let global = match self.subject {
            Subject::VolumeId => return parts.next()?.parse().ok().map(VolumeId),
            Subject::VolumeIdAndHost if tx.level() >= since::CLAIMS => return parts.next()?.parse().ok().map(VolumeId),
            Subject::GlobalId => parts.next()?,
            Subject::HostAndGlobalId => parts.nth(1)?,
            _ => return None,
        };
        if let Some(MdsReply::Volume(moved)) = locks::volume_by_alias(tx, &caller.meta.sessions, global) {
            return Some(moved.volume);
        }
        let id = GlobalId::parse(global).filter(|global| *global == details::global_id(tx, global.id))?.id;
        Some(layers::layer(tx, LayerId(id)).map_or(VolumeId(id), |layer| layer.volume))
    }

    fn allows(&self, caller: &Caller<'_>, right: Right) -> bool {
        let has_key = |id: KeyId| caller.projects(right).iter().any(|project| project.keys.contains(&id));
        match self.subject {
            Subject::Public => self.rest.is_empty(),
            Subject::HostKey => peers::knows_key(caller, self.rest),
            Subject::HostName => self.rest.split_once('/').is_some_and(|(name, _)| peers::has_name(caller, name)),
            Subject::VolumeId | Subject::GlobalId | Subject::HostAndGlobalId => {
                self.volume(caller).is_some_and(|volume| caller.may(volume, right))
            }
            Subject::VolumeIdAndHost => {
                let is_own = || self.rest.split('/').nth(1).is_some_and(|name| peers::has_name(caller, name));
                self.volume(caller).is_some_and(|volume| caller.may(volume, right)) && (right == Read || is_own())
            }
            Subject::KeyId => self.rest.split('/').next().and_then(KeyId::parse).is_some_and(has_key),
            Subject::KeyName => {
                stored(caller, self.key).and_then(|entry| shapes::key_id(&entry.value)).is_some_and(has_key)
            }
            Subject::Csi(kind) => kind.allows(caller, self, right),
            Subject::Writer => has_written(caller, self.key),
            Subject::Hidden => false,
            Subject::File(kind) => kind.allows(caller, self, right),
        }
    }

    /// Whoever deletes a volume clears its records afterwards, when it has no project any more.
    fn is_left_over(&self, caller: &Caller<'_>) -> bool {
        self.volume(caller).is_some_and(|volume| volumes::is_gone(caller.tx(), volume))
            && (self.write.is_some() || stored(caller, self.key).is_none())
    }

    fn is_writable(&self, caller: &Caller<'_>) -> bool {
        let Some((right, shape)) = self.write else { return false };
        // `csi::check_write` decides whose a new record of the driver is.
        if matches!(self.subject, Subject::Writer | Subject::Csi(_)) && stored(caller, self.key).is_none() {
            return true;
        }
        // The lock of a replica or a mirror is not the project's to lift or to pass.
        let is_foreign = |lock: Entry| !lock.owner.is_some_and(|owner| caller.owns(owner));
        let is_locked = |volume| stored(caller, &lock_key(volume)).is_some_and(is_foreign);
        self.allows(caller, right) && !(shape == Shape::Lock && self.volume(caller).is_some_and(is_locked))
    }
}

fn stored(caller: &Caller<'_>, key: &str) -> Option<Entry> {
    locks::service_entries(caller.tx(), &caller.meta.sessions, ServiceRequest::Get { key: key.to_owned() }).pop()
}

fn refusal(key: &str) -> MdsError {
    let key = truncated(key);
    MdsError::Refused(format!("this host is limited to its projects, and may not use the record `{key}`"))
}

pub(super) fn has_written(caller: &Caller<'_>, key: &str) -> bool {
    caller.tx().row(&table::writer_key(key)) == Some(caller.key)
}

pub(super) fn is_visible(caller: &Caller<'_>, key: &str) -> bool {
    Record::of(key).is_some_and(|record| record.allows(caller, Read))
}

pub(super) fn is_in_feed(caller: &Caller<'_>, key: &str) -> bool {
    Record::of(key).is_some_and(|record| match record.subject {
        Subject::File(kind) => kind.is_in_feed(caller, &record),
        _ => record.allows(caller, Read),
    })
}

/// True when the host could still write or delete this ephemeral key.
pub(super) fn may_keep(caller: &Caller<'_>, key: &str) -> bool {
    Record::of(key).is_some_and(|record| record.is_writable(caller) || record.is_left_over(caller))
}

pub(super) fn read(caller: &Caller<'_>, request: &ServiceRequest) -> Answer {
    if let ServiceRequest::Get { key } | ServiceRequest::List { prefix: key, .. } = request {
        Record::of(key).ok_or_else(|| refusal(key))?;
    }
    let mut request = request.clone();
    loop {
        let reply = services::service_query(caller.tx(), &caller.meta.sessions, &request)?;
        let MdsReply::Service(ServiceReply::Entries { mut entries, end }) = reply else {
            return Err(super::rules::denied());
        };
        if let (ServiceRequest::List { after, .. }, Some(last)) = (&mut request, entries.last()) {
            after.clone_from(&last.key);
        }
        let end = end || entries.is_empty();
        entries.retain(|entry| is_visible(caller, &entry.key));
        for entry in entries.iter_mut().filter(|entry| entry.key == ROSTER) {
            entry.value = public_roster(&entry.value).ok_or_else(|| refusal(ROSTER))?;
        }
        if end || !entries.is_empty() {
            return Ok(MdsReply::Service(ServiceReply::Entries { entries, end }));
        }
    }
}

pub(super) fn check(caller: &Caller<'_>, transaction: &Transaction) -> Result<(), MdsError> {
    services::check(transaction, &[])?;
    if let Some((key, _)) =
        transaction.conditions.iter().find(|(key, _)| !is_visible(caller, key) && !may_keep(caller, key))
    {
        return Err(refusal(key));
    }
    // Its writes are not made, and its caller must get the conflict rather than a refusal of what has changed since.
    let is_stale = transaction
        .conditions
        .iter()
        .any(|(key, revision)| services::service_revision(caller.tx(), &caller.meta.sessions, key) != *revision);
    for write in &transaction.writes {
        let is_allowed = match write {
            Write::Delete { key } => may_keep(caller, key),
            Write::Put { key, value, ephemeral } => Record::of(key).is_some_and(|record| {
                let volume = record.volume(caller);
                record.is_writable(caller)
                    && record.write.is_some_and(|(_, shape)| shape.fits(caller, volume, value, *ephemeral))
            }),
        };
        if !is_allowed || !fits_its_kind(caller, write) {
            return Err(refusal(write.key()));
        }
        if !is_stale {
            csi::check_write(caller, write)?;
            check_answer(caller, write)?;
        }
    }
    let is_open = |code: &str| EVENT_CODES.iter().any(|start| code.starts_with(start));
    match transaction.events.iter().find(|event| !is_open(&event.code) || event.severity == Severity::Error) {
        Some(event) => Err(MdsError::Refused(format!("a limited host may not log the event {}", event.code))),
        None => Ok(()),
    }
}

/// A host only answers requests. One that it made would be carried out by whoever has its name later.
fn check_answer(caller: &Caller<'_>, write: &Write) -> Result<(), MdsError> {
    let Write::Put { key, value, .. } = write else { return Ok(()) };
    if Record::of(key).is_none_or(|record| record.subject != Subject::HostName) {
        return Ok(());
    }
    let is_answer = match shapes::fields(value).and_then(|mut fields| fields.remove("progress")) {
        Some(Field::Text(progress)) => ["accepted", "frozen", "thawed"].contains(&progress.as_str()),
        Some(Field::Object(outcome)) => outcome.keys().eq(["done"]) || outcome.keys().eq(["failed"]),
        _ => false,
    };
    if is_answer && stored(caller, key).is_some() { Ok(()) } else { Err(refusal(key)) }
}

fn fits_its_kind(caller: &Caller<'_>, write: &Write) -> bool {
    match Record::of(write.key()) {
        Some(record @ Record { subject: Subject::File(kind), .. }) => kind.allows_write(caller, &record, write),
        Some(Record { key, rest, .. }) if key.starts_with(readers::PREFIX) => {
            readers::allows_write(caller, rest, write)
        }
        // No sweep would delete it.
        Some(Record { subject: Subject::Writer, key, .. }) if key.ends_with("/running") => {
            !matches!(write, Write::Put { ephemeral: false, .. })
        }
        _ => !write.key().starts_with(PROTECTIONS) || protection::allows_write(caller, write),
    }
}

/// Puts the key of the host before the events and duties of a checked transaction, so that it cannot pass for another.
/// Returns the records that will belong to it.
pub(super) fn stamp(host: HostKey, request: &mut MdsRequest) -> Vec<String> {
    let (transaction, audits) = match request {
        MdsRequest::Service(ServiceRequest::Commit(transaction)) => (transaction, &mut [][..]),
        MdsRequest::Service(ServiceRequest::CommitAudited { transaction, audits }) => (transaction, &mut audits[..]),
        _ => return Vec::new(),
    };
    let stamp = format!("client:{host:.16}/");
    for event in &mut transaction.events {
        event.text.insert_str(0, &stamp);
    }
    for (_, audit) in audits {
        audit.user.insert_str(0, &stamp);
    }
    let mut own = Vec::new();
    for write in &mut transaction.writes {
        own.retain(|key| key != write.key());
        let Write::Put { key, value, .. } = write else { continue };
        if key.starts_with(AUDIT) {
            *value = shapes::stamped_intent(&stamp, value);
        } else if key.starts_with(DUTIES) {
            *value = shapes::stamped_duties(&stamp, value);
        }
        if Record::of(key).is_some_and(|record| record.subject == Subject::Writer) || key.starts_with(PROTECTIONS) {
            own.push(key.clone());
        }
    }
    own
}

pub(super) fn note_writer(tx: &mut Tx, host: HostKey, records: &[String], reply: &MdsReply) {
    if matches!(reply, MdsReply::Service(ServiceReply::Committed { .. })) {
        for key in records {
            tx.put_row(&table::writer_key(key), &host);
        }
    }
}
