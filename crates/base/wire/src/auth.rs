//! The handshake that opens every link: both sides prove that they hold the cluster key, neither reveals it.
//!
//! Four frames: the initiator sends [`Hello`], the responder answers with [`Challenge`], the initiator proves itself
//! with [`Proof`], and only then the responder does, in its [`Verdict`]: whoever merely reaches a port gets nothing to
//! try passwords against. A proof is HMAC-SHA-256 under the cluster key over a role word and the whole transcript (both
//! nonces, both identities, cluster name, protocol version), so nothing can be replayed, reflected or moved to another
//! link. The key is Argon2id of the cluster password salted with the cluster name. What this protects and what it does
//! not: `docs/design/security.md`.

use cairn_types::{ClusterId, Level, NameRule, NodeId, hex};
use hmac::{Hmac, KeyInit, Mac};
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

/// Version of the handshake itself; a peer with another one is refused by name. What is spoken after it follows from
/// the release levels of both sides. 2: the levels are told. 3: the initiator proves itself first.
pub const PROTOCOL_VERSION: u32 = 3;
/// Versions accepted from a peer. The range must include the version of the previous release.
const PROTOCOL_VERSIONS_READ: RangeInclusive<u32> = 3..=PROTOCOL_VERSION;
/// The length of the shortest password that is accepted.
pub const PASSWORD_MIN: usize = 8;
/// The length of the longest cluster name.
pub const CLUSTER_NAME_MAX: usize = 63;

/// The secret every node of a cluster shares. Never printed.
#[derive(Clone)]
pub struct ClusterKey([u8; 32], Option<Arc<Path>>);

impl PartialEq for ClusterKey {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl Eq for ClusterKey {}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKey(hidden)")
    }
}

/// A password that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum PasswordError {
    #[error("the password has {0} characters; use at least {PASSWORD_MIN}")]
    TooShort(usize),
    /// The name is not allowed.
    #[error("`{0}` is not a cluster name: use 1 to {CLUSTER_NAME_MAX} of a-z A-Z 0-9 - _")]
    Name(String),
}

/// True when `name` may name a cluster (R0044).
pub fn is_cluster_name(name: &str) -> bool {
    NameRule::new(CLUSTER_NAME_MAX, "-_").with_any_start().allows(name)
}

impl ClusterKey {
    /// Derives the key from the cluster's name and password: Argon2id (RFC 9106), 19 MiB, 2 passes, 1 lane.
    ///
    /// # Errors
    /// [`PasswordError`] when the name or the password cannot be used.
    pub fn derive(cluster_name: &str, password: &str) -> Result<Self, PasswordError> {
        if !is_cluster_name(cluster_name) {
            return Err(PasswordError::Name(cluster_name.to_owned()));
        }
        if password.chars().count() < PASSWORD_MIN {
            return Err(PasswordError::TooShort(password.chars().count()));
        }
        let params = argon2::Params::new(19 * 1024, 2, 1, Some(32)).expect("constant parameters are valid");
        let argon = argon2::Argon2::new(argon2::Algorithm::Argon2id, argon2::Version::V0x13, params);
        let salt = format!("cairn cluster key v1 {cluster_name}");
        let mut key = [0u8; 32];
        argon.hash_password_into(password.as_bytes(), salt.as_bytes(), &mut key).expect("lengths are in range");
        Ok(Self(key, None))
    }

    /// The key as hexadecimal text, for the key file (mode 0600).
    pub fn to_hex(&self) -> String {
        hex::encode(&self.0)
    }

    /// Reads what [`ClusterKey::to_hex`] wrote.
    pub fn from_hex(text: &str) -> Option<Self> {
        hex::decode_array(text.trim()).map(|key| Self(key, None))
    }

