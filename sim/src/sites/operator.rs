//! What operators do, by the operations that the commands call: they set clusters up, and then move the volume about.

use super::ledger::VOLUME_SIZE;
use super::machine::Machine;
use super::{Kind, Shared, VOLUME, below, connect, pause};
use cairn_admin::{Error, Result, volumes};
use cairn_bridge::daemon::{self, Options};
use cairn_bridge::manager::{
    Connection, ManagerKey, ManagerReply, ManagerRequest, PairReport, REGISTRATION, Registration,
};
use cairn_bridge::replication::{self, Failover, NewReplication};
use cairn_bridge::{Site, mirror, moves, peers};
use cairn_client::ClientConfig;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{sleep, spawn, timeout};
use cairn_mirror::{Stance, Witness};
use cairn_peer::net::socket::Listener;
use cairn_service::Batch;
use cairn_types::{Duration, InodeId};
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::catalog::{Settings, VolumeChange};
use std::cell::RefCell;
use std::rc::Rc;

/// An operator interrupts a command after this long.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(40);

pub(super) fn name_of(site: usize) -> String {
    format!("site{site}")
}

pub(super) async fn serve_bridge(machine: Rc<Machine>, config: ClientConfig) {
    let purpose = cairn_wire::mds::jobs::BRIDGE_PURPOSE.to_owned();
    let local = connect(&ClientConfig { purpose, ..config.clone() }).await;
    let attachments = connect(&config).await;
    let refused = || Error::Refused("the simulator has no members".to_owned());
    let options = Options {
        local,
        attachments,
        listener: Listener::Simulated(machine.streams.listen()),
        address: machine.addrs[0].to_string(),
        location: None,
        host: None,
        runner: Rc::new(move |_, _| Box::pin(std::future::ready(Err(refused())))),
        router: Rc::new(move |_, _| Box::pin(std::future::ready(Err(refused())))),
    };
    tracing::info!("the bridge has ended: {:?}", daemon::serve_on(options).await);
}

/// The witness of a multi-system manager, without the manager's files and pages.
pub(super) async fn serve_witness(shared: Rc<Shared>, machine: Rc<Machine>, key: Rc<ManagerKey>, delay: Duration) {
    let mut listener = Listener::Simulated(machine.streams.listen());
    let witness = Rc::new(RefCell::new(Witness::new(below(u64::MAX))));
    while let Ok((socket, _)) = listener.accept().await {
        let shared = Rc::clone(&shared);
        let key = Rc::clone(&key);
        let witness = Rc::clone(&witness);
        spawn(async move {
            let Ok((mut connection, _)) = Connection::accept(&key, socket).await else { return };
            while let Ok((ManagerRequest::Witness { reports, .. }, _)) = connection.receiver.receive().await {
                sleep(delay).await;
                let judge = |it: &PairReport| {
                    let (verdict, news) = witness.borrow_mut().judge(monotonic(), &[(it.pair.as_str(), it.report)])[0];
                    news.inspect(|news| tracing::info!("{news}"));
                    if verdict.is_granted && matches!(it.report.stance, Stance::Secondary { .. }) {
                        shared.has_promoted.set(true);
                    }
                    verdict
                };
                let verdicts = reports.iter().map(judge).collect();
                sleep(delay).await;
                let _ = connection.sender.answer(Ok(ManagerReply::Verdicts(verdicts))).await;
            }
        });
    }
}

/// Creates the volume in the first cluster, and protects it as the kind of the seed asks.
pub(super) async fn set_up(kind: Kind, sites: &[Site], witness: Registration) -> Result<()> {
    for site in sites {
        let pairs = vec![("replicas".to_owned(), "1".to_owned())];
        site.cluster.call(MdsRequest::AttributesSet { inode: InodeId::ROOT, pairs }).await?;
    }
    let settings = Settings { chunk_size: Some(4 << 20), ..Settings::default() };
    let change = VolumeChange { settings, ..VolumeChange::default() };
    volumes::create(&sites[0].cluster, Some(VOLUME.to_owned()), VOLUME_SIZE, change).await?;
    let [here, there] = sites else { return Ok(()) };
    while peers::check_bridge(here).await.and(peers::check_bridge(there).await).is_err() {
        pause(500).await;
    }
    let token = peers::invite(there, peers::NewInvitation::default(), None).await?.token;
    peers::add(here, peers::NewPeer { token, name: None, member: false }).await?;
    let volume = VOLUME.to_owned();
    let to = name_of(1);
    match kind {
        Kind::Replication => {
            let new = NewReplication {
                volume: Some(volume),
                tag: None,
                to,
                every_seconds: Some(20),
                keep: Some(2),
                bandwidth_limit: None,
            };
            replication::create(here, new).await.map(drop)
        }
        Kind::Mirror => {
            for site in sites {
                site.store().commit(Batch::new().put(REGISTRATION, &witness)).await?;
            }
            mirror::create(here, mirror::NewMirror { volume, to }).await?;
            await_sync(sites).await.map(drop)
        }
        _ => Ok(()),
    }
}

/// Waits until the witness could fail the mirror over, and returns its primary site.
pub(super) async fn await_sync(sites: &[Site]) -> Result<usize> {
    loop {
        let sides = [mirror::list(sites[0].store()).await?.remove(0), mirror::list(sites[1].store()).await?.remove(0)];
        if sides.iter().all(|it| it.state == "in-sync" && it.automatic_failover && it.generation == sides[0].generation)
        {
            return Ok(usize::from(sides[1].role == "primary"));
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// Ends a moment after this side of the mirror has come to be in sync.
pub(super) async fn await_round(site: Site) {
    while !mirror::list(site.store()).await.is_ok_and(|sides| sides[0].state == "in-sync") {
        sleep(Duration::from_millis(20)).await;
    }
}

/// One command in one cluster. Most fail in the cluster that does not have the volume.
async fn command(shared: &Shared, kind: Kind, site: &Site, other: usize) -> Result<()> {
    let volume = VOLUME.to_owned();
    let to = name_of(other);
    match kind {
        Kind::Replication => {
            // Only the cluster in which the volume belongs may fetch it.
            let to = Some(if other == 1 && below(2) == 0 { name_of(0) } else { to });
            replication::failover(site, Failover { volumes: vec![volume], to, ..Failover::default() }).await.map(drop)
        }
        Kind::Move => {
            let started =
                moves::start(site, moves::NewMove { volume, to, bandwidth_limit: shared.move_limit.get() }).await;
            let id = site.cluster.volume(VOLUME).await?.volume;
            started.and(moves::wait(site, id, |_| ()).await).map(drop)
        }
        Kind::Mirror => mirror::switchover(site, VOLUME).await.map(drop),
        _ => {
            let id = site.cluster.volume(VOLUME).await?.volume;
            Ok(site.cluster.create_snapshots(&[id], &format!("s{}", below(u64::MAX))).await.map(drop)?)
        }
    }
}

pub(super) async fn administer(shared: Rc<Shared>, kind: Kind, config: ClientConfig, other: usize) {
    let site = Site::new(&connect(&config).await);
    loop {
        pause(if kind == Kind::Mirror { 300_000 } else { 30_000 }).await;
        let outcome = timeout(COMMAND_TIME_MAX, command(&shared, kind, &site, other)).await;
        tracing::info!("the command ends with {outcome:?}");
        shared.commands.set(shared.commands.get() + u64::from(matches!(outcome, Ok(Ok(())))));
    }
}
