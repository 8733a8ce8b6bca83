//! The volumes of an NBD server, each open on its thread.

use super::state::ExportState;
use super::{record_served, shared};
use anyhow::{Context as _, Result, ensure};
use cairn_access::{Attachment, Baseline, Options, Site};
use cairn_env::block::BlockOp;
use cairn_layers::admin::Target;
use cairn_nbd::{CurrentVolume, ExportOptions, Exports, RemoteVolume};
use cairn_service::operation::Error;
use cairn_service::{Local, Remote, VolumeThreads};
use cairn_target::{Gateway, Migratable, MigratableOptions};
use cairn_types::VolumeId;
use futures::future::{LocalBoxFuture, join_all};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// How the volumes are opened.
pub(super) struct Access {
    pub read_only: bool,
    /// The gateway through which they are shared.
    pub gateway: Option<Gateway>,
    pub is_migratable: bool,
}

pub(super) struct Volumes<'a> {
    table: Rc<Table>,
    threads: &'a VolumeThreads,
    all: Vec<ExportState>,
    /// A task ends with an error when its session was revoked.
    keepers: JoinSet<Option<Error>>,
}

/// The part that tasks share.
struct Table {
    access: Access,
    site: Site,
    /// The site of each thread.
    sites: Vec<Remote<Site>>,
    exports: Exports,
    open: RefCell<BTreeMap<String, Open>>,
}

#[derive(Clone)]
enum Open {
    Exclusive(Remote<CurrentVolume>),
    Shared,
    Migratable(Rc<Migratable>),
}

type Keeper = LocalBoxFuture<'static, Error>;

impl<'a> Volumes<'a> {
    pub async fn new(local: &Local, threads: &'a VolumeThreads, access: Access) -> Result<Self> {
        let mut sites = Vec::new();
        for handle in threads.handles() {
            let site = async |local: Local| Ok::<_, cairn_service::Error>(Remote::new(Site::new(&local)));
            sites.push(handle.run(site).await?);
        }
        let table = Table { access, site: Site::new(local), sites, exports: Exports::new(), open: RefCell::default() };
        Ok(Self { table: Rc::new(table), threads, all: Vec::new(), keepers: JoinSet::new() })
    }

    pub fn exports(&self) -> Exports {
        self.table.exports.clone()
    }

    /// Opens a volume that a user has named.
    pub async fn add(&mut self, name: &str) -> Result<()> {
        let opening = || format!("open volume {name}");
        let cluster = &self.table.site.cluster;
        let target = cluster.resolve(name).await.with_context(opening)?;
        let (volume, snapshot) = match &target {
            Target::Volume(info) => (info.volume, None),
            Target::Snapshot(snapshot) => (snapshot.volume, Some(snapshot.layer.0)),
        };
        if let Ok(size @ 4096) = crate::verbs::volume::logical_sector_size(cluster, &target).await {
            eprintln!(
                "warning: {name} has sectors of {size} bytes, which NBD does not pass on; set that in the client"
            );
        }
        let export = ExportState { name: name.to_owned(), volume: volume.0, snapshot, baseline: None };
        if self.table.access.is_migratable && self.all.iter().any(|other| other.chain_of() == export.chain_of()) {
            return Err(crate::exit::usage(format!("volume {name} is named twice")));
        }
        let keeper = self.table.open(&export, self.threads.index_of(volume), Some(target)).await?;
        self.keepers.spawn_local(async move { Some(keeper.await) });
        self.all.push(export);
        Ok(())
    }

    /// Opens the volumes that [`Self::close`] has closed. Returns the exports whose clients may go on: those that are
    /// open within `limit`, and that nobody else has written to. The others are offered when they are open.
    pub async fn resume(&mut self, exports: &[ExportState], limit: Duration) -> BTreeSet<String> {
        self.all = exports.to_vec();
        let mut outcomes = Vec::new();
        for export in exports.iter().cloned() {
            let table = Rc::clone(&self.table);
            let thread = self.threads.index_of(VolumeId(export.volume));
            let (continued, outcome) = oneshot::channel();
            outcomes.push(tokio::time::timeout(limit, outcome));
            self.keepers.spawn_local(async move {
                let opened = table.open(&export, thread, None).await;
                let keeper = opened.inspect_err(|error| eprintln!("error: {error:#}; it is not exported")).ok()?;
                let _ = continued.send(table.is_continued(&export).await.then_some(export.name));
                Some(keeper.await)
            });
        }
        join_all(outcomes).await.into_iter().flatten().flatten().flatten().collect()
    }

    /// Fails unless a successor could tell, for every export, whether its clients may go on.
    pub async fn check_open(&self) -> Result<()> {
        for export in &self.all {
            let is_open = match self.table.get(export) {
                Some(Open::Exclusive(volume)) => {
                    ask(&volume, |volume| !volume.is_lost() && (volume.is_snapshot() || volume.baseline().is_some()))
                        .await?
                }
                other => other.is_some(),
            };
            ensure!(is_open, "export {} does not have its volume", export.name);
        }
        Ok(())
    }

    /// Ends when an operator has revoked the session of a volume.
    pub async fn revoked(&mut self) -> Error {
        while let Some(ended) = self.keepers.join_next().await {
            if let Ok(Some(error)) = ended {
                return error;
            }
        }
        std::future::pending().await
    }

    pub fn stop_reopening(&mut self) {
        self.keepers.abort_all();
    }

    pub async fn stop_sharing(&self) {
        if let Some(gateway) = &self.table.access.gateway {
            gateway.stop().await;
        }
    }

