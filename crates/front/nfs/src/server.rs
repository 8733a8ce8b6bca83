//! The state of one server, and the routing of calls to its programs.

use crate::config::PREFIX;
use crate::export::{ExportRecord, Numbering, export_of};
use crate::fence::Fence;
use crate::link::{Endpoint, Peer};
use crate::replay::Replies;
use crate::rpc::{self, Call, Failure, Outcome};
use crate::{connection, location, lock_manager, mount, portmap, procedures, v4};
use cairn_env_real::runtime;
use cairn_listen::LocalUsers;
use cairn_service::{Backoff, Duty, Error, Handle, Subscription};
use cairn_stdx::checksum::crc32c;
use cairn_types::NameRule;
use cairn_vfs::backend::Backend;
use cairn_vfs::core::{Core, Settings};
use cairn_vfs::log::Log;
use cairn_wire::mds::MdsError;
use futures::future::LocalBoxFuture;
use nfs3_types::nfs3::{self, nfsstat3, writeverf3};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Semaphore, oneshot};

const NAME_RULE: NameRule = NameRule::new(200, "._-:@").with_any_start();
const CONNECTIONS_MAX: usize = 4096;
/// After this wait for another client's lease, the caller is told to try again later.
const LEASE_WAIT_SECONDS: u64 = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const STOP_MAX: Duration = Duration::from_secs(3);

pub(crate) struct State {
    pub files: Rc<Core>,
    pub fence: Rc<Fence>,
    pub v4: v4::Service,
    pub exports: RefCell<BTreeMap<u64, Rc<ExportRecord>>>,
    /// Without it the exports never change.
    handle: Option<Handle>,
    /// Where the directory of each export was last found; none if it was deleted.
    paths: RefCell<BTreeMap<u64, Option<String>>>,
    /// Keeps an older listing of the exports from replacing a newer one.
    reloading: Mutex<()>,
    replies: Replies,
    /// Random for each process.
    boot: u64,
    /// The port that the port mapper names.
    port: u16,
    has_refused_locks: Cell<bool>,
}

impl State {
    pub fn new(files: Rc<Core>, handle: Option<Handle>, port: u16) -> Self {
        let reloading = Mutex::new(());
        let boot = u64::from_le_bytes(cairn_env_real::random_bytes());
        let fence = Fence::new(&files);
        let v4 = v4::Service::new(&files, &fence, handle.as_ref().map(Handle::store));
        Self {
            files,
            fence,
            v4,
            exports: RefCell::default(),
            handle,
            paths: RefCell::default(),
            reloading,
            replies: Replies::default(),
            boot,
            port,
            has_refused_locks: Cell::new(false),
        }
    }

    pub async fn reload(&self) -> Result<(), Error> {
        let Some(handle) = &self.handle else { return Ok(()) };
        let _alone = self.reloading.lock().await;
        let all = handle.store().list::<ExportRecord>(PREFIX).await?;
        self.exports.replace(all.into_iter().map(|stored| (stored.value.id, Rc::new(stored.value))).collect());
        self.paths.borrow_mut().retain(|id, _| self.exports.borrow().contains_key(id));
        self.apply_paths();
        Ok(())
    }

    /// As [`State::reload`], and finds the present paths of the exports that admit `client`.
    pub async fn reload_with_paths(&self, client: SocketAddr) -> Result<(), Error> {
        let Some(handle) = &self.handle else { return Ok(()) };
        self.reload().await?;
        let mut exports: Vec<_> = self.exports.borrow().values().map(|export| ExportRecord::clone(export)).collect();
        exports.retain(|export| export.admits(client));
        let ids: Vec<u64> = exports.iter().map(|export| export.id).collect();
        let paths = location::paths_of(handle, exports).await?;
        self.paths.borrow_mut().extend(ids.into_iter().zip(paths));
        self.apply_paths();
        Ok(())
    }

    fn apply_paths(&self) {
        let mut exports = self.exports.borrow_mut();
        for (id, path) in self.paths.borrow().iter() {
            match (exports.get_mut(id), path) {
                (Some(export), Some(path)) => Rc::make_mut(export).path.clone_from(path),
                _ => _ = exports.remove(id),
            }
        }
    }