    /// A key of these bytes.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes, None)
    }

    /// A key for one TLS session, so that a proof cannot be relayed into another.
    #[must_use]
    pub fn bound_to(&self, binding: &[u8]) -> Self {
        Self::from_bytes(self.prove("session", &Transcript { hello: binding.to_vec(), challenge: Vec::new() }))
    }

    /// The same key, as found in a directory of cluster files. The host's other keys are looked for there.
    #[must_use]
    pub fn found_in(self, dir: &Path) -> Self {
        Self(self.0, Some(dir.into()))
    }

    /// The directory that was given to [`ClusterKey::found_in`].
    pub fn dir(&self) -> Option<&Path> {
        self.1.as_deref()
    }

    fn mac(&self, role: &str, transcript: &Transcript) -> Hmac<Sha256> {
        let mut mac = <Hmac<Sha256> as KeyInit>::new_from_slice(&self.0).expect("any key length is accepted");
        mac.update(role.as_bytes());
        for part in [&transcript.hello, &transcript.challenge] {
            mac.update(&(part.len() as u64).to_le_bytes());
            mac.update(part);
        }
        mac
    }

    fn prove(&self, role: &str, transcript: &Transcript) -> [u8; 32] {
        self.mac(role, transcript).finalize().into_bytes().into()
    }

    fn verify(&self, role: &str, transcript: &Transcript, proof: &[u8; 32]) -> Result<(), AuthError> {
        self.mac(role, transcript).verify_slice(proof).map_err(|_| AuthError::Password)
    }
}

/// First frame, from the side that connected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`PROTOCOL_VERSION`] of the initiator.
    pub protocol: u32,
    /// Release level of the initiator.
    pub level: Level,
    /// Name of the cluster it wants.
    pub cluster_name: String,
    /// Identity of that cluster, once known.
    pub cluster: Option<ClusterId>,
    /// Who it says it is.
    pub node: NodeId,
    /// Random for each handshake, so that a proof cannot be replayed.
    pub nonce: [u8; 32],
}

/// Second frame, from the side that listens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum Challenge {
    /// Go on: prove yourself.
    Accept {
        node: NodeId,
        /// The release level of the peer.
        level: Level,
        /// Identity of its cluster.
        cluster: ClusterId,
        /// Random for each handshake, so that a proof cannot be replayed.
        nonce: [u8; 32],
    },
    Refuse(AuthError),
}

/// Third frame, from the initiator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Proof {
    pub proof: [u8; 32],
}

/// Fourth frame: the responder's proof, or why the initiator is refused, so that a wrong password is told as such.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The proof, or why not.
    pub proof: Result<[u8; 32], AuthError>,
}

/// Why a handshake failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum AuthError {
    /// The two sides speak different versions of the protocol.
    #[error("the peer speaks protocol version {theirs}, this process speaks {ours}; upgrade the older one")]
    Protocol { theirs: u32, ours: u32 },
    /// Another cluster answers at this address; which one is not told to strangers.
    #[error("the server does not belong to cluster `{wanted}`; check the address and `-c`")]
    ClusterName { wanted: String },
    /// Same name, another cluster: the name was used again.
    #[error("a cluster with the same name but another id responds ({theirs}, expected {ours}); was it recreated?")]
    ClusterId { theirs: ClusterId, ours: ClusterId },
    /// The peer does not hold the cluster key.
    #[error(
        "authentication failed: the two sides have different cluster passwords; run `cairn -c NAME node auth` again"
    )]
    Password,
    /// The frames do not follow the handshake.
    #[error("the peer broke the handshake: {0}")]
    Malformed(String),
    /// The releases are too far apart.
    #[error(
        "the connecting process is at release {connects} and the responding one at {answers}, but only adjacent \
         levels from {} (release 0.6.0) on work together: upgrade the older one. A cluster of an earlier release goes \
         to 0.6.0 first, or is stopped as a whole (guide: upgrades.md)",
        Level::OLDEST_PEER.0
    )]
    Level {
        /// Of the side that connected.
        connects: Level,
        /// Of the side that answered.
        answers: Level,
    },
    /// Only a limited host is told, because another may run a release that cannot decode this.
    #[error("this host was expelled from the cluster; it needs `cairn node join` with a new token")]
    Expelled,
}

impl AuthError {
    /// True when no further attempt will change it.
    pub fn is_final(&self) -> bool {
        use AuthError::*;
        matches!(self, Password | Expelled | ClusterName { .. } | ClusterId { .. } | Protocol { .. })
    }
}

/// Who is at the other end of a link, once that is proven.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Peer {
    pub node: NodeId,
    /// The release level of the peer.
    pub level: Level,
}

/// What both sides have said before they prove themselves.
#[derive(Debug)]
struct Transcript {
    hello: Vec<u8>,
    challenge: Vec<u8>,
}

