//! The volumes of an NBD server, each on its thread.

use crate::serve::export::Export;
use crate::serve::guests::Event;
use crate::serve::proxy::{Link, Proxy};
use crate::serve::state::ExportState;
use crate::serve::{Settings, record_served, resolve, sector_size, warn_if_renamed};
use crate::{History, Session};
use anyhow::{Context as _, Result, ensure};
use cairn_nbd::{ExportOptions, Exports, Notice, ServerConfig};
use cairn_records::claims::{Claim, Server};
use cairn_service::{Local, Remote, VolumeThreads};
use cairn_types::VolumeId;
use cairn_wire::mds::MdsError;
use futures::FutureExt;
use futures::future::{join_all, select_all, try_join_all};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// A volume that is named twice is opened once, because each open would count as another writer for the other.
struct Entry {
    /// As it was at the start.
    claim: Claim,
    proxy: Rc<Proxy>,
}

pub(super) struct Volumes<'a> {
    settings: &'a Settings,
    endpoints: BTreeSet<String>,
    threads: &'a VolumeThreads,
    own: Rc<Session>,
    /// That of each thread, and last that of this one.
    sessions: Vec<Remote<Rc<Session>>>,
    entries: Vec<Entry>,
    is_closed: Cell<bool>,
}

fn history_of(state: &ExportState) -> History {
    History { baseline: state.baseline, unflushed_since: state.baseline, watch: None }
}

/// Adds the claim for one name.
fn merge(claims: &mut Vec<Claim>, mut claim: Claim) {
    let Some(same) = claims.iter_mut().find(|other| other.chain_of() == claim.chain_of()) else {
        return claims.push(claim);
    };
    if same.guests.is_empty() {
        std::mem::swap(same, &mut claim);
    }
    same.names.append(&mut claim.names);
}

impl<'a> Volumes<'a> {
    pub async fn new(
        settings: &'a Settings,
        local: &Local,
        threads: &'a VolumeThreads,
        endpoints: BTreeSet<String>,
    ) -> Result<Self> {
        let mut sessions = Vec::new();
        for handle in threads.handles() {
            let Settings { client, link_ip, .. } = settings.clone();
            let session = async move |local: Local| {
                Ok::<_, cairn_service::Error>(Remote::new(Rc::new(Session::new(&local, &client, link_ip))))
            };
            sessions.push(handle.run(session).await?);
        }
        let own = Rc::new(Session::new(local, &settings.client, settings.link_ip));
        sessions.push(Remote::new(Rc::clone(&own)));
        Ok(Self { settings, endpoints, threads, own, sessions, entries: Vec::new(), is_closed: Cell::new(false) })
    }

    /// The claim of the guests that would reconnect to this server and ask for `name`.
    fn earlier_claim(&self, earlier: &[Claim], name: &str) -> Option<Claim> {
        let is_own = |claim: &&Claim| claim.names.contains(name) && !claim.endpoints.is_disjoint(&self.endpoints);
        let claim = earlier.iter().find(is_own)?.clone();
        Some(Claim { names: [name.to_owned()].into(), endpoints: self.endpoints.clone(), ..claim })
    }

    /// Opens the volumes that a user has named.
    pub async fn open(&mut self, names: &[String]) -> Result<()> {
        let site = &self.own.site;
        let earlier = self.settings.earlier_claims(site, Server::Nbd).await?;
        let mut claims = Vec::new();
        for name in names {
            let claim = if let Some(claim) = self.earlier_claim(&earlier, name) {
                warn_if_renamed(site, name, &claim).await;
                claim
            } else {
                let new = self.settings.new_claim(Server::Nbd, name, &self.endpoints);
                resolve(site, name, new).await.with_context(|| format!("open volume {name}"))?
            };
            if let Ok(size @ 4096) = sector_size(site, claim.volume).await {
                eprintln!(
                    "warning: {name} has sectors of {size} bytes, which NBD does not pass on; set that in the client"
                );
            }
            merge(&mut claims, claim);
        }
        for claim in claims {
            let entry = self.start(claim, None).await?;
            self.entries.push(entry);
        }
        self.record().await;
        Ok(())
    }

    /// Opens the volumes that the previous process has closed. It may have been unable to store their claims.
    pub async fn resume(&mut self, exports: &[ExportState]) -> Result<()> {
        let earlier = self.settings.earlier_claims(&self.own.site, Server::Nbd).await?;
        let mut claims = Vec::new();
        for export in exports {
            let claim =
                self.earlier_claim(&earlier, &export.name).filter(|claim| claim.chain_of() == export.chain_of());
            let claim = claim.unwrap_or_else(|| self.settings.new_claim(Server::Nbd, &export.name, &self.endpoints));
            merge(&mut claims, Claim { volume: export.volume, snapshot: export.snapshot, ..claim });
        }
        let starting = claims.into_iter().map(|claim| {
            let export = exports.iter().rfind(|export| export.chain_of() == claim.chain_of());
            self.start(claim, export.map(history_of))
        });
        self.entries = try_join_all(starting).await?;
        self.record().await;
        Ok(())
    }

