//! The key-value table of the services: transactions, and ephemeral keys that end with a session.

use crate::command::Answer;
use crate::monitor::events;
use crate::nodes::sessions::Sessions;
use crate::storage::keys;
use crate::storage::kv::Kv;
use crate::storage::record::SessionState;
use crate::storage::versioned::{ServiceValue, VERSION, decode_row};
use crate::tx::Tx;
use cairn_types::ClientId;
use cairn_wire::mds::facts::{AUDIT_SIZE_MAX, Audit, EventFact};
use cairn_wire::mds::services::{
    EVENT_TEXT_MAX, Entry, KEY_SIZE_MAX, ServiceReply, ServiceRequest, TRANSACTION_ITEMS_MAX, TRANSACTION_SIZE_MAX,
    Transaction, Write,
};
use cairn_wire::mds::{LIST_MAX, MdsError, MdsReply};

/// A listing stops once it holds this many bytes.
const LIST_BYTES_MAX: usize = 2 << 20;
/// Rows fetched at a time while listing: each may be large.
const LIST_PAGE: usize = 16;
const EVENT_CODE_MAX: usize = 16;

fn reply(reply: ServiceReply) -> Answer {
    Ok(MdsReply::Service(reply))
}

fn row_key(key: &str) -> Vec<u8> {
    keys::bytes(keys::SERVICE, key.as_bytes())
}

/// The key that a row of the metadata holds, if it is a row of the services' table.
pub fn service_key(row: &[u8]) -> Option<&str> {
    std::str::from_utf8(row.strip_prefix(&[keys::SERVICE])?).ok()
}

/// The keys of the services' table that begin with `prefix`, with their values, in a state that no server has open.
pub fn service_values(state: &dyn Kv, prefix: &str) -> Vec<(String, Vec<u8>)> {
    let rows = state.scan(&row_key(prefix), &keys::after(&row_key(prefix)), usize::MAX);
    let entry =
        |(key, row): &(Vec<u8>, Vec<u8>)| Some((service_key(key)?.to_owned(), decode_row::<ServiceValue>(row).value));
    rows.iter().filter_map(entry).collect()
}

/// Writes a key of the services' table into such a state, as of this log index.
pub fn put_service_value(state: &mut dyn Kv, key: &str, value: Vec<u8>, revision: u64) {
    let row = postcard::to_vec(&(VERSION, ServiceValue { value, revision, owner: None }));
    state.put(&row_key(key), row.expect("every record can be encoded"));
}

/// Deletes a key of the services' table from such a state.
pub fn delete_service_value(state: &mut dyn Kv, key: &str) {
    state.delete(&row_key(key));
}

/// Changes the value of a key of the services' table in a page of a backup, if the page has it.
pub fn edit_service_value(page: &mut crate::Pairs, key: &str, edit: impl FnOnce(&mut Vec<u8>)) {
    let Some((_, row)) = page.iter_mut().find(|(name, _)| service_key(name) == Some(key)) else { return };
    let mut stored = decode_row::<ServiceValue>(row);
    edit(&mut stored.value);
    *row = postcard::to_vec(&(VERSION, stored)).expect("every record can be encoded");
}

fn owner_key(owner: ClientId, key: &str) -> Vec<u8> {
    [&keys::one(keys::EPHEMERAL, owner.0), key.as_bytes()].concat()
}

pub(crate) fn check(transaction: &Transaction, audits: &[(u32, Audit)]) -> Result<(), MdsError> {
    let Transaction { conditions, writes, events } = transaction;
    let invalid = |text: String| Err(MdsError::Invalid(text));
    if conditions.len().max(writes.len()).max(events.len()) > TRANSACTION_ITEMS_MAX {
        return invalid(format!("a transaction has at most {TRANSACTION_ITEMS_MAX} conditions, writes and events"));
    }
    let keys = || conditions.iter().map(|(key, _)| key.as_str()).chain(writes.iter().map(Write::key));
    if keys().any(|key| key.is_empty() || key.len() > KEY_SIZE_MAX) {
        return invalid(format!("a key has 1 to {KEY_SIZE_MAX} bytes"));
    }
    let values = writes.iter().map(|write| if let Write::Put { value, .. } = write { value.len() } else { 0 });
    let size: usize = keys().map(str::len).chain(values).chain(events.iter().map(|event| event.text.len())).sum();
    if size > TRANSACTION_SIZE_MAX {
        return invalid(format!("a transaction holds at most {TRANSACTION_SIZE_MAX} bytes"));
    }
    let is_code = |code: &str| (1..=EVENT_CODE_MAX).contains(&code.len()) && code.bytes().all(|b| b.is_ascii_graphic());
    if !events.iter().all(|event| is_code(&event.code)) {
        return invalid(format!("an event code has 1 to {EVENT_CODE_MAX} printable characters"));
    }
    let fits = |(index, audit): &(u32, Audit)| {
        (*index as usize) < events.len() && cairn_wire::encode(audit).len() <= AUDIT_SIZE_MAX
    };
    if audits.len() > events.len() || !audits.iter().all(fits) {
        return invalid(format!("an audit belongs to an event, and has at most {AUDIT_SIZE_MAX} bytes"));
    }
    Ok(())
}