    /// The export of a file handle. One that is unknown may have been added a moment ago.
    pub async fn export(&self, handle: &[u8]) -> Outcome<Rc<ExportRecord>> {
        let id = export_of(handle).ok_or(nfsstat3::NFS3ERR_BADHANDLE)?;
        let known = || self.exports.borrow().get(&id).cloned();
        if known().is_none() {
            self.reload().await.map_err(|_| nfsstat3::NFS3ERR_JUKEBOX)?;
        }
        let mut export = known().ok_or(nfsstat3::NFS3ERR_STALE)?;
        let numbering = Numbering::of_handle(handle);
        if export.numbering != numbering {
            Rc::make_mut(&mut export).numbering = numbering;
        }
        Ok(export)
    }

    pub fn admits(&self, client: SocketAddr) -> bool {
        self.exports.borrow().values().any(|export| export.admits(client))
    }

    /// A client that sees this change sends its uncommitted writes again.
    pub fn verifier(&self) -> writeverf3 {
        writeverf3(self.boot.wrapping_add(self.files.write_losses()).to_be_bytes())
    }

    /// The reply to a call.
    pub async fn answer(self: Rc<Self>, peer: &Peer, xid: u32, record: Vec<u8>) -> Vec<u8> {
        let is_compound = |call: &Call<'_>| (call.program, call.version, call.procedure) == (nfs3::PROGRAM, 4, 1);
        if let Some(call) = Call::read(&record).ok().filter(is_compound) {
            return v4::answer(&self, peer, xid, record.len(), call).await;
        }
        let client = peer.address;
        let runs_once = |call: Call<'_>| call.program == nfs3::PROGRAM && procedures::runs_once(call.procedure);
        if !Call::read(&record).is_ok_and(runs_once) {
            return rpc::reply(xid, self.route(client, &record).await);
        }
        let key = (client.ip(), xid, crc32c(&record));
        let state = Rc::clone(&self);
        let run = async move {
            let outcome = state.route(client, &record).await;
            let busy = (nfsstat3::NFS3ERR_JUKEBOX as u32).to_be_bytes();
            if outcome.as_ref().is_ok_and(|result| result.starts_with(&busy)) {
                state.replies.forget(key);
            }
            rpc::reply(xid, outcome)
        };
        self.replies.once(key, run).await
    }

    async fn route(&self, client: SocketAddr, record: &[u8]) -> Outcome {
        let call = Call::read(record)?;
        match (call.program, call.version, call.procedure) {
            (nfs3::PROGRAM | nfs3_types::mount::PROGRAM, 3, 0) => Ok(Vec::new()),
            (nfs3::PROGRAM, 3, _) => procedures::run(self, client, call).await,
            (nfs3_types::mount::PROGRAM, 3, _) => mount::run(self, client, call).await,
            (nfs3::PROGRAM, 4, 0) => Ok(Vec::new()),
            (nfs3::PROGRAM, 4, _) => Err(Failure::Procedure),
            (nfs3::PROGRAM, ..) => Err(Failure::Version(3, 4)),
            (nfs3_types::mount::PROGRAM, ..) => Err(Failure::Version(3, 3)),
            (lock_manager::PROGRAM, lock_manager::VERSION, _) => {
                if self.admits(client) && !self.has_refused_locks.replace(true) {
                    tracing::warn!("{client} asks for locks, which NFS version 3 does not have; mount with `vers=4`");
                }
                lock_manager::run(call)
            }
            (portmap::PROGRAM, ..) => portmap::run(call, self.port),
            _ => Err(Failure::Program),
        }
    }
}

/// Serves all exports of a cluster. It lives on the client's thread, inside its `LocalSet`.
pub struct Server {
    state: Rc<State>,
    changes: Subscription,
    upkeep: v4::Upkeep,
}

impl Server {
    /// As [`Server::start_named`], with a name made of the host and the port.
    ///
    /// # Errors
    /// When the cluster cannot be reached.
    pub async fn start(handle: &Handle, backend: Rc<dyn Backend>, port: u16) -> Result<Self, Error> {
        let host =
            cairn_client::cluster::host_name().replace(|character: char| !character.is_ascii_alphanumeric(), "-");
        Self::start_named(handle, backend, port, &format!("{host}:{port}")).await
    }