impl Transcript {
    fn new(hello: &[u8], responder: Peer, cluster: ClusterId, nonce: &[u8; 32]) -> Self {
        let challenge = crate::encode(&(responder.node, responder.level, cluster, nonce));
        Self { hello: hello.to_vec(), challenge }
    }
}

/// The handshake as the connecting side runs it.
#[derive(Debug)]
pub struct Initiator {
    key: ClusterKey,
    hello: Hello,
}

/// The initiator's side after its proof: the responder has to prove itself.
#[derive(Debug)]
pub struct Proven {
    key: ClusterKey,
    transcript: Transcript,
    peer: Peer,
    cluster: ClusterId,
}

/// The responder's side, between its challenge and the initiator's proof.
#[derive(Debug)]
pub struct Responder {
    key: ClusterKey,
    transcript: Transcript,
    peer: Peer,
}

impl Initiator {
    /// Starts a handshake; `nonce` must be fresh randomness of the operating system.
    pub fn new(key: ClusterKey, cluster_name: &str, cluster: Option<ClusterId>, us: Peer, nonce: [u8; 32]) -> Self {
        let cluster_name = cluster_name.to_owned();
        let Peer { node, level } = us;
        Self { key, hello: Hello { protocol: PROTOCOL_VERSION, level, cluster_name, cluster, node, nonce } }
    }

    /// The first frame's prefix.
    pub fn hello(&self) -> Vec<u8> {
        crate::encode(&self.hello)
    }

    /// Answers the responder's challenge: the third frame's prefix, and the state to judge its verdict with.
    ///
    /// # Errors
    /// [`AuthError`]: refused by the responder, or the responder is not what it should be.
    pub fn challenged(&self, bytes: &[u8]) -> Result<(Vec<u8>, Proven), AuthError> {
        let challenge = crate::decode("challenge", bytes).map_err(|error| AuthError::Malformed(error.to_string()))?;
        let (peer, cluster, nonce) = match challenge {
            Challenge::Accept { node, level, cluster, nonce } => (Peer { node, level }, cluster, nonce),
            Challenge::Refuse(error) => return Err(error),
        };
        if let Some(ours) = self.hello.cluster.filter(|ours| *ours != cluster) {
            return Err(AuthError::ClusterId { theirs: cluster, ours });
        }
        if !self.hello.level.works_with(peer.level) {
            return Err(AuthError::Level { connects: self.hello.level, answers: peer.level });
        }
        let transcript = Transcript::new(&self.hello(), peer, cluster, &nonce);
        let proof = self.key.prove("initiator", &transcript);
        Ok((crate::encode(&Proof { proof }), Proven { key: self.key.clone(), transcript, peer, cluster }))
    }
}

impl Proven {
    /// Reads the responder's verdict and checks its proof; gives who answered, and its cluster.
    ///
    /// # Errors
    /// [`AuthError`] when the responder refuses us or does not hold the key.
    pub fn judged(self, bytes: &[u8]) -> Result<(Peer, ClusterId), AuthError> {
        if self.is_proven_by(bytes)? { Ok(self.responder()) } else { Err(AuthError::Password) }
    }

    /// Whether the verdict shows that the responder holds the key.
    ///
    /// # Errors
    /// [`AuthError`] when the responder refuses us.
    pub fn is_proven_by(&self, bytes: &[u8]) -> Result<bool, AuthError> {
        let verdict: Verdict =
            crate::decode("verdict", bytes).map_err(|error| AuthError::Malformed(error.to_string()))?;
        Ok(self.key.verify("responder", &self.transcript, &verdict.proof?).is_ok())
    }

    /// Who the responder says it is, and its cluster, for a caller that has authenticated it by other means.
    pub fn responder(&self) -> (Peer, ClusterId) {
        (self.peer, self.cluster)
    }
}

