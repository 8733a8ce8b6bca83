//! Clients, sessions, leases and the grace period (RFC 8881, sections 2.10 and 8). Nothing here does I/O.
//!
//! Time is the count of [`Registry::tick`], so no lease expires while the server itself is paused.

mod files;
mod locks;
mod session;
#[cfg(test)]
mod tests;

pub(crate) use files::{Files, Opener, Route, SHARE_READ, SHARE_WRITE, StateId};
pub(crate) use locks::{Denial, Locker, stored_spans};
pub(crate) use session::{Channel, Request, SessionId, Turn};

use super::status::{Outcome, Status, require};
use crate::records::{ClientKey, ClientRecord, StoredHoldings};
use cairn_stdx::planted;
use session::Session;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::net::SocketAddr;

pub(crate) const LEASE_SECONDS: u32 = 30;
/// Linux renews after two thirds of the lease. With this it survives a pause of 15 s, which it makes after an error.
const LATE_SECONDS_MAX: u32 = 6;
const GRACE_SECONDS_MAX: u32 = 90;
const CLIENTS_MAX: usize = 4096;
const SESSIONS_MAX: usize = 8192;
const CLIENT_SESSIONS_MAX: usize = 16;

/// A client, as this process and as the records know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub id: u64,
    pub key: ClientKey,
}

/// Why a client has lost its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// It has unmounted or rebooted.
    Left,
    Expired,
    NotReclaimed,
    Evicted,
    ServerGone,
    /// An export no longer admits it.
    ShutOut,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Departure {
    pub end: End,
    pub record: ClientRecord,
    pub had_locks: bool,
}

/// What EXCHANGE_ID says of a client.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub record: ClientRecord,
    /// Changes when the client reboots.
    pub verifier: u64,
    pub uid: u32,
}

/// The result of CREATE_SESSION.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    pub session: SessionId,
    pub channel: Channel,
}

struct Client {
    key: ClientKey,
    identity: Identity,
    /// That of its last CREATE_SESSION, and the result. A client that has one is confirmed.
    sequence: u32,
    grant: Option<Grant>,
    sessions: Vec<SessionId>,
    has_reclaimed: bool,
    idle_seconds: u32,
    /// Requests in progress. It keeps its locks until they have ended, because they may be writes.
    requests: u32,
    end: Option<End>,
}

impl Client {
    fn is_active(&self) -> bool {
        self.grant.is_some() && self.end.is_none()
    }
}

/// Hosts that were cloned from one image share a name. So only a new boot at the same address replaces the old one.
fn is_same_host(one: &ClientRecord, other: &ClientRecord) -> bool {
    (&one.name, one.address) == (&other.name, other.address)
}

pub(crate) fn digest<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let hash = parts.iter().fold(Sha256::new(), Digest::chain_update).finalize();
    *hash.first_chunk().expect("a hash has 32 bytes")
}

/// All that a server knows of its clients.
#[derive(Default)]
pub(crate) struct Registry {
    /// The identity that is stored in [`crate::records::ServerRecord`].
    pub identity: u64,
    /// Keeps a client from guessing the ids of another.
    secret: [u8; 16],
    issued: u64,
    clients: BTreeMap<u64, Client>,
    sessions: BTreeMap<SessionId, Session>,
    /// The predecessor's clients that may still reclaim. The grace period lasts while there are any.
    expected: BTreeMap<ClientKey, ClientRecord>,
    age_seconds: u32,
    pub files: Files,
    /// Clients whose record is out of date.
    pub unsaved: BTreeMap<ClientKey, Option<Departure>>,
}

impl Registry {
    /// The state of a server that has taken over these records.
    pub fn succeeding(
        identity: u64,
        secret: [u8; 16],
        expected: BTreeMap<ClientKey, ClientRecord>,
        held: Vec<StoredHoldings>,
    ) -> Self {
        let mut files = Files::new(u32::from_be_bytes(digest(&[&secret])));
        for StoredHoldings { inode, client, holdings, .. } in held {
            if expected.contains_key(&client) && !planted!("nfs_grace_forgets_locks") {
                files.inherit(inode, client, holdings);
            } else {
                files.unsaved.insert((inode, client));
            }
        }
        Self { identity, secret, expected, files, ..Self::default() }
    }

    fn issue<const N: usize>(&mut self) -> [u8; N] {
        self.issued += 1;
        digest(&[&self.secret, &self.issued.to_be_bytes()])
    }

    fn client(&mut self, id: u64) -> Outcome<&mut Client> {
        self.clients.get_mut(&id).filter(|client| client.end.is_none()).ok_or(Status::STALE_CLIENTID)
    }