    /// Reads the exports. The port mapper directs clients to `port`. Servers of one name succeed each other: each takes
    /// over the clients and locks of the last.
    ///
    /// # Errors
    /// When the name is invalid, or the cluster cannot be reached.
    pub fn start_named<'a>(
        handle: &'a Handle,
        backend: Rc<dyn Backend>,
        port: u16,
        name: &'a str,
    ) -> LocalBoxFuture<'a, Result<Self, Error>> {
        Box::pin(async move {
            NAME_RULE.check("server", name).map_err(MdsError::Invalid)?;
            let changes = handle.subscribe().await?;
            let settings = Settings {
                fail_on_no_space: true,
                lease_wait_seconds: LEASE_WAIT_SECONDS,
                checks_permissions: true,
                counts_blocks: true,
                // A write under a lock must not wait for a mount that merely has the file open.
                shared: true,
                is_stateless: true,
                ..Settings::default()
            };
            let log = Log::named("cairn-nfs");
            let small = cairn_vfs::small::Options {
                is_stateless: true,
                fail_on_no_space: true,
                log: log.clone(),
                ..Default::default()
            };
            let backend = Rc::clone(&backend).with_small_files(small).unwrap_or(backend);
            let files = Core::new(backend, log, settings, std::sync::mpsc::channel().0);
            files.start_clock();
            let state = State::new(files, Some(handle.clone()), port);
            state.reload().await?;
            let upkeep = v4::Upkeep::start(handle, name).await?;
            Ok(Self { state: Rc::new(state), changes, upkeep })
        })
    }

    /// Reaches this server without a socket.
    pub fn endpoint(&self) -> Endpoint {
        Endpoint(Rc::clone(&self.state))
    }

    /// Serves until the future is dropped, which closes all connections, or until the client is revoked.
    pub fn run(&mut self, listeners: Vec<TcpListener>, local_users: LocalUsers) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let mut tasks = tokio::task::JoinSet::new();
            let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
            for listener in listeners {
                if let Some(address) = listener.local_addr().ok().filter(|bound| bound.port() == portmap::PORT) {
                    tasks.spawn_local(portmap::serve_udp(address, self.state.port));
                }
                tasks.spawn_local(accept(Rc::clone(&self.state), listener, Arc::clone(&permits), local_users));
            }
            let duty = Duty::new("nfs-exports", "cannot read the NFS exports", Backoff::fixed(4 * RETRY_PAUSE));
            let exports = async {
                while self.changes.key_changed(PREFIX).await.is_ok() {
                    while let Err(error) = duty.step(self.state.reload()).await {
                        runtime::sleep(duty.note_failure("", &error)).await;
                    }
                }
            };
            tokio::select! {
                biased;
                () = exports => {}
                () = self.upkeep.run(&self.state) => {}
            }
        })
    }

    /// Reports the sizes of all files and releases their leases, as far as the cluster answers in time.
    pub async fn stop(self) {
        self.state.fence.raise();
        self.state.v4.kept.release_all();
        let (done, closed) = oneshot::channel();
        self.state.files.close_all(Box::new(move |_| _ = done.send(())));
        if runtime::timeout(STOP_MAX, closed).await.is_ok() {
            self.state.v4.resign();
        }
    }
}

async fn accept(state: Rc<State>, listener: TcpListener, permits: Arc<Semaphore>, local_users: LocalUsers) {
    let mut connections = tokio::task::JoinSet::new();
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        let (stream, client) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!("cannot accept an NFS connection: {error}");
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
        };
        // A client states its own user id, so a local one could be any user.
        if let Err(reason) = local_users.check(&stream) {
            reason.log("NFS", client);
            continue;
        }
        while connections.try_join_next().is_some() {}
        let state = Rc::clone(&state);
        connections.spawn_local(async move {
            if let Err(error) = connection::serve(state, stream, client).await
                && error.kind() == std::io::ErrorKind::InvalidData
            {
                tracing::warn!("closed the NFS connection of {client}: it sent {error}");
            }
            drop(permit);
        });
    }
}
