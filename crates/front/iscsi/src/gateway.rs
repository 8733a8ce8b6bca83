//! A gateway process: follows the configuration, opens the volumes, and reports its sessions.

use crate::config::Configuration;
use crate::config::records::{Account, GatewayStatus, Offline, REVISION_KEY, Secret, Target};
use crate::report;
use crate::server::{Limits, LunSpec, PortSpec, Rules, Server, TargetSpec};
use cairn_client::ClientConfig;
use cairn_iscsi_proto::Credentials;
use cairn_service::{Backoff, Duty, Error, Handle, Local, Store, Subscription, VolumeThreads};
use cairn_target::{Gateway, GatewayOptions, Unit};
use cairn_types::VolumeId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// A target that was just started is offered when its volumes are open, or after this time.
const OPEN_WAIT: Duration = Duration::from_secs(4);
/// A volume whose holder does not answer within this time is reported as offline.
const REACH_WAIT: Duration = Duration::from_secs(2);
/// Between attempts to open a volume or to read the configuration.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Commands in progress get this long to end when the gateway stops.
const STOP_GRACE: Duration = Duration::from_secs(2);

/// Where initiators connect.
pub struct Listeners {
    pub sockets: Vec<TcpListener>,
    /// Who may use a target without CHAP from this host.
    pub local_users: cairn_listen::LocalUsers,
}

/// Serves the cluster's targets until `stop` completes. Other gateways reach this one at `link_ip`.
/// `on_ready` is called once the started targets are offered.
///
/// # Errors
/// The gateway could not register or read its first configuration, or its session was revoked.
pub async fn serve(
    local: &Local,
    config: &ClientConfig,
    threads: &VolumeThreads,
    Listeners { sockets: listeners, local_users }: Listeners,
    link_ip: IpAddr,
    on_ready: impl FnOnce(),
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let handle = Handle::attach(&local.client, &local.cluster);
    let portals = listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();
    let options = GatewayOptions { protocol: crate::PROTOCOL, portals, link_ip };
    let gateway = Gateway::start(local, config, options).await?.with_threads(threads, config).await?;
    let peers = gateway.clone();
    let ports = move || {
        peers.ports().into_iter().map(|it| PortSpec { id: it.id, portals: it.portals, is_up: it.is_up }).collect()
    };
    let server = Server::new(gateway.port(), ports, Limits { local_users, ..Limits::default() });
    let (status, applied) = watch::channel(GatewayStatus::default());
    let mut follower = Follower {
        gateway: gateway.clone(),
        server: server.clone(),
        config: Configuration::default(),
        volumes: BTreeMap::new(),
        opening: JoinSet::new(),
        offered: BTreeSet::new(),
        status,
    };
    let store = handle.store();
    let run = async {
        let changes = handle.subscribe_keys(&[REVISION_KEY]).await?;
        follower.apply(Configuration::load(&store).await?).await;
        for listener in listeners {
            let server = server.clone();
            cairn_env_real::spawn_local(async move { server.serve(listener).await });
        }
        on_ready();
        follower.follow(&store, changes).await
    };
    let outcome = tokio::select! {
        () = stop => Ok(()),
        outcome = run => outcome,
        () = report::run(&store, gateway.port(), &server, applied) => Ok(()),
    };
    // The volumes stay open until the gateway has flushed them and handed them on.
    let _ = timeout(STOP_GRACE, server.shutdown()).await;
    gateway.stop().await;
    outcome
}

/// A volume's id, and whether it is opened read-only.
type VolumeKey = (u64, bool);
type Opened = (VolumeKey, Volume);

#[derive(Default)]
struct Volume {
    unit: Option<Rc<dyn Unit>>,
    /// Why it could not be opened or reached. An open unit is served all the same: its commands wait.
    error: Option<String>,
    is_opening: bool,
}

impl Volume {
    fn is_untried(&self) -> bool {
        self.unit.is_none() && self.error.is_none()
    }

    fn is_online(&self) -> bool {
        self.unit.is_some() && self.error.is_none()
    }

    async fn open(gateway: &Gateway, key: VolumeKey, known: Option<Rc<dyn Unit>>) -> Self {
        let (id, read_only) = key;
        let opened = match known {
            Some(unit) => Ok(unit),
            None => gateway.open(VolumeId(id), read_only).await.inspect(|unit| release_stale(unit, gateway.port())),
        };
        let error = match &opened {
            Ok(unit) if matches!(timeout(REACH_WAIT, unit.reservations()).await, Ok(Ok(_))) => None,
            Ok(_) => Some("the client that holds the volume does not share it or cannot be reached".to_owned()),
            Err(error) => Some(error.to_string()),
        };
        Self { unit: opened.ok(), error, is_opening: false }
    }
}

struct Follower {
    gateway: Gateway,
    server: Server,
    config: Configuration,
    /// The volumes of the started targets.
    volumes: BTreeMap<VolumeKey, Volume>,
    opening: JoinSet<Opened>,
    /// The IQNs that the server has.
    offered: BTreeSet<String>,
    status: watch::Sender<GatewayStatus>,
}

