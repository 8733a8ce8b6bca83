//! `cairn bridge`: it answers peers, and does the work of replication and moves. One bridge of a cluster is active.
//!
//! `Bridge` dispatches the requests, and runs replications and moves under the `Claims` on their volumes. `Mirrors`,
//! `Machines` and the server of attachments each own their state.

mod borrowing;
mod claims;
mod destination;
mod ended;
mod inbound;
mod lending;
mod mirror_requests;
mod mirrors;
mod monitor;
mod mover;
mod naming;
mod promote;
mod reconcile;
mod recovered_moves;
mod recovered_roles;
mod replicas;
mod rounds;
mod scheduler;
mod sender;
mod server;
mod split;
mod succession;
mod supersession;
mod switch;

use crate::net::message::{CommandOutput, RouteRequest, RouteResponse};
use crate::net::socket::Listener;
use crate::peers::{self, Identity, Peer};
use crate::site::Site;
use cairn_admin::{Local, Result, arrivals};
use cairn_env_real::runtime::sleep;
use cairn_service::{Backoff, Duty};
use futures::future::LocalBoxFuture;
use std::rc::Rc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::fixed(RETRY_PAUSE);

/// Runs the words of a member as a `cairn` command of this cluster, or refuses them.
pub type Runner = Rc<dyn Fn(String, Vec<String>) -> LocalBoxFuture<'static, Result<CommandOutput>>>;

/// Answers a request of the named member as the API of this cluster, or refuses it.
pub type Router = Rc<dyn Fn(String, RouteRequest) -> LocalBoxFuture<'static, Result<RouteResponse>>>;

/// What a bridge needs.
pub struct Options<L = TcpListener> {
    pub local: Local,
    /// A second client, for the volumes that peers attach. It has no rights on locked volumes.
    pub attachments: Local,
    /// The socket for peers.
    pub listener: L,
    /// The address at which they reach it.
    pub address: String,
    /// Where this cluster is, for people. Without one the earlier one stays.
    pub location: Option<String>,
    /// For the commands of members.
    pub runner: Runner,
    /// For their requests to the API.
    pub router: Router,
    /// Without a host, the bridge neither recovers machines nor shares volumes with gateways.
    pub host: Option<HostOptions>,
}

/// The host on which a bridge runs.
#[derive(Clone)]
pub struct HostOptions {
    /// The settings of its clients.
    pub client: cairn_client::ClientConfig,
    /// The address at which gateways reach it.
    pub link_ip: std::net::IpAddr,
    /// Where its hooks are.
    pub files: cairn_ha::host::Host,
}

pub(crate) struct Bridge {
    site: Site,
    attachments: crate::attach::Server,
    machines: crate::machines::Machines,
    claims: claims::Claims,
    /// Held while an incoming volume is looked up and created.
    placing: tokio::sync::Mutex<()>,
    /// Held while rules and policies are applied.
    reconciling: tokio::sync::Mutex<()>,
    mirrors: Rc<mirrors::Mirrors>,
    /// Has the failures of the work that the scheduler starts.
    replication_duty: Duty,
    runner: Runner,
    router: Router,
    /// Told when a peer may have been removed.
    peers_changed: watch::Sender<()>,
}

impl Bridge {
    /// Ends when a cluster is no longer a peer.
    async fn revoked(&self, fingerprint: &str) {
        let mut changed = self.peers_changed.subscribe();
        let key = peers::peer_key(fingerprint);
        loop {
            match self.site.store.get::<Peer>(&key).await {
                Ok(None) => return,
                Ok(Some(_)) => drop(changed.changed().await),
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }
}

/// Runs a bridge, as a standby while another one is active.
///
/// # Errors
/// When it cannot register. Afterwards it runs until it is dropped.
pub fn serve(options: Options) -> LocalBoxFuture<'static, Result<()>> {
    let Options { local, attachments, listener, address, location, runner, router, host } = options;
    serve_on(Options { local, attachments, listener: Listener::Tcp(listener), address, location, runner, router, host })
}

/// The same with any listener.
pub fn serve_on(options: Options<Listener>) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(run(options))
}

async fn run(mut options: Options<Listener>) -> Result<()> {
    let site = Site::new(&options.local);
    Identity::register(&site.store, &options.address, options.location.as_deref()).await?;
    let acceptor = Identity::read(&site.store).await?.key()?.acceptor();
    let link_ip = options.host.as_ref().map_or(std::net::Ipv4Addr::LOCALHOST.into(), |host| host.link_ip);
    let bridge = Rc::new(Bridge {
        machines: crate::machines::Machines::new(site.clone(), options.host.as_ref().map(|it| it.files.clone())),
        attachments: crate::attach::Server::new(Site::new(&options.attachments), options.host),
        claims: claims::Claims::default(),
        placing: tokio::sync::Mutex::default(),
        reconciling: tokio::sync::Mutex::default(),
        replication_duty: Duty::new("replication", "the bridge tries again", BACKOFF),
        mirrors: Rc::new(mirrors::Mirrors::new(site.clone())),
        site,
        runner: options.runner,
        router: options.router,
        peers_changed: watch::Sender::new(()),
    });
    tracing::info!("the bridge listens on {}", options.address);
    let duty = Duty::new("bridge", "the bridge pauses", BACKOFF);
    let route = || Some(link_ip);
    let open = |origin| borrowing::open(&bridge.site, origin);
    loop {
        let active = async {
            let leadership = bridge.site.handle.lead("bridge").await?;
            tracing::info!("this bridge is the active one");
            tokio::select! {
                biased;
                () = leadership.lost() => Err(crate::site::unavailable("it cannot confirm that it is the active one")),
                () = server::accept(&bridge, &mut options.listener, &acceptor) => Ok(()),
                outcome = Box::pin(bridge.machines.run()) => outcome,
                never = arrivals::run(&options.local, &route, &open) => never,
                outcome = scheduler::run(&bridge) => outcome,
                outcome = mirrors::run(&bridge.mirrors) => outcome,
            }
        };
        duty.attempt(async {
            active.await?;
            sleep(RETRY_PAUSE).await;
            Ok::<_, cairn_admin::Error>(())
        })
        .await;
    }
}
