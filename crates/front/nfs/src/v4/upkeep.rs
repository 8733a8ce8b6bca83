//! The background work of version 4: taking over, ending leases, evicting, and waking those who wait for locks.

use super::Service;
use super::ledger::Term;
use super::state::Registry;
use crate::records::{ClientRecord, EVICTIONS, Keys, Mark, ServerRecord, StoredHoldings, client_of, file_of};
use crate::server::State;
use cairn_env_real::{random_bytes, runtime};
use cairn_service::{Backoff, Change, Duty, Error, Handle, Subscription};
use std::cell::Cell;
use std::time::Duration;
use tokio::sync::Notify;

const SECOND: Duration = Duration::from_secs(1);
/// Well beyond the session of a predecessor that has died.
const TAKEOVER_TIME_MAX: Duration = Duration::from_secs(90);

pub(crate) struct Upkeep {
    role: Role,
    changes: Subscription,
}

/// The work under a server's name.
struct Role {
    handle: Handle,
    keys: Keys,
    /// The revision of the server's record from which the registry was loaded.
    takeover: Cell<Option<u64>>,
    may_have_evictions: Cell<bool>,
    has_work: Notify,
}

impl Upkeep {
    pub async fn start(handle: &Handle, name: &str) -> Result<Self, Error> {
        let (takeover, may_have_evictions, has_work) = Default::default();
        let role = Role { handle: handle.clone(), keys: Keys(name.to_owned()), takeover, may_have_evictions, has_work };
        Ok(Self { role, changes: handle.subscribe().await? })
    }

    /// Runs until the client has stopped.
    pub async fn run(&mut self, server: &State) {
        let role = &self.role;
        let service = &server.v4;
        let follow = async {
            while let Ok(changes) = self.changes.next().await {
                if changes.touches(EVICTIONS) {
                    role.may_have_evictions.set(true);
                    role.has_work.notify_one();
                }
                let mut callbacks = service.callbacks.borrow_mut();
                if changes.missed {
                    callbacks.wake_all();
                }
                for (_, change) in &changes.changes {
                    if let Change::Key(key) = change
                        && let Some((inode, _)) = file_of(key)
                    {
                        callbacks.wake(inode);
                    }
                }
            }
        };
        tokio::select! {
            biased;
            () = follow => {}
            never = role.count_seconds(server) => never,
            never = role.work(service) => never,
        }
    }
}

impl Role {
    async fn count_seconds(&self, server: &State) -> ! {
        let service = &server.v4;
        let admits = |export, address| server.exports.borrow().get(&export).is_some_and(|known| known.admits(address));
        loop {
            runtime::sleep(SECOND).await;
            let mut registry = service.registry.borrow_mut();
            if service.ledger.is_leading() {
                registry.tick();
                registry.close_unreachable(admits);
            } else {
                registry.renew_all();
            }
            service.callbacks.borrow_mut().tick(|session| registry.has_session(session));
            service.kept.tick(&registry.files);
            self.has_work.notify_one();
        }
    }

    async fn work(&self, service: &Service) -> ! {
        let context = "cannot serve NFS version 4, which only one server of a name does at a time";
        let leading = Duty::new("nfs-takeover", context, Backoff::fixed(SECOND)).with_step_limit(TAKEOVER_TIME_MAX);
        let saving = Duty::new("nfs-locks", "cannot store the locks of NFS clients", Backoff::fixed(SECOND));
        let saving = saving.uninterruptible();
        loop {
            if service.ledger.term().is_err() {
                leading.note(&self.keys.0, &leading.step(self.take_over(service)).await);
            }
            if let Ok(Some(term)) = service.ledger.term() {
                saving.note("", &saving.step(self.save(service, &term)).await);
            }
            self.has_work.notified().await;
        }
    }

    async fn take_over(&self, service: &Service) -> Result<(), Error> {
        service.resign();
        let fences = service.ledger.fence.count();
        let store = self.handle.store();
        let keys = self.keys.clone();
        if let Some(session) = store.get::<Mark>(&keys.leader()).await?.and_then(|leader| leader.owner) {
            let name = &keys.0;
            tracing::warn!("clients of NFS version 4 wait until the other server named {name} ({session}) has gone");
        }
        let leadership = self.handle.lead(&keys.role()).await?;
        let server = store.get::<ServerRecord>(&keys.server()).await?;
        // If nobody has touched the records since this process led, its clients notice nothing.
        if server.as_ref().is_none_or(|server| Some(server.revision) != self.takeover.get()) {
            let new = || ServerRecord { identity: u64::from_le_bytes(random_bytes()) };
            let record = server.map_or_else(new, |server| server.value);
            let revision = store.commit(leadership.batch().put(keys.server(), &record)).await?;
            let clients = store.list::<ClientRecord>(&keys.clients()).await?;
            let expected =
                clients.into_iter().filter_map(|stored| Some((client_of(&stored.key)?.1, stored.value))).collect();
            let mut held = StoredHoldings::list(&store).await?;
            held.retain(|entry| entry.server == keys);
            service.registry.replace(Registry::succeeding(record.identity, random_bytes(), expected, held));
            self.takeover.set(Some(revision));
        }
        self.may_have_evictions.set(true);
        service.ledger.set_term(Some(Term { leadership, keys, store, fences }));
        Ok(())
    }

    async fn save(&self, service: &Service, term: &Term) -> Result<(), Error> {
        if !self.may_have_evictions.take() {
            return service.ledger.save_all().await;
        }
        let outcome = self.evict(service, term).await;
        if !matches!(outcome, Ok(true)) {
            self.may_have_evictions.set(true);
        }
        outcome.map(drop)
    }

    /// Carries out the evictions that were asked for. True when none is left.
    async fn evict(&self, service: &Service, term: &Term) -> Result<bool, Error> {
        let asked = term.store.list::<Mark>(&self.keys.evictions()).await?;
        let is_out = |key: &str| client_of(key).is_none_or(|(_, client)| service.registry.borrow_mut().evict(client));
        let (done, delayed): (Vec<_>, Vec<_>) = asked.into_iter().partition(|request| is_out(&request.key));
        service.ledger.save_all().await?;
        for request in done {
            term.store.commit(term.leadership.batch().delete(request.key)).await?;
        }
        Ok(delayed.is_empty())
    }
}