impl Follower {
    async fn follow(&mut self, store: &Store, mut changes: Subscription) -> Result<(), Error> {
        let context = "could not read the iSCSI configuration, so the previous one stays";
        let duty = Duty::new("iscsi-configuration", context, Backoff::fixed(RETRY_PAUSE));
        let mut is_stale = false;
        loop {
            let has_failed = self.volumes.values().any(|volume| !volume.is_online() && !volume.is_opening);
            tokio::select! {
                changed = changes.key_changed(REVISION_KEY) => is_stale = changed.map(|()| true)?,
                Some(Ok((key, opened))) = self.opening.join_next() => {
                    self.take(key, opened);
                    // Each offer goes through all targets and sessions.
                    while let Some(Ok((key, opened))) = self.opening.try_join_next() {
                        self.take(key, opened);
                    }
                    self.offer(true);
                }
                () = sleep(RETRY_PAUSE), if is_stale || has_failed => self.open_missing(),
            }
            if is_stale {
                match duty.step(Configuration::load(store)).await {
                    Ok(config) => {
                        is_stale = false;
                        self.apply(config).await;
                    }
                    Err(error) => drop(duty.note_failure("", &error)),
                }
            }
        }
    }

    /// What is withdrawn takes effect at once. New targets wait for their volumes, so that no scan misses a LUN.
    async fn apply(&mut self, config: Configuration) {
        let started = config.targets.values().filter(|target| target.started);
        let wanted: BTreeSet<VolumeKey> = started.flat_map(|it| &it.luns).map(|it| (it.volume, it.read_only)).collect();
        self.volumes.retain(|key, _| wanted.contains(key));
        wanted.into_iter().for_each(|key| _ = self.volumes.entry(key).or_default());
        self.config = config;
        self.offer(false);
        self.open_missing();
        let first_attempts = async {
            while self.volumes.values().any(Volume::is_untried)
                && let Some(Ok((key, opened))) = self.opening.join_next().await
            {
                self.take(key, opened);
            }
        };
        let _ = timeout(OPEN_WAIT, first_attempts).await;
        self.offer(true);
    }

    fn open_missing(&mut self) {
        for (&key, volume) in self.volumes.iter_mut().filter(|(_, it)| !it.is_online() && !it.is_opening) {
            volume.is_opening = true;
            let gateway = self.gateway.clone();
            let known = volume.unit.clone();
            self.opening.spawn_local(async move { (key, Volume::open(&gateway, key, known).await) });
        }
    }

    fn take(&mut self, key: VolumeKey, opened: Volume) {
        let Some(volume) = self.volumes.get_mut(&key) else { return };
        match &opened.error {
            error if *error == volume.error => {}
            Some(error) => tracing::warn!("the LUN of volume {} is offline: {error}", key.0),
            None => tracing::info!("the LUN of volume {} is online", key.0),
        }
        *volume = Volume { unit: volume.unit.take().or(opened.unit), ..opened };
    }

    /// Hands the configuration to the server; without `is_complete`, only for the targets that it has already.
    fn offer(&mut self, is_complete: bool) {
        let started = self.config.targets.values().filter(|target| target.started);
        let offered = started.filter(|target| is_complete || self.offered.contains(&target.iqn));
        let specs: BTreeMap<_, _> = offered.map(|target| (target.iqn.clone(), self.spec(target))).collect();
        self.offered = specs.keys().cloned().collect();
        self.server.configure(specs);
        if is_complete {
            let offline = self.volumes.iter().filter(|(_, volume)| !volume.is_online()).map(|(key, volume)| Offline {
                volume: key.0,
                reason: volume.error.clone().unwrap_or_else(|| "the volume is being opened".to_owned()),
            });
            let revision = self.config.revision;
            let offline = offline.collect();
            self.status.send_replace(GatewayStatus { revision, offline, sessions: Vec::new() });
        }
    }

    fn spec(&self, target: &Target) -> TargetSpec {
        let accounts =
            |users: &Vec<String>| users.iter().filter_map(|it| self.config.accounts.get(it)).map(chap).collect();
        let rules = Rules {
            portals: target.portals.clone(),
            allow: target.allow.clone(),
            accounts: target.users.as_ref().map(accounts),
            requires_sha256: target.requires_sha256,
            insecure_allow_any: target.insecure_allow_any,
        };
        let luns = target.luns.iter().map(|lun| {
            let unit = self.volumes[&(lun.volume, lun.read_only)].unit.clone();
            (lun.lun, unit.map(|unit| LunSpec { unit, format: lun.sector_size }))
        });
        TargetSpec { rules, luns: luns.collect() }
    }
}

fn chap(account: &Account) -> cairn_iscsi_proto::Account {
    let credentials = |user: &str, secret: &Secret| Credentials {
        user: user.to_owned(),
        secret: cairn_iscsi_proto::Secret(secret.0.clone().into_bytes()),
    };
    cairn_iscsi_proto::Account {
        initiator: credentials(&account.user, &account.secret),
        target: account.mutual.as_ref().map(|mutual| credentials(&mutual.user, &mutual.secret)),
    }
}

/// Ends a RESERVE(6) that an earlier process of this gateway left. It asks before any session can send a command.
fn release_stale(unit: &Rc<dyn Unit>, port: u16) {
    let state = unit.reservations();
    let unit = Rc::clone(unit);
    cairn_env_real::spawn_local(async move {
        if let Some(stale) = state.await.ok().and_then(|it| it.legacy_holder).filter(|it| it.port == port) {
            let _ = unit.reserve(&Rc::new(stale), cairn_target::reservations::Command::LegacyRelease).await;
        }
    });
}