impl Responder {
    /// Answers a hello: the second frame's prefix, and the state to go on with unless it is refused.
    ///
    /// `nonce` must be fresh randomness of the operating system.
    pub fn answer(
        key: &ClusterKey,
        cluster_name: &str,
        cluster: ClusterId,
        us: Peer,
        nonce: [u8; 32],
        bytes: &[u8],
    ) -> (Vec<u8>, Result<Self, AuthError>) {
        let refuse = |error: AuthError| (crate::encode(&Challenge::Refuse(error.clone())), Err(error));
        // The version comes first: of another one nothing else is read.
        if let Some(ours) =
            postcard::take_from_bytes(bytes).ok().map(|(it, _)| it).filter(|it| !PROTOCOL_VERSIONS_READ.contains(it))
        {
            return refuse(AuthError::Protocol { theirs: PROTOCOL_VERSION, ours });
        }
        let hello: Hello = match crate::decode("hello", bytes) {
            Ok(hello) => hello,
            Err(error) => return refuse(AuthError::Malformed(error.to_string())),
        };
        if !us.level.works_with(hello.level) {
            return refuse(AuthError::Level { connects: hello.level, answers: us.level });
        }
        if hello.cluster_name != cluster_name {
            return refuse(AuthError::ClusterName { wanted: hello.cluster_name });
        }
        if let Some(wanted) = hello.cluster.filter(|wanted| *wanted != cluster) {
            return refuse(AuthError::ClusterId { theirs: cluster, ours: wanted });
        }
        let Peer { node, level } = us;
        let challenge = crate::encode(&Challenge::Accept { node, level, cluster, nonce });
        let peer = Peer { node: hello.node, level: hello.level };
        (challenge, Ok(Self { key: key.clone(), transcript: Transcript::new(bytes, us, cluster, &nonce), peer }))
    }

    /// Replaces the key with which the proofs are checked and made.
    pub fn set_key(&mut self, key: ClusterKey) {
        self.key = key;
    }

    /// Whether the third frame shows that the initiator holds the key.
    pub fn is_proven_by(&self, bytes: &[u8]) -> bool {
        let proof = crate::decode::<Proof>("proof", bytes);
        proof.is_ok_and(|it| self.key.verify("initiator", &self.transcript, &it.proof).is_ok())
    }

    /// As [`Responder::judge`], for an initiator that the caller has authenticated.
    pub fn accept(self) -> (Vec<u8>, Peer) {
        (crate::encode(&Verdict { proof: Ok(self.key.prove("responder", &self.transcript)) }), self.peer)
    }