pub(crate) fn service_query(tx: &Tx, sessions: &Sessions, request: &ServiceRequest) -> Answer {
    match request {
        ServiceRequest::Get { key } => {
            let entry = tx.row(&row_key(key)).and_then(|row| service_entry(sessions, key.clone(), row));
            reply(ServiceReply::Entries { entries: entry.into_iter().collect(), end: true })
        }
        ServiceRequest::List { prefix, after, limit } => reply(service_list(tx, sessions, prefix, after, *limit)),
        ServiceRequest::EventFacts { after } => reply(events::event_facts(tx, *after)),
        _ => Err(MdsError::Invalid("the metadata state does not answer this request".into())),
    }
}

/// An ephemeral key is gone as soon as the leases of its session have expired, though it is deleted in steps.
fn service_entry(sessions: &Sessions, key: String, row: ServiceValue) -> Option<Entry> {
    let holds = |owner| sessions.get(&owner).is_some_and(|session| session.state != SessionState::Freeing);
    let ServiceValue { value, revision, owner } = row;
    owner.is_none_or(holds).then_some(Entry { key, value, revision, owner })
}

pub(crate) fn service_revision(tx: &Tx, sessions: &Sessions, key: &str) -> u64 {
    let entry = tx.row(&row_key(key)).and_then(|row| service_entry(sessions, String::new(), row));
    entry.map_or(0, |entry| entry.revision)
}

fn service_list(tx: &Tx, sessions: &Sessions, prefix: &str, after: &str, limit: u32) -> ServiceReply {
    let first = row_key(prefix);
    let end = keys::after(&row_key(prefix));
    let mut from = [row_key(after), vec![0]].concat().max(first);
    let limit = (limit as usize).clamp(1, LIST_MAX);
    let mut entries = Vec::new();
    let mut size = 0;
    while from < end {
        let page = tx.kv().scan(&from, &end, LIST_PAGE);
        let Some((last, _)) = page.last() else { break };
        from = [last, &[0][..]].concat();
        for (key, row) in page {
            if entries.len() == limit || size >= LIST_BYTES_MAX {
                return ServiceReply::Entries { entries, end: false };
            }
            size += key.len() + row.len();
            entries.extend(service_entry(sessions, String::from_utf8_lossy(&key[1..]).into_owned(), decode_row(&row)));
        }
    }
    ServiceReply::Entries { entries, end: true }
}

/// A shortage of metadata space does not refuse it: logins, audit records and alerts are needed to end one.
pub(crate) fn service_commit(
    tx: &mut Tx,
    sessions: &Sessions,
    client: ClientId,
    transaction: Transaction,
    audits: &[(u32, Audit)],
) -> Answer {
    check(&transaction, audits)?;
    for (key, expected) in transaction.conditions {
        let revision = service_revision(tx, sessions, &key);
        if revision != expected {
            return reply(ServiceReply::Conflict { key, revision });
        }
    }
    let revision = tx.globals.applied;
    for write in transaction.writes {
        service_delete(tx, write.key());
        if let Write::Put { key, value, ephemeral } = write {
            let owner = ephemeral.then_some(client);
            tx.put_row(&row_key(&key), &ServiceValue { value, revision, owner });
            if ephemeral {
                tx.put_row(&owner_key(client, &key), &client);
            }
        }
    }
    for (event, index) in transaction.events.into_iter().zip(0_u32..) {
        let text = event.text.chars().take(EVENT_TEXT_MAX).map(|c| if c.is_control() { '\u{fffd}' } else { c });
        match audits.iter().find(|(at, _)| *at == index) {
            Some((_, audit)) => {
                let fact = EventFact::Audit(Box::new(audit.clone()));
                tx.event_with_fact(event.severity, &event.code, text.collect(), fact);
            }
            None => tx.event(event.severity, &event.code, text.collect()),
        }
    }
    reply(ServiceReply::Committed { revision })
}

/// Writes or deletes a key that the state machine itself maintains.
pub(crate) fn publish(tx: &mut Tx, key: &str, value: Option<Vec<u8>>) {
    service_delete(tx, key);
    if let Some(value) = value {
        tx.put_row(&row_key(key), &ServiceValue { value, revision: tx.globals.applied, owner: None });
    }
}

fn service_delete(tx: &mut Tx, key: &str) {
    if let Some(ServiceValue { owner, .. }) = tx.row(&row_key(key)) {
        tx.delete(&row_key(key));
        crate::projects::table::forget_writer(tx, key);
        if let Some(owner) = owner {
            tx.delete(&owner_key(owner, key));
        }
    }
}

/// Deletes at most `limit` ephemeral keys of a session, and returns how many.
pub(crate) fn clear_ephemeral_keys(tx: &mut Tx, client: ClientId, limit: usize) -> usize {
    let prefix = keys::one(keys::EPHEMERAL, client.0);
    let rows = tx.kv().scan_prefix(&prefix, limit);
    for (key, _) in &rows {
        service_delete(tx, &String::from_utf8_lossy(&key[prefix.len()..]));
    }
    rows.len()
}
