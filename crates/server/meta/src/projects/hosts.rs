//! The life of a limited key: its invitation, its grants and its expulsion.

use super::caller::Caller;
use super::{passes, records, table};
use crate::services;
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::kv::Kv;
use crate::storage::versioned::VERSION;
use crate::tx::Tx;
use cairn_types::{ClientId, HostId};
use cairn_wire::envelope;
use cairn_wire::mds::projects::{KeyState, LIMITED_KEYS, LimitedHost, ROSTER_REVISION, Right};
use cairn_wire::mds::{MdsError, Severity};
use cairn_wire::pass::HostKey;

/// Most limited keys, with the expelled ones. All fit one reply.
const HOSTS_MAX: usize = 3000;
const GRANTS_MAX: usize = 32;
const HOST_NAME_MAX: usize = 64;

pub(super) fn add(tx: &mut Tx, hosts: &[LimitedHost]) -> Result<(), MdsError> {
    let now = tx.globals.wall_ns;
    let known = table::hosts(tx);
    let expired = known.iter().filter(|host| matches!(host.state, KeyState::Invited(expires) if expires <= now));
    if known.len() - expired.clone().count() + hosts.len() > HOSTS_MAX {
        return Err(MdsError::Refused(format!("a cluster lists at most {HOSTS_MAX} limited keys")));
    }
    for host in hosts {
        check_unknown(tx, host.key)?;
        check_grants(tx, host)?;
    }
    for host in expired {
        store(tx, host.key, None);
    }
    for host in hosts {
        store(tx, host.key, Some(host));
    }
    tx.event(Severity::Info, "SEC-1005", format!("{} client host(s) were invited to join", hosts.len()));
    Ok(())
}

pub(super) fn redeem(
    meta: &mut Meta,
    client: ClientId,
    key: HostKey,
    name: &str,
    host: HostId,
) -> Result<(), MdsError> {
    let tx = &mut meta.tx;
    let joined = tx.globals.wall_ns;
    let is_open = |host: &LimitedHost| matches!(host.state, KeyState::Invited(expires) if joined < expires);
    let invitation = meta.sessions.get(&client).and_then(|session| table::host(tx, session.key?)).filter(is_open);
    let invitation = invitation.ok_or_else(|| MdsError::NotFound("the invitation".into()))?;
    check_unknown(tx, key)?;
    let name: String = name.chars().filter(|c| !c.is_control()).take(HOST_NAME_MAX).collect();
    let mut text = format!("host {name} has joined as a client with key {key:.16}");
    store(tx, invitation.key, None);
    let host = LimitedHost { key, state: KeyState::Joined, name, host, joined, grants: invitation.grants };
    store(tx, key, Some(&host));
    if !super::peers::has_name(&Caller::new(meta, key), &host.name) {
        text += "; it gets no requests to attach or freeze while another host has that name";
    }
    meta.tx.event(Severity::Info, "SEC-1001", text);
    Ok(())
}

pub(super) fn grant(meta: &mut Meta, key: HostKey, project: String, right: Option<Right>) -> Result<(), MdsError> {
    let mut host = find(&meta.tx, key)?;
    table::project(&meta.tx, &project)?;
    let before = match right {
        Some(right) => host.grants.insert(project, right),
        None => host.grants.remove(&project),
    };
    check_grants(&meta.tx, &host)?;
    meta.tx.put_row(&table::host_key(key), &host);
    // The hosts of the project now see this key, and it sees theirs.
    services::publish(&mut meta.tx, ROSTER_REVISION, Some(records::EMPTY.to_vec()));
    if right < before {
        withdraw(meta, Some(key));
    }
    Ok(())
}

pub(super) fn expel(meta: &mut Meta, key: HostKey) -> Result<(), MdsError> {
    let tx = &mut meta.tx;
    let mut host = find(tx, key)?;
    if matches!(host.state, KeyState::Invited(_)) {
        store(tx, key, None);
        return Ok(());
    }
    host.state = KeyState::Expelled(tx.globals.wall_ns);
    host.grants.clear();
    store(tx, key, Some(&host));
    tx.event(Severity::Warning, "SEC-1002", format!("client host {} with key {key:.16} was expelled", host.name));
    withdraw(meta, Some(key));
    Ok(())
}

/// One host, or any, has lost a right. Its passes end, and so do the sessions that still hold something by that right.
pub(super) fn withdraw(meta: &mut Meta, host: Option<HostKey>) {
    passes::end(&mut meta.tx, host);
    let mut ending = Vec::new();
    for (client, session) in &meta.sessions {
        if let Some(key) = session.key.filter(|key| host.is_none_or(|host| host == *key))
            && holds_too_much(&Caller::new(meta, key), *client)
        {
            ending.push(*client);
        }
    }
    for client in ending {
        meta.session_handler().session_end(client, "was ended, because its host has lost a right");
    }
}

fn holds_too_much(caller: &Caller<'_>, client: ClientId) -> bool {
    let tx = caller.tx();
    let prefix = keys::one(keys::EPHEMERAL, client.0);
    let ephemeral = tx.kv().scan_prefix(&prefix, usize::MAX);
    caller.host.is_none()
        || super::leases::exceed_rights(caller, client)
        || ephemeral.iter().any(|(key, _)| !records::may_keep(caller, &String::from_utf8_lossy(&key[prefix.len()..])))
}

/// Takes the rights of all limited hosts and invitations out of a recovered state.
pub fn clear_grants(state: &mut dyn Kv) {
    for mut host in table::limited_hosts(state) {
        host.grants.clear();
        state.put(&table::host_key(host.key), [vec![VERSION], cairn_wire::encode(&host)].concat());
    }
}

fn find(tx: &Tx, key: HostKey) -> Result<LimitedHost, MdsError> {
    let host = table::host(tx, key).filter(|host| !matches!(host.state, KeyState::Expelled(_)));
    host.ok_or_else(|| MdsError::NotFound(format!("a client host with key {key:.16}")))
}

fn check_unknown(tx: &Tx, key: HostKey) -> Result<(), MdsError> {
    table::host(tx, key).map_or(Ok(()), |_| Err(MdsError::Exists(format!("key {key:.16}"))))
}

fn check_grants(tx: &Tx, host: &LimitedHost) -> Result<(), MdsError> {
    if host.grants.len() > GRANTS_MAX {
        return Err(MdsError::Invalid(format!("a host has rights in at most {GRANTS_MAX} projects")));
    }
    host.grants.keys().try_for_each(|name| table::project(tx, name).map(drop))
}

/// Writes or deletes a key, and publishes its state for the handshakes.
fn store(tx: &mut Tx, key: HostKey, host: Option<&LimitedHost>) {
    match host {
        Some(host) => tx.put_row(&table::host_key(key), host),
        None => tx.delete(&table::host_key(key)),
    }
    services::publish(tx, &format!("{LIMITED_KEYS}{key}"), host.map(|host| envelope::encode(1, &host.state)));
    services::publish(tx, ROSTER_REVISION, Some(records::EMPTY.to_vec()));
}