    /// Judges the initiator's proof: the fourth frame's prefix, and who the initiator is.
    pub fn judge(self, bytes: &[u8]) -> (Vec<u8>, Result<Peer, AuthError>) {
        let judged = crate::decode::<Proof>("proof", bytes)
            .map_err(|error| AuthError::Malformed(error.to_string()))
            .and_then(|proof| self.key.verify("initiator", &self.transcript, &proof.proof));
        let proof = judged.clone().map(|()| self.key.prove("responder", &self.transcript));
        (crate::encode(&Verdict { proof }), judged.map(|()| self.peer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::{CsId, MdsId};

    const CS: Peer = Peer { node: NodeId::Cs(CsId(1025)), level: Level::CURRENT };
    const MDS: Peer = Peer { node: NodeId::Mds(MdsId(1)), level: Level::CURRENT };

    fn shake(ours: &ClusterKey, theirs: &ClusterKey, name: &str) -> Result<Peer, AuthError> {
        shake_as(CS, ours, MDS, theirs, name)
    }

    fn shake_as(cs: Peer, ours: &ClusterKey, mds: Peer, theirs: &ClusterKey, name: &str) -> Result<Peer, AuthError> {
        let cluster = ClusterId([7; 16]);
        let initiator = Initiator::new(ours.clone(), name, Some(cluster), cs, [1; 32]);
        let (challenge, responder) = Responder::answer(theirs, "stor1", cluster, mds, [2; 32], &initiator.hello());
        let (proof, proven) = initiator.challenged(&challenge)?;
        let (verdict, peer) = responder?.judge(&proof);
        assert_eq!(proven.judged(&verdict)?, (mds, cluster));
        peer
    }

    #[test]
    fn both_sides_must_hold_the_key() {
        let key = ClusterKey::derive("stor1", "correct horse").unwrap();
        let other = ClusterKey::derive("stor1", "wrong horse!").unwrap();
        assert_eq!(shake(&key, &key, "stor1"), Ok(CS));
        assert_eq!(shake(&key, &other, "stor1"), Err(AuthError::Password));
        assert!(matches!(shake(&key, &key, "stor2"), Err(AuthError::ClusterName { .. })));
        assert_eq!(ClusterKey::from_hex(&key.to_hex()), Some(key));
    }

    #[test]
    fn a_responder_refuses_a_wrong_proof_and_a_replayed_one() {
        let key = ClusterKey::derive("stor1", "correct horse").unwrap();
        let cluster = ClusterId([7; 16]);
        let initiator = Initiator::new(key.clone(), "stor1", None, CS, [1; 32]);
        let (first, _) = Responder::answer(&key, "stor1", cluster, MDS, [2; 32], &initiator.hello());
        let (proof, _) = initiator.challenged(&first).unwrap();
        let (_, second) = Responder::answer(&key, "stor1", cluster, MDS, [3; 32], &initiator.hello());
        assert_eq!(second.unwrap().judge(&proof).1, Err(AuthError::Password));
    }

    #[test]
    fn an_initiator_takes_no_responder_without_the_key() {
        let key = ClusterKey::derive("stor1", "correct horse").unwrap();
        let other = ClusterKey::derive("stor1", "wrong horse!").unwrap();
        let initiator = Initiator::new(key.clone(), "stor1", None, CS, [1; 32]);
        let cluster = ClusterId([7; 16]);
        let (challenge, impostor) = Responder::answer(&other, "stor1", cluster, MDS, [2; 32], &initiator.hello());
        let (proof, proven) = initiator.challenged(&challenge).unwrap();
        let transcript = impostor.unwrap().transcript;
        let made_up = crate::encode(&Verdict { proof: Ok(other.prove("responder", &transcript)) });
        assert_eq!(proven.judged(&made_up), Err(AuthError::Password));
        // Nor its own proof, sent back.
        let (_, proven) = initiator.challenged(&challenge).unwrap();
        assert_eq!(
            proven.judged(&crate::encode(&Verdict { proof: Ok(proof[..].try_into().unwrap()) })),
            Err(AuthError::Password)
        );
    }

    /// What a stranger is told does not depend on the key, so no password can be tried against it.
    #[test]
    fn who_only_reaches_a_port_learns_nothing_of_the_key() {
        let ask = |password: &str| {
            let key = ClusterKey::derive("stor1", password).unwrap();
            let hello = Initiator::new(key.clone(), "stor1", None, CS, [1; 32]).hello();
            let (challenge, responder) = Responder::answer(&key, "stor1", ClusterId([7; 16]), MDS, [2; 32], &hello);
            (challenge, responder.unwrap().judge(&crate::encode(&Proof { proof: [9; 32] })).0)
        };
        assert_eq!(ask("correct horse"), ask("another horse"));
    }

    #[test]
    fn passwords_and_names_are_checked() {
        assert!(matches!(ClusterKey::derive("stor1", "short"), Err(PasswordError::TooShort(5))));
        assert!(matches!(ClusterKey::derive("stor 1", "long enough"), Err(PasswordError::Name(_))));
    }

    #[test]
    fn neighbouring_levels_work_together_and_others_are_refused_by_name() {
        let key = ClusterKey::derive("stor1", "correct horse").unwrap();
        let at = |peer: Peer, level: u32| Peer { level: Level(level), ..peer };
        let shake = |cs, mds| shake_as(at(CS, cs), &key, at(MDS, mds), &key, "stor1");
        assert_eq!(shake(7, 8), Ok(at(CS, 7)));
        assert_eq!(shake(9, 8), Ok(at(CS, 9)));
        for (cs, mds) in [(6, 8), (8, 6), (6, 7), (7, 6), (9, 7)] {
            let refused = shake(cs, mds).unwrap_err();
            assert_eq!(refused, AuthError::Level { connects: Level(cs), answers: Level(mds) });
            assert!(refused.to_string().contains(&format!("connecting process is at release level {cs}")), "{refused}");
            assert!(refused.to_string().contains("upgrade the older one"), "{refused}");
        }
    }

    #[test]
    fn another_handshake_is_refused_by_its_number() {
        let key = ClusterKey::derive("stor1", "correct horse").unwrap();
        let hello = crate::encode(&(1u32, "stor1", Some(ClusterId([7; 16])), CS.node, [1u8; 32]));
        let (_, refused) = Responder::answer(&key, "stor1", ClusterId([7; 16]), MDS, [2; 32], &hello);
        assert_eq!(refused.unwrap_err(), AuthError::Protocol { theirs: PROTOCOL_VERSION, ours: 1 });
    }
}