    /// Gives all volumes back. They must have been flushed.
    pub async fn close(mut self) -> Vec<ExportState> {
        self.stop_reopening();
        self.stop_sharing().await;
        let close = async |export: &ExportState| {
            let baseline = match self.table.get(export) {
                Some(Open::Exclusive(volume)) => {
                    volume.run(|volume| Box::pin(close(volume.get()))).await.ok().flatten()
                }
                Some(Open::Migratable(migratable)) => migratable.unflushed_since(),
                Some(Open::Shared) | None => None,
            };
            ExportState { baseline, ..export.clone() }
        };
        join_all(self.all.iter().map(close)).await
    }

    /// Each session says which volumes it serves.
    pub async fn record(&self) {
        let stores = self.threads.handles().iter().enumerate().map(|(index, handle)| (Some(index), handle.store()));
        for (thread, store) in stores.chain([(None, self.table.site.store.clone())]) {
            let own = self.all.iter().filter(|export| self.threads.index_of(VolumeId(export.volume)) == thread);
            record_served(&store, &own.map(ExportState::chain_of).collect::<Vec<_>>()).await;
        }
    }
}

impl Table {
    fn get(&self, export: &ExportState) -> Option<Open> {
        self.open.borrow().get(&export.name).cloned()
    }

    /// Without a `target`, it continues from the export's baseline.
    async fn open(&self, export: &ExportState, thread: Option<usize>, target: Option<Target>) -> Result<Keeper> {
        let name = export.name.clone();
        let opening = || format!("open volume {}", export.name);
        let read_only = self.access.read_only;
        let options = ExportOptions { read_only, ..ExportOptions::default() };
        if let Some(gateway) = self.access.gateway.as_ref().filter(|_| export.snapshot.is_none()) {
            return self.open_shared(gateway, export, options).await.with_context(opening);
        }
        let wanted = export.clone();
        let Some(thread) = thread else {
            let volume = attach(self.site.clone(), wanted, target, read_only).await.with_context(opening)?;
            self.exports.insert(&name, Rc::new(volume.clone()), options.clone())?;
            let current = CurrentVolume::from(volume);
            self.open.borrow_mut().insert(name.clone(), Open::Exclusive(Remote::new(current.clone())));
            return Ok(Box::pin(cairn_nbd::keep(self.exports.clone(), name, options, current)));
        };
        let volume = self.sites[thread].run(move |site| {
            let attached = attach(site.clone(), wanted, target, read_only);
            Box::pin(async move { attached.await.map(RemoteVolume::new) })
        });
        let volume = volume.await?.with_context(opening)?;
        self.open.borrow_mut().insert(name.clone(), Open::Exclusive(volume.current()));
        Ok(volume.export(&self.exports, name, options)?)
    }

    async fn open_shared(&self, gateway: &Gateway, export: &ExportState, options: ExportOptions) -> Result<Keeper> {
        let name = export.name.clone();
        let volume = VolumeId(export.volume);
        if !self.access.is_migratable {
            self.exports.insert(&name, shared::open(gateway, volume, options.read_only).await?, options)?;
            self.open.borrow_mut().insert(name, Open::Shared);
            return Ok(Box::pin(std::future::pending()));
        }
        let unflushed_since = export.baseline;
        let migratable = Rc::new(Migratable::new(MigratableOptions { unflushed_since, ..Default::default() }));
        let unit = gateway.open_migratable(volume, options.read_only, Rc::clone(&migratable)).await?;
        self.exports.insert(&name, shared::wait_until_usable(unit).await?, options)?;
        self.open.borrow_mut().insert(name.clone(), Open::Migratable(Rc::clone(&migratable)));
        Ok(Box::pin(async move {
            let reason = migratable.failed().await;
            eprintln!("error: export {name}: all requests fail until this server is restarted: {reason}");
            std::future::pending().await
        }))
    }

    async fn is_continued(&self, export: &ExportState) -> bool {
        // A snapshot never changes, and a gateway checks by itself.
        let Some(Open::Exclusive(volume)) = self.get(export).filter(|_| export.snapshot.is_none()) else { return true };
        let now = ask(&volume, Attachment::baseline).await.ok().flatten();
        export.baseline.zip(now).and_then(|(old, now)| old.is_continued_by(now, self.access.read_only)) == Some(true)
    }
}

async fn attach(site: Site, export: ExportState, target: Option<Target>, read_only: bool) -> Result<Attachment, Error> {
    let options = Options { name: export.name.clone(), read_only, ..Options::default() };
    if let Some(target) = target {
        return cairn_access::open_target(&site, &target, options).await;
    }
    let volume = cairn_access::resume_when_free(&site, export.chain_of(), options, export.baseline);
    // The first operation waits until the volume is open.
    match volume.run(BlockOp::Flush).await {
        Err(_) if volume.is_lost() => Err(volume.failed().await),
        Err(error) => Err(cairn_layers::Error::Block(error).into()),
        Ok(_) => Ok(volume),
    }
}

/// Returns no baseline if clients cannot rely on the volume any more.
async fn close(volume: Attachment) -> Option<Baseline> {
    volume.close().await.inspect_err(|error| eprintln!("error: close a volume: {error}")).ok()?;
    volume.baseline()
}

async fn ask<T: Send + 'static>(volume: &Remote<CurrentVolume>, question: fn(&Attachment) -> T) -> Result<T> {
    Ok(volume.run(move |volume| Box::pin(std::future::ready(question(&volume.get())))).await?)
}
