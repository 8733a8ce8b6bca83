//! The handshake of a link, in which both sides prove who they are.

use super::admission;
use crate::cutter::Cutter;
use crate::networks::LinkEnd;
use crate::reactor::Identity;
use crate::socket::{ReadHalf, Socket, WriteHalf};
use crate::sys;
use crate::tls::Session;
use crate::trust::{Admission, Trust};
use cairn_macros::boxed;
use cairn_wire::LinkError;
use cairn_wire::auth::{AuthError, Challenge, Initiator, Peer, Responder, Verdict};
use cairn_wire::frame::{FrameKind, write_frame};
use std::cell::RefMut;
use std::time::Duration;
use tokio::io::AsyncReadExt;

/// A refused peer has this long to read why.
const REFUSAL_LINGER: Duration = Duration::from_secs(1);
pub(super) const HANDSHAKE_BUFFER: usize = 4096;

/// Both halves of a socket during the handshake.
pub(super) struct Shaker {
    pub read: ReadHalf,
    pub write: WriteHalf,
    pub cutter: Cutter,
    /// Present after a TLS handshake.
    pub session: Option<Session>,
    pub admission: Admission,
    /// The peer has sent something.
    pub heard: bool,
    /// It has closed the link without a word.
    pub knocked: bool,
    /// It has a nonce, which tells this link from all others.
    pub challenge: Vec<u8>,
    pub end: LinkEnd,
}

impl Shaker {
    pub(super) fn new(socket: Socket) -> Result<Self, LinkError> {
        let (read, write) = socket.prepare().map_err(|error| format!("prepare the socket: {error}"))?;
        let cutter = Cutter::default();
        let admission = Admission::Plain;
        Ok(Self {
            read,
            write,
            cutter,
            session: None,
            admission,
            heard: false,
            knocked: false,
            challenge: Vec::new(),
            end: LinkEnd::Acceptor,
        })
    }

    pub(super) async fn send(&mut self, prefix: &[u8]) -> Result<(), LinkError> {
        let mut bytes = Vec::new();
        write_frame(&mut bytes, FrameKind::Auth, 0, prefix);
        Ok(self.write.write_all(&bytes).await.map_err(|error| format!("send handshake: {error}"))?)
    }

    /// The next frame; bytes behind it stay for later.
    pub(super) async fn receive(&mut self) -> Result<Vec<u8>, LinkError> {
        let mut buffer = [0u8; HANDSHAKE_BUFFER];
        loop {
            let held = self.cutter.restore(&mut buffer);
            let mut bytes = &buffer[..held];
            if let Some(frame) = self.cutter.next(&mut bytes).map_err(|error| error.to_string())? {
                self.cutter.keep(bytes);
                return Ok(frame.prefix.into_vec());
            }
            let held = self.cutter.restore(&mut buffer);
            let count = self.read.read(&mut buffer[held..]).await.map_err(|error| format!("receive: {error}"))?;
            self.cutter.keep(&buffer[..held + count]);
            if count == 0 {
                self.knocked = !self.heard;
                return Err("the peer closed the link during the handshake".into());
            }
            self.heard = true;
        }
    }

    /// Tells the peer why it is refused and waits a little for it to hear, or a reset would destroy the message.
    pub(super) async fn refuse(&mut self, prefix: &[u8]) {
        if self.send(prefix).await.is_ok() && self.write.shutdown().await.is_ok() {
            let mut rest = [0u8; HANDSHAKE_BUFFER];
            let listen = async { while self.read.read(&mut rest).await.is_ok_and(|count| count > 0) {} };
            let _ = tokio::time::timeout(REFUSAL_LINGER, listen).await;
        }
    }

    /// The side that connected.
    #[boxed]
    pub(super) async fn initiate(&mut self, local: &dyn LocalNode) -> Result<Peer, LinkError> {
        let Identity { key, cluster_name, cluster, node } = local.identity().clone();
        let us = Peer { node, level: crate::release_level() };
        let trust = local.trust();
        let password = trust.password();
        if self.session.as_ref().is_some_and(|session| trust.roster().is_expelled(&session.peer)) {
            return Err(admission::expelled());
        }
        let key = self.session.as_ref().map_or(key, |session| admission::session_key(password.as_ref(), session));
        let initiator = Initiator::new(key, &cluster_name, cluster, us, sys::random_bytes());
        self.send(&initiator.hello()).await?;
        let challenge = self.receive().await?;
        let (proof, proven) = initiator.challenged(&challenge).map_err(admission::from_stranger)?;
        self.challenge = challenge;
        let decoy = self.session.as_ref().and_then(|session| admission::decoy_proof(local, session));
        self.send(&decoy.unwrap_or(proof)).await?;
        let verdict = self.receive().await?;
        let (peer, theirs) = match &self.session {
            None => proven.judged(&verdict).map_err(admission::from_stranger)?,
            Some(session) => {
                self.admission = admission::admit_responder(trust, session, password, &proven, &verdict).await?;
                proven.responder()
            }
        };
        admission::check_responder(&self.admission, local, peer.node)?;
        // Another link may have taught us a cluster meanwhile; two of one name must not mix.
        let ours = *local.identity().cluster.get_or_insert(theirs);
        if ours != theirs {
            return Err(AuthError::ClusterId { theirs, ours }.into());
        }
        Ok(peer)
    }

    /// The side that listens.
    #[boxed]
    pub(super) async fn respond(&mut self, local: &dyn LocalNode) -> Result<Peer, LinkError> {
        let hello = self.receive().await?;
        self.require_tls(local.trust()).await?;
        let Identity { key, cluster_name, cluster, node } = local.identity().clone();
        let Some(cluster) = cluster else {
            let error = AuthError::Malformed("this node has not joined its cluster yet".to_owned());
            self.refuse(&cairn_wire::encode(&Challenge::Refuse(error.clone()))).await;
            return Err(error.into());
        };
        let us = Peer { node, level: crate::release_level() };
        let (challenge, responder) = Responder::answer(&key, &cluster_name, cluster, us, sys::random_bytes(), &hello);
        let mut responder = match responder {
            Ok(responder) => responder,
            Err(error) => {
                self.refuse(&challenge).await;
                return Err(error.into());
            }
        };
        self.send(&challenge).await?;
        self.challenge = challenge;
        let proof = self.receive().await?;
        let (verdict, judged) = match &self.session {
            None => {
                let (verdict, judged) = responder.judge(&proof);
                (verdict, judged.map_err(LinkError::from))
            }
            Some(session) => match admission::admit_initiator(local.trust(), session, &mut responder, &proof).await {
                Ok(admission) => {
                    self.admission = admission;
                    let (verdict, peer) = responder.accept();
                    admission::check_initiator(&self.admission, local, peer.node)?;
                    (verdict, Ok(peer))
                }
                Err(error) => {
                    let refusal = admission::refusal_for(local.trust(), session);
                    (cairn_wire::encode(&Verdict { proof: Err(refusal) }), Err(error))
                }
            },
        };
        match judged {
            Ok(peer) => self.send(&verdict).await.map(|()| peer),
            Err(error) => {
                self.refuse(&verdict).await;
                Err(error)
            }
        }
    }
}

/// What a handshake needs of a reactor, so that it is not compiled for each type of process.
pub(super) trait LocalNode {
    fn identity(&self) -> RefMut<'_, Identity>;
    fn trust(&self) -> &Trust;
    fn checks_rights(&self) -> bool;
}
