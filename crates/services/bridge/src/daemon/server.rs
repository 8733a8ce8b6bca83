//! Accepts connections, and decides who may ask for what.

use super::Bridge;
use crate::mirror::message::Action;
use crate::net::link::{CONNECT_TIME_MAX, LIMITS, Link, STRANGER_LIMITS};
use crate::net::message::{Failure, Order, Reply, Request};
use crate::net::socket::{Listener, Socket};
use crate::peers::{Identity, Peer, peer_key};
use crate::site::unavailable;
use cairn_admin::{Error, Result};
use cairn_env_real::runtime::{Tasks, sleep, timeout};
use cairn_service::Batch;
use cairn_types::VolumeId;
use cairn_wire::mds::Severity;
use serde::de::IgnoredAny;
use std::rc::Rc;
use std::time::Duration;
use tokio_rustls::TlsAcceptor;

const CONNECTIONS_MAX: usize = 4096;
/// How long a sender may go on after an error. Closing at once would reset the link before it has read the reason.
const LINGER: Duration = Duration::from_secs(2);

pub(super) async fn accept(bridge: &Rc<Bridge>, listener: &mut Listener, acceptor: &TlsAcceptor) {
    let mut connections = Tasks::default();
    loop {
        tokio::select! {
            biased;
            _ = connections.ended() => {}
            accepted = listener.accept(), if connections.count() < CONNECTIONS_MAX => match accepted {
                Ok((socket, from)) => {
                    let bridge = Rc::clone(bridge);
                    let acceptor = acceptor.clone();
                    connections.spawn(async move {
                        if let Err(error) = bridge.connection(&acceptor, socket).await {
                            tracing::debug!("the connection of {from} ended: {error}");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!("could not accept a connection: {error}");
                    sleep(super::RETRY_PAUSE).await;
                }
            },
        }
    }
}

fn not_a_peer() -> Error {
    Error::Forbidden("this cluster is not a peer there; it was removed or never added".to_owned())
}

fn too_slow() -> Error {
    unavailable("the client took too long")
}

fn reply_of(outcome: Result<Reply>) -> Reply {
    outcome.unwrap_or_else(|error| Reply::Failed(Failure::of(&error)))
}

impl Bridge {
    async fn connection(&self, acceptor: &TlsAcceptor, socket: Socket) -> Result<()> {
        let (mut link, fingerprint) =
            timeout(CONNECT_TIME_MAX, Link::accept(acceptor, socket)).await.map_err(|_| too_slow())??;
        let key = Identity::read(&self.site.store).await?.key()?;
        let is_home = key.fingerprint() == fingerprint;
        if !is_home && self.site.store.get::<Peer>(&peer_key(&fingerprint)).await?.is_none() {
            return self.greet_stranger(link, &fingerprint).await;
        }
        let mut revoked = std::pin::pin!(self.revoked(&fingerprint));
        loop {
            let request = tokio::select! {
                biased;
                read = link.reader.read::<Request>((LIMITS.0, 0)) => read?.0,
                () = &mut revoked, if !is_home => return Err(not_a_peer()),
            };
            let is_mirror = matches!(&request, Request::Mirror(it) if matches!(it.action, Action::Link(_)));
            let is_attachment = is_mirror || matches!(request, Request::Attach { .. } | Request::Borrow { .. });
            let is_stream = is_attachment || matches!(request, Request::Receive { .. });
            let outcome = match request {
                Request::Ping => Ok(Reply::Done),
                Request::Machines(stop) if is_home => Box::pin(self.machines.stop(stop)).await,
                request if is_home => Box::pin(self.administer("this cluster", request)).await,
                request => Box::pin(self.answer(&fingerprint, request, &mut link)).await,
            };
            // An attachment may have ended in the middle of a frame.
            if is_attachment && outcome.is_ok() {
                return Ok(());
            }
            let is_last = is_stream && outcome.is_err();
            link.writer.send(&reply_of(outcome)).await?;
            if is_last {
                let _ = timeout(LINGER, async { while link.reader.read::<IgnoredAny>(LIMITS).await.is_ok() {} }).await;
                return Ok(());
            }
        }
    }

    /// An unknown cluster may only join.
    async fn greet_stranger(&self, mut link: Link, fingerprint: &str) -> Result<()> {
        let (request, _) =
            timeout(CONNECT_TIME_MAX, link.reader.read(STRANGER_LIMITS)).await.map_err(|_| too_slow())??;
        let admitted = async {
            let Request::Join { secret, cluster } = request else { return Err(not_a_peer()) };
            self.site.admit(fingerprint, &secret, cluster).await
        };
        let outcome = admitted.await;
        link.writer.send(&reply_of(outcome)).await
    }

    /// The peer is looked up for each request, so that its removal takes effect at once.
    async fn answer(&self, fingerprint: &str, request: Request, link: &mut Link) -> Result<Reply> {
        let site = &self.site;
        let peer: &Peer = &site.store.get::<Peer>(&peer_key(fingerprint)).await?.ok_or_else(not_a_peer)?.value;
        let done = |()| Reply::Done;
        match request {
            Request::Join { secret, cluster } => site.admit(fingerprint, &secret, cluster).await,
            Request::Introduce => site.introduction().await.map(Reply::Cluster),
            Request::Mirror(request) => Box::pin(self.answer_mirror(peer, request, link)).await,
            Request::Leave => site.forget(peer).await.map(done),
            Request::Check { volume, purpose, data_size } => {
                self.check(peer, &volume, purpose, data_size).await.map(done)
            }
            Request::Prepare { volume, purpose } => self.prepare(peer, &volume, purpose).await.map(Reply::Volume),
            Request::Inspect { global_id } => self.inspect(peer, &global_id).await.map(Reply::Volume),
            Request::HasMoved { global_id } => self.has_moved_to(peer, &global_id).await.map(Reply::Moved),
            Request::Receive { global_id, snapshot, base, size } => {
                self.receive(peer, link, &global_id, snapshot, size, base).await.map(done)
            }
            Request::Prune { global_id, snapshots } => self.prune(peer, &global_id, &snapshots).await.map(done),
            Request::StopReplica { global_id } => self.stop_replica(peer, &global_id).await.map(done),
            Request::Promote { volumes } => self.take_over(peer, &volumes).await.map(done),
            Request::HandOver { global_ids, scope } => {
                self.hand_over_to(peer, &global_ids, scope).await.map(Reply::Switched)
            }
            Request::Withdraw { global_id, is_exported } => {
                self.withdraw(peer, &global_id, is_exported).await.map(done)
            }
            Request::Attach { global_id, read_only, resumes, shares } => {
                self.attachments.serve(peer, &global_id, read_only, resumes, shares, link).await.map(done)
            }
            Request::Borrow { global_id, base } => {
                Box::pin(self.serve_loan(peer, link, &global_id, &base)).await.map(done)
            }
            Request::HasArrived { global_id } => self.has_arrived(peer, &global_id).await,
            Request::Machines(request) => Box::pin(self.machines.answer(peer, request)).await,
            request if peer.is_member => self.administer(&format!("member {}", peer.name), request).await,
            _ => Err(Error::Forbidden("this cluster is a peer there, but not a member".to_owned())),
        }
    }

    /// Requests of this cluster and of members.
    async fn administer(&self, who: &str, request: Request) -> Result<Reply> {
        match request {
            Request::Locate { name } => self.site.locate_here(&name).await.map(Reply::Located),
            Request::Command { words } => {
                let quoted: Vec<String> = words.iter().map(cairn_types::text::shell_quote).collect();
                let text: String = format!("{who} runs: cairn {}", quoted.join(" ")).chars().take(1000).collect();
                self.site.store.commit(Batch::new().event(Severity::Info, "BRG-1003", text)).await?;
                (self.runner)(who.to_owned(), words).await.map(Reply::Output)
            }
            Request::Route(request) => (self.router)(who.to_owned(), request).await.map(Reply::Routed),
            Request::Order(Order::Sync { volumes }) => self.sync(&volumes).await.map(|()| Reply::Done),
            Request::Order(Order::ForceMirror { volume }) => {
                self.mirrors.force_mirrors(&[volume]).await.map(|()| Reply::Done)
            }
            Request::Order(Order::ForceMirrors { volumes }) => {
                self.mirrors.force_mirrors(&volumes).await.map(|()| Reply::Done)
            }
            Request::Order(Order::EndMirror { volume }) => {
                self.mirrors.end_secondary(VolumeId(volume)).await.map(|()| Reply::Done)
            }
            Request::Order(Order::Failover(order)) => self.failover(&order).await.map(Reply::Switched),
            Request::Order(Order::Failback(order)) => self.failback(&order).await.map(Reply::Switched),
            Request::Order(Order::CancelMove { volume }) => {
                self.cancel_move(VolumeId(volume)).await.map(|()| Reply::Done)
            }
            _ => Err(Error::Invalid("only another cluster can ask for this".to_owned())),
        }
    }
}