    fn ids(&self, matches: impl Fn(&Client) -> bool) -> Vec<u64> {
        self.clients.iter().filter(|(_, client)| client.end.is_none() && matches(client)).map(|(id, _)| *id).collect()
    }

    /// Returns the client's id, the sequence of its next CREATE_SESSION, and whether it is confirmed.
    pub fn exchange_id(&mut self, new: Identity, is_update: bool) -> Outcome<(u64, u32, bool)> {
        let parts = [&self.identity.to_be_bytes(), &new.verifier.to_be_bytes(), new.record.name.as_bytes()];
        let key = ClientKey(u64::from_be_bytes(digest(&parts)));
        let is_same = |client: &Client| client.key == key || is_same_host(&client.identity.record, &new.record);
        let confirmed = self.clients.iter().filter(|(_, client)| client.is_active() && is_same(client));
        match confirmed.max_by_key(|(_, other)| other.key == key) {
            Some((&id, old)) if old.identity.uid != new.uid => {
                require(!is_update, Status::PERM)?;
                require(old.sessions.is_empty() && !self.files.has_state(id), Status::CLID_INUSE)?;
                self.end(id, End::Left);
            }
            Some((&id, old)) if old.key == key => return Ok((id, old.sequence.wrapping_add(1), true)),
            Some(_) => require(!is_update, Status::NOT_SAME)?,
            None => require(!is_update, Status::NOENT)?,
        }
        self.clients.retain(|_, client| client.grant.is_some() || !is_same(client));
        require(self.clients.len() < CLIENTS_MAX, Status::DELAY)?;
        let id = u64::from_be_bytes(self.issue());
        let (sequence, grant, sessions, has_reclaimed, idle_seconds, requests, end) = Default::default();
        let client =
            Client { key, identity: new, sequence, grant, sessions, has_reclaimed, idle_seconds, requests, end };
        self.clients.insert(id, client);
        Ok((id, 1, false))
    }

    pub fn create_session(&mut self, id: u64, sequence: u32, uid: u32, channel: Channel) -> Outcome<Grant> {
        let session = self.issue();
        let has_room = self.sessions.len() < SESSIONS_MAX;
        let client = self.client(id)?;
        require(client.grant.is_some() || client.identity.uid == uid, Status::CLID_INUSE)?;
        if sequence != client.sequence.wrapping_add(1) {
            return client.grant.filter(|_| sequence == client.sequence).ok_or(Status::SEQ_MISORDERED);
        }
        require(has_room && client.sessions.len() < CLIENT_SESSIONS_MAX, Status::NOSPC)?;
        let grant = Grant { session, channel };
        let holder = Holder { id, key: client.key };
        client.sequence = sequence;
        client.idle_seconds = 0;
        client.sessions.push(session);
        if client.grant.replace(grant).is_none() {
            self.confirm(holder);
        }
        self.sessions.insert(session, Session::new(holder, channel));
        Ok(grant)
    }

    /// Records a client, and ends what its host had before it rebooted.
    fn confirm(&mut self, Holder { id, key }: Holder) {
        let record = &mut self.clients.get_mut(&id).expect("it has a session").identity.record;
        record.since = self.expected.get(&key).map_or(record.since, |earlier| earlier.since);
        let record = record.clone();
        for old in
            self.ids(|client| client.key != key && client.is_active() && is_same_host(&client.identity.record, &record))
        {
            self.end(old, End::Left);
        }
        let earlier = self.expected.iter().filter(|(old, client)| **old != key && is_same_host(client, &record));
        for old in earlier.map(|(old, _)| *old).collect::<Vec<_>>() {
            self.stop_expecting(old, End::Left);
        }
        self.unsaved.entry(key).or_default();
    }

    pub fn has_session(&self, session: &SessionId) -> bool {
        self.sessions.contains_key(session)
    }

    pub fn destroy_session(&mut self, session: &SessionId) -> Outcome {
        let id = self.sessions.remove(session).ok_or(Status::BADSESSION)?.holder.id;
        self.client(id)?.sessions.retain(|other| other != session);
        Ok(())
    }

    pub fn destroy_client(&mut self, id: u64) -> Outcome {
        require(self.client(id)?.sessions.is_empty() && !self.files.has_state(id), Status::CLIENTID_BUSY)?;
        self.end(id, End::Left);
        Ok(())
    }

    /// Takes a slot, and renews the lease. [`Registry::finish`] must follow [`Turn::Run`].
    pub fn begin(&mut self, request: &Request) -> Outcome<(Holder, Channel, Turn)> {
        let session = self.sessions.get_mut(&request.session).ok_or(Status::BADSESSION)?;
        let client = self.clients.get_mut(&session.holder.id).expect("a session ends with its client");
        let turn = session.begin(request)?;
        client.idle_seconds = 0;
        client.requests += u32::from(turn == Turn::Run);
        Ok((session.holder, session.channel, turn))
    }