    async fn start(&self, claim: Claim, handed_over: Option<History>) -> Result<Entry> {
        let sharing = self.settings.sharing;
        let name = claim.names.first().cloned().unwrap_or_default();
        let opening = || format!("open volume {name}");
        let Some(thread) = self.threads.index_of(VolumeId(claim.volume)) else {
            let export = Export::new(&self.own, claim.clone(), sharing);
            export.start_named(handed_over).await.with_context(opening)?;
            return Ok(Entry { claim, proxy: Proxy::new(Link::new(&export), Some(export)) });
        };
        let theirs = claim.clone();
        let link = self.sessions[thread].run(move |session| {
            let export = Export::new(session, theirs, sharing);
            Box::pin(async move { export.start_named(handed_over).await.map(|()| Link::new(&export)) })
        });
        Ok(Entry { claim, proxy: Proxy::new(link.await?.with_context(opening)?, None) })
    }

    /// Each session says which volumes it serves.
    async fn record(&self) {
        let stores = self.threads.handles().iter().enumerate().map(|(index, handle)| (Some(index), handle.store()));
        for (thread, store) in stores.chain([(None, self.own.site.store.clone())]) {
            let claims = self.entries.iter().map(|entry| &entry.claim);
            let own = claims.filter(|claim| self.threads.index_of(VolumeId(claim.volume)) == thread);
            record_served(&store, &own.map(Claim::chain_of).collect::<Vec<_>>()).await;
        }
    }

    fn by_name(&self) -> impl Iterator<Item = (String, Rc<Proxy>)> {
        self.entries.iter().flat_map(|entry| entry.claim.names.iter().map(|name| (name.clone(), entry.proxy.clone())))
    }

    pub fn exports(&self) -> Result<Exports> {
        let exports = Exports::new();
        for (name, proxy) in self.by_name() {
            exports.insert(&name, proxy, ExportOptions::default())?;
        }
        Ok(exports)
    }

    /// Logs the notices of a server, and tells each export of its clients.
    pub fn observer(&self) -> Rc<dyn Fn(&Notice)> {
        let log = ServerConfig::default().notices;
        let proxies: BTreeMap<String, Rc<Proxy>> = self.by_name().collect();
        Rc::new(move |notice| {
            log(notice);
            if let Some((export, event)) = Event::of_nbd(notice) {
                proxies[export].note(event);
            }
        })
    }

    /// Fails unless a successor could tell, for every export, whether its clients may go on.
    pub async fn check_open(&self) -> Result<()> {
        for (name, proxy) in self.by_name() {
            let is_open = proxy.export().run(|export| {
                let export = Rc::clone(export);
                async move { export.is_open().await }.boxed_local()
            });
            let is_open = tokio::time::timeout(super::HAND_OVER_MAX, is_open).await;
            let is_open = is_open.with_context(|| format!("export {name} has not got its volume back in time"))?;
            ensure!(is_open?, "export {name} does not have its volume");
        }
        Ok(())
    }

    /// Ends when an operator has revoked one of the sessions, which stops the whole server.
    pub async fn revoked(&self) -> anyhow::Error {
        let watch = |session: &Rc<Session>| {
            let client = session.site.local.client.clone();
            async move { cairn_access::revoked(&client).await }.boxed_local()
        };
        match select_all(self.sessions.iter().map(|session| session.run(watch))).await.0 {
            Ok(session) => MdsError::SessionRevoked(session).into(),
            Err(error) => error.into(),
        }
    }

    pub async fn without_limits<T>(&self, work: impl Future<Output = T>) -> T {
        let waive = |export: &Rc<Export>| export.volume().iter().for_each(|volume| volume.waive_limits());
        let waive_all = || self.entries.iter().for_each(|entry| entry.proxy.export().post(waive));
        crate::volume::without_limits(waive_all, work).await
    }

    /// Gives all volumes back, unless it has done so. After a hand-over, their claims are the successor's.
    pub async fn close(&self, close_max: Duration) -> Vec<ExportState> {
        if self.is_closed.replace(true) {
            return Vec::new();
        }
        let stop = move |export: &Rc<Export>| {
            let export = Rc::clone(export);
            async move { export.stop(close_max).await }.boxed_local()
        };
        let histories = join_all(self.entries.iter().map(|entry| entry.proxy.export().run(stop))).await;
        let stop_gateway = |session: &Rc<Session>| {
            let session = Rc::clone(session);
            async move { session.stop_gateway().await }.boxed_local()
        };
        join_all(self.sessions.iter().map(|session| session.run(stop_gateway))).await;
        let mut states = Vec::new();
        for (entry, history) in self.entries.iter().zip(histories) {
            let Claim { volume, snapshot, ref names, .. } = entry.claim;
            let baseline = history.ok().and_then(|history| history.baseline.or(history.unflushed_since));
            states.extend(names.iter().map(|name| ExportState { name: name.clone(), volume, snapshot, baseline }));
        }
        states
    }

    /// Undoes [`Volumes::close`], which has returned `exports`.
    pub fn reopen(&self, exports: &[ExportState]) {
        self.is_closed.set(false);
        for entry in &self.entries {
            let state = exports.iter().find(|state| state.chain_of() == entry.claim.chain_of());
            let history = state.map(history_of).unwrap_or_default();
            entry.proxy.export().post(move |export| export.restart(history));
        }
    }
}