    pub fn finish(&mut self, holder: Holder, request: &Request, reply: &[u8]) {
        if let Some(session) = self.sessions.get_mut(&request.session) {
            session.finish(request.slot, reply);
        }
        let Some(client) = self.clients.get_mut(&holder.id) else { return };
        client.requests -= 1;
        client.idle_seconds = 0;
        if let Some(end) = client.end {
            self.end(holder.id, end);
        }
    }

    /// Fails unless the client may now take an open or a lock, new or reclaimed.
    pub fn admit(&mut self, holder: Holder, is_reclaim: bool) -> Outcome {
        // The repetition learns that the session has ended.
        let has_reclaimed = self.client(holder.id).map_err(|_| Status::DELAY)?.has_reclaimed;
        if !is_reclaim {
            return require(has_reclaimed, Status::GRACE);
        }
        require(self.expected.contains_key(&holder.key) || planted!("nfs_reclaim_unchecked"), Status::NO_GRACE)
    }

    pub fn is_in_grace(&self) -> bool {
        !self.expected.is_empty()
    }

    pub fn reclaim_complete(&mut self, holder: Holder) -> Outcome {
        let client = self.client(holder.id).map_err(|_| Status::DELAY)?;
        require(!std::mem::replace(&mut client.has_reclaimed, true), Status::COMPLETE_ALREADY)?;
        self.stop_expecting(holder.key, End::NotReclaimed);
        Ok(())
    }

    /// A second has passed in which nobody could renew a lease.
    pub fn renew_all(&mut self) {
        self.clients.values_mut().for_each(|client| client.idle_seconds = 0);
    }

    /// Ends the opens and locks in exports that no longer admit their client, since it cannot close them.
    pub fn close_unreachable(&mut self, admits: impl Fn(u64, SocketAddr) -> bool) {
        for (&id, client) in self.clients.iter().filter(|(_, client)| client.requests == 0) {
            let Client { key, identity: Identity { record, .. }, .. } = client;
            if self.files.release_outside(id, |Route(export, address)| admits(export, address)) {
                self.unsaved
                    .insert(*key, Some(Departure { end: End::ShutOut, record: record.clone(), had_locks: true }));
            }
        }
    }

    /// A second of service has passed.
    pub fn tick(&mut self) {
        self.clients.values_mut().filter(|client| client.requests == 0).for_each(|client| client.idle_seconds += 1);
        for id in self.ids(|client| client.idle_seconds > LEASE_SECONDS + client.grant.map_or(0, |_| LATE_SECONDS_MAX))
        {
            self.end(id, End::Expired);
        }
        self.age_seconds = self.age_seconds.saturating_add(1);
        while let Some(&key) = self.expected.keys().next().filter(|_| self.age_seconds > GRACE_SECONDS_MAX) {
            self.stop_expecting(key, End::NotReclaimed);
        }
    }

    /// Ends the state of a client. False while requests in progress delay that.
    pub fn evict(&mut self, key: ClientKey) -> bool {
        let is_leaving = |all: &Self| all.clients.values().any(|client| client.key == key && client.end.is_some());
        if !is_leaving(self) {
            self.ids(|client| client.key == key).into_iter().for_each(|id| self.end(id, End::Evicted));
            self.stop_expecting(key, End::Evicted);
        }
        !is_leaving(self)
    }

    fn end(&mut self, id: u64, end: End) {
        let client = self.clients.get_mut(&id).expect("it was just found");
        client.end = Some(end);
        client.sessions.drain(..).for_each(|session| drop(self.sessions.remove(&session)));
        if client.requests > 0 {
            return;
        }
        if let Some(Client { key, identity, grant: Some(_), .. }) = self.clients.remove(&id) {
            let inherited = self.expected.remove(&key).is_some() && self.files.disinherit(key);
            let had_locks = self.files.release_outside(id, |_| false) || inherited;
            self.unsaved.insert(key, Some(Departure { end, record: identity.record, had_locks }));
        }
    }

    fn stop_expecting(&mut self, key: ClientKey, end: End) {
        if let Some(record) = self.expected.remove(&key) {
            self.unsaved.insert(key, Some(Departure { end, record, had_locks: self.files.disinherit(key) }));
        }
    }

    /// What the cluster should have of a client.
    pub fn record(&self, key: ClientKey) -> Option<ClientRecord> {
        let client = self.clients.values().find(|client| client.key == key && client.grant.is_some());
        client.map(|known| &known.identity.record).or(self.expected.get(&key)).cloned()
    }
}
