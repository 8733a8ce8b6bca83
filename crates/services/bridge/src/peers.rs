//! The peers of this cluster, and the invitations through which they meet.

pub(crate) use cairn_peer::peers::{Identity, PEERS, Peer, all, name_of, peer_key};

use crate::moves;
use crate::net::link::{IfBusy, Link};
use crate::net::message::{Introduction, Reply, Request, expect_reply};
use crate::net::tls::sha256;
use crate::site::Site;
use cairn_admin::access::grants::Grantor;
use cairn_admin::access::{Caller, hex, unhex};
use cairn_admin::arrivals::{Origin, Remedy};
use cairn_admin::locks::Mark;
use cairn_admin::{Error, Result};
use cairn_env_real::clock::{monotonic, wall};
use cairn_env_real::runtime::{since, timeout};
use cairn_macros::boxed;
use cairn_peer::net::share::{LinkSettings, SETTINGS};
use cairn_peer::peers::ADDRESSES_MAX;
use cairn_policy::peer_name_key;
use cairn_service::Stored;
use cairn_service::{Batch, Record, Store};
use cairn_types::{Timestamp, VolumeId};
use cairn_wire::mds::Severity;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use utoipa::ToSchema;

const STATES: &str = "bridge/state/";
const INVITATIONS: &str = "bridge/invitation/";
const TOKEN_PREFIX: &str = "cairn-peer-";
/// The release that introduced the format of invitations. A bridge refuses one that names another.
const TOKEN_RELEASE: &str = "0.2";
const PEERS_MAX: usize = 63;
/// Each step of a probe may take this long. A whole probe needs several round trips.
const PROBE_STEP_TIME_MAX: Duration = Duration::from_secs(5);
/// The round trip is the best of so many pings, or of those that begin within this time.
const PINGS_MAX: usize = 3;
const PINGS_TIME_MAX: Duration = Duration::from_millis(500);
const NOTIFY_TIME_MAX: Duration = Duration::from_secs(60);
const INVITATION_SECONDS: std::ops::RangeInclusive<u64> = 1..=30 * 86_400;

/// What the bridge last saw of a peer. It is written only when it changes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PeerState {
    error: Option<String>,
}

impl Record for PeerState {}

#[derive(Serialize, Deserialize)]
pub(crate) struct Invitation {
    name: Option<String>,
    is_member: bool,
    expires_ns: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    grantor: Option<Grantor>,
}

impl Record for Invitation {}

#[derive(Serialize, Deserialize)]
struct Token {
    release: String,
    name: String,
    fingerprint: String,
    addresses: Vec<String>,
    secret: String,
    is_member: bool,
}

/// A peer.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct PeerInfo {
    /// Its name in this cluster.
    pub name: String,
    /// The id of its cluster.
    pub cluster_id: String,
    /// Where it says that it is.
    pub location: Option<String>,
    /// The addresses of its bridges.
    pub addresses: Vec<String>,
    /// The SHA-256 of its public key.
    pub fingerprint: String,
    /// True for a member of the same multi-cluster, which may run commands here.
    pub member: bool,
    /// `connected`, `unreachable`, or `unknown` before the first attempt.
    pub state: &'static str,
    /// The time that a message takes there and back, in microseconds.
    pub round_trip_us: Option<u64>,
    /// Why it is unreachable.
    pub error: Option<String>,
    /// Most bytes per second that replications and the catch-ups of mirrors send to it together; 0 for no limit.
    #[schema(required = false)]
    pub bandwidth_limit: u64,
}

/// The settings of the link to a peer.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PeerChange {
    /// Most bytes per second that replications and the catch-ups of mirrors send to it together; 0 for no limit.
    pub bandwidth_limit: u64,
}

/// An invitation to create.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NewInvitation {
    /// The name that the peer gets here. The default is the name of its cluster.
    pub name: Option<String>,
    /// Makes the two clusters members of one multi-cluster. Each then administers the other's volumes.
    pub member: bool,
    /// Seconds for which the token is valid. The default is an hour.
    pub expires_in_seconds: Option<u64>,
}

/// A new invitation.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct CreatedInvitation {
    /// The token. It works once, and is shown only now.
    pub token: String,
    /// When it expires, in nanoseconds since 1970.
    pub expires_ns: u64,
}

/// An invitation to accept.
#[derive(Clone, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewPeer {
    /// The token from the other cluster.
    pub token: String,
    /// The name that the peer gets here. The default is the name of its cluster.
    pub name: Option<String>,
    /// Must be true exactly for an invitation as a member.
    #[serde(default)]
    pub member: bool,
}

fn check_name(name: &str) -> Result<()> {
    if cairn_wire::auth::is_cluster_name(name) {
        Ok(())
    } else {
        Err(Error::Invalid("the name of a peer has 1 to 63 of a-z A-Z 0-9 - _".to_owned()))
    }
}

impl PeerInfo {
    fn of(
        peer: Peer,
        LinkSettings { bandwidth_limit }: LinkSettings,
        probe: Option<Result<Option<Duration>, String>>,
    ) -> PeerInfo {
        let Peer { fingerprint, name, cluster_id, location, addresses, is_member: member } = peer;
        let (state, round_trip_us, error) = match probe {
            Some(Ok(time)) => ("connected", time.map(|time| time.as_micros() as u64), None),
            Some(Err(error)) => ("unreachable", None, Some(error)),
            None => ("unknown", None, None),
        };
        PeerInfo {
            name,
            cluster_id,
            location,
            addresses,
            fingerprint,
            member,
            state,
            round_trip_us,
            error,
            bandwidth_limit,
        }
    }
}

impl Site {
    /// Tells a peer something that it can do without. Returns a note for the user if that fails.
    pub(crate) async fn notify(&self, peer: &Peer, request: Request) -> Option<String> {
        let told = async { self.connect(peer).await?.call(&request).await };
        let error = match timeout(NOTIFY_TIME_MAX, told).await {
            Ok(told) => told.err()?.to_string(),
            Err(_) => "it did not answer in time".to_owned(),
        };
        Some(format!("cluster {} was not told: {error}", peer.name))
    }

    /// The round trip to a peer, and what it says about itself.
    async fn probe(&self, peer: &Peer) -> Result<(Duration, Introduction), String> {
        let mut link = self.connect(peer).await.map_err(|error| error.to_string())?;
        let mut call = async |request: Request| match timeout(PROBE_STEP_TIME_MAX, link.call(&request)).await {
            Ok(reply) => reply.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no answer within {} s", PROBE_STEP_TIME_MAX.as_secs())),
        };
        let cluster = expect_reply!(call(Request::Introduce).await?, Reply::Cluster(it) => it);
        let cluster = cluster.and_then(|it| it.check().map(|()| it)).map_err(|error| error.to_string())?;
        let mut best = Duration::MAX;
        let first = monotonic();
        for _ in (0..PINGS_MAX).take_while(|count| *count == 0 || since(first) < PINGS_TIME_MAX) {
            let begun = monotonic();
            call(Request::Ping).await?;
            best = best.min(since(begun));
        }
        Ok((best, cluster))
    }

    async fn probed(&self, peer: Peer) -> Result<PeerInfo> {
        let probe = self.probe(&peer).await;
        let link = LinkSettings::read(&self.store, &peer.fingerprint).await?;
        Ok(PeerInfo::of(peer, link, Some(probe.map(|(time, _)| Some(time)))))
    }

    /// Probes a peer, and stores its state and its addresses if they have changed.
    pub(crate) async fn watch_peer(&self, peer: &Peer) -> Result<()> {
        let probe = self.probe(peer).await;
        let key = format!("{STATES}{}", peer.fingerprint);
        let Some(stored) = self.store.get::<Peer>(&peer_key(&peer.fingerprint)).await? else { return Ok(()) };
        let batch = Batch::new().expect(&stored.key, stored.revision);
        let error = probe.as_ref().err().cloned();
        if self.store.get::<PeerState>(&key).await?.is_none_or(|old| old.value.error.is_some() != error.is_some()) {
            self.store.commit(batch.clone().put(key, &PeerState { error })).await?;
        }
        if let Ok((_, Introduction { cluster_id, addresses, location, .. })) = probe {
            // A site that was recovered from its backups has its former key and a new id.
            let new = Peer { cluster_id, addresses, location, ..stored.value.clone() };
            if new != stored.value {
                self.store.commit(batch.put(&stored.key, &new)).await?;
            }
        }
        Ok(())
    }

    /// Refuses a name or a key that is taken.
    async fn check_new_peer(&self, name: &str, fingerprint: &str, how: &str) -> Result<()> {
        check_name(name)?;
        if fingerprint == Identity::read(&self.store).await?.key()?.fingerprint() {
            return Err(Error::Refused("a cluster cannot be its own peer; use the token in the other one".into()));
        }
        let peers = all(&self.store).await?;
        if name == self.name().await? || peers.iter().any(|peer| peer.name == name && peer.fingerprint != fingerprint) {
            return Err(Error::Exists(format!("the name `{name}` is taken; choose another with `{how} --name`")));
        }
        match peers.iter().find(|peer| peer.fingerprint == fingerprint) {
            Some(peer) if peer.name != name => {
                Err(Error::Exists(format!("they are peers already, as `{}`", peer.name)))
            }
            None if peers.len() >= PEERS_MAX => Err(Error::Refused(format!("a cluster has at most {PEERS_MAX} peers"))),
            _ => Ok(()),
        }
    }

    async fn store_peer(&self, batch: Batch, peer: &Peer) -> Result<()> {
        let is_known = self.store.get::<Peer>(&peer_key(&peer.fingerprint)).await?.is_some();
        let batch = if is_known { batch } else { batch.expect(peer_name_key(&peer.name), 0) };
        let kind = if peer.is_member { "a member of this multi-cluster" } else { "a peer" };
        let batch = batch.event(Severity::Info, "BRG-1001", format!("cluster {} is now {kind}", peer.name));
        self.store
            .commit(batch.put(peer_name_key(&peer.name), &Mark {}).put(peer_key(&peer.fingerprint), peer))
            .await?;
        Ok(())
    }

    /// The open invitation with this secret.
    async fn invitation(&self, secret: &str) -> Result<Stored<Invitation>> {
        let invitation = self.store.get::<Invitation>(&format!("{INVITATIONS}{}", sha256(secret.as_bytes()))).await?;
        let spent = || Error::Forbidden("the token was used already or has expired; ask for a new one".to_owned());
        let invitation = invitation.filter(|it| wall() < it.value.expires_ns).ok_or_else(spent)?;
        if let Some(grantor) = &invitation.value.grantor
            && !grantor.is_in_force(&self.store).await?
        {
            let text = "the token has ended with the credential that created it; ask for a new one";
            return Err(Error::Forbidden(text.to_owned()));
        }
        Ok(invitation)
    }

    /// Spends an invitation on the cluster that has proven this key.
    pub(crate) async fn admit(&self, fingerprint: &str, secret: &str, cluster: Introduction) -> Result<Reply> {
        let invitation = self.invitation(secret).await?;
        cluster.check()?;
        let Introduction { name, cluster_id, location, addresses } = cluster;
        let name = invitation.value.name.unwrap_or(name);
        let is_member = invitation.value.is_member;
        self.check_new_peer(&name, fingerprint, "cairn peer invite").await?;
        let peer = Peer { fingerprint: fingerprint.to_owned(), name, cluster_id, location, addresses, is_member };
        let reply = Reply::Cluster(self.introduction().await?);
        self.store_peer(Batch::new().expect(&invitation.key, invitation.revision).delete(invitation.key), &peer)
            .await?;
        Ok(reply)
    }

    /// Removes a peer, and then all that was exported or replicated to it.
    pub(crate) async fn forget(&self, peer: &Peer) -> Result<()> {
        let batch = Batch::new().delete(peer_key(&peer.fingerprint)).delete(peer_name_key(&peer.name));
        let batch = batch.event(Severity::Info, "BRG-1002", format!("cluster {} is no longer a peer", peer.name));
        let batch = batch.delete(LinkSettings::key(&peer.fingerprint));
        self.store.commit(batch.delete(format!("{STATES}{}", peer.fingerprint))).await?;
        // A policy names its peer, and must not go on with another cluster that gets the name.
        for info in cairn_policy::list(&self.store).await? {
            if info.policy.copy.is_some_and(|copy| copy.peer.as_deref() == Some(peer.name.as_str())) {
                let change = |policy| Ok(cairn_policy::Policy { copy: None, ..policy });
                cairn_policy::update(&self.store, &info.policy.name, change).await?;
            }
        }
        for prefix in [
            crate::exports::PREFIX,
            crate::replication::RULES,
            crate::replication::OUTGOING,
            crate::replication::ENDED,
            cairn_records::volumes::HOLDS,
        ] {
            let records = self.store.list::<Mark>(prefix).await?;
            for record in records.iter().filter(|it| it.key.split('/').any(|part| part == peer.fingerprint)) {
                self.store.commit(Batch::new().delete(&record.key)).await?;
            }
        }
        Ok(())
    }
}

/// Succeeds when a bridge of this cluster is active.
#[boxed]
pub async fn check_bridge(site: &Site) -> Result<()> {
    site.connect_home().await?.call(&Request::Ping).await.map(drop)
}

/// Creates a token with which one other cluster can become a peer. It ends with the credential of `creator`, or else
/// with this host.
#[boxed]
pub async fn invite(site: &Site, new: NewInvitation, creator: Option<&Caller>) -> Result<CreatedInvitation> {
    let seconds = new.expires_in_seconds.unwrap_or(3600);
    if !INVITATION_SECONDS.contains(&seconds) {
        return Err(Error::Invalid("an invitation is valid for 1 s to 30 days".to_owned()));
    }
    new.name.as_deref().map_or(Ok(()), check_name)?;
    let identity = Identity::read(&site.store).await?;
    let secret = hex(&cairn_env_real::random_bytes::<32>());
    let now = wall();
    let old = site.store.list::<Invitation>(INVITATIONS).await?;
    let expired = old.iter().filter(|it| it.value.expires_ns < now).take(100);
    let grantor = Grantor::of(&site.store, creator).await?;
    let expires_ns = grantor.bound(now + Duration::from_secs(seconds));
    let invitation = Invitation { name: new.name, is_member: new.member, expires_ns, grantor: Some(grantor) };
    let batch = expired.fold(Batch::new(), |batch, it| batch.delete(&it.key));
    site.store.commit(batch.put(format!("{INVITATIONS}{}", sha256(secret.as_bytes())), &invitation)).await?;
    let token = Token {
        release: TOKEN_RELEASE.to_owned(),
        name: site.name().await?,
        fingerprint: identity.key()?.fingerprint(),
        addresses: identity.addresses,
        secret,
        is_member: new.member,
    };
    let token = format!("{TOKEN_PREFIX}{}", hex(&serde_json::to_vec(&token).expect("a token is JSON")));
    Ok(CreatedInvitation { token, expires_ns: invitation.expires_ns.as_nanos() })
}

/// The key of the cluster that has made an invitation.
pub fn fingerprint_in(token: &str) -> Result<String> {
    parse_token(token).map(|token| token.fingerprint)
}

fn parse_token(text: &str) -> Result<Token> {
    // A terminal or a mail program may have wrapped it.
    let text: String = text.split_whitespace().collect();
    let token = text.strip_prefix(TOKEN_PREFIX).and_then(unhex).and_then(|it| serde_json::from_slice(&it).ok());
    let token: Option<Token> = token.filter(|token: &Token| token.addresses.len() <= ADDRESSES_MAX);
    let token = token.ok_or_else(|| Error::Invalid("this is not a whole token from `cairn peer invite`".to_owned()))?;
    if token.release != TOKEN_RELEASE {
        return Err(Error::Refused(format!(
            "that cluster runs release {} or later; upgrade this one first",
            token.release
        )));
    }
    Ok(token)
}

/// Accepts an invitation. Both clusters then know each other.
#[boxed]
pub async fn add(site: &Site, new: NewPeer) -> Result<PeerInfo> {
    let token = parse_token(&new.token)?;
    let name = new.name.unwrap_or(token.name);
    site.check_new_peer(&name, &token.fingerprint, "cairn peer create").await?;
    if token.is_member != new.member {
        return Err(Error::Refused(if token.is_member {
            format!("this invitation lets cluster {name} administer this one too; agree to that with --member")
        } else {
            "this invitation is not for a member; ask for one from `cairn peer invite --member`".to_owned()
        }));
    }
    let key = Identity::read(&site.store).await?.key()?;
    let mut link = Link::connect(&key, &name, &token.fingerprint, &token.addresses, IfBusy::Wait).await?;
    let join = Request::Join { secret: token.secret, cluster: site.introduction().await? };
    let cluster = expect_reply!(link.call(&join).await?, Reply::Cluster(it) => it)?;
    cluster.check()?;
    let Introduction { cluster_id, location, addresses, .. } = cluster;
    let peer = Peer { fingerprint: token.fingerprint, name, cluster_id, location, addresses, is_member: new.member };
    site.store_peer(Batch::new(), &peer).await?;
    site.probed(peer).await
}

/// The peers by name, each probed now. One that is silent takes 5 s.
#[boxed]
pub async fn list(site: &Site) -> Result<Vec<PeerInfo>> {
    futures::future::try_join_all(all(&site.store).await?.into_iter().map(|peer| site.probed(peer))).await
}

/// Changes the link to a peer. Transfers that are running follow within a second or two.
pub async fn set(site: &Site, name: &str, PeerChange { bandwidth_limit }: PeerChange) -> Result<PeerInfo> {
    crate::replication::check_bandwidth(bandwidth_limit)?;
    let peer = site.peer_named(name).await?;
    let link = LinkSettings { bandwidth_limit };
    site.store.commit(Batch::new().put(LinkSettings::key(&peer.fingerprint), &link)).await?;
    let changed = last_seen(&site.store).await?.into_iter().find(|it| it.fingerprint == peer.fingerprint);
    changed.ok_or_else(|| Error::NotFound(format!("peer `{name}` has just been removed")))
}

/// The peers by name, as the bridge last saw them. It does not use the network between the clusters.
#[boxed]
pub async fn last_seen(store: &Store) -> Result<Vec<PeerInfo>> {
    let peers = all(store).await?;
    if peers.is_empty() {
        return Ok(Vec::new());
    }
    let states = store.list::<PeerState>(STATES).await?;
    let links = store.list::<LinkSettings>(SETTINGS).await?;
    let info = |peer: Peer| {
        let state = states.iter().find(|state| state.key.ends_with(&peer.fingerprint));
        let link = links.iter().find(|link| link.key.ends_with(&peer.fingerprint)).map(|link| link.value);
        PeerInfo::of(peer, link.unwrap_or_default(), state.map(|state| state.value.error.clone().map_or(Ok(None), Err)))
    };
    Ok(peers.into_iter().map(info).collect())
}

/// Revokes a peer at once, whether it is reachable or not. Replicas stay on both sides. Returns a note for the user.
#[boxed]
pub async fn remove(site: &Site, name: &str, is_forced: bool) -> Result<Option<String>> {
    let peer = site.peer_named(name).await?;
    if !is_forced {
        check_nothing_arrives(site, &peer).await?;
    }
    site.forget(&peer).await?;
    Ok(site.notify(&peer, Request::Leave).await)
}

async fn check_nothing_arrives(site: &Site, peer: &Peer) -> Result<()> {
    let used =
        |name: &str, way: &str| Err(Error::Used(format!("{name} is still arriving {way}; wait, or use --force")));
    for info in site.cluster.arrivals().await?.iter().filter(|info| info.arrival.plan.remedy != Remedy::Fail) {
        if matches!(Origin::of(&info.arrival.plan), Some(Origin::Peer { fingerprint, .. }) if fingerprint == peer.fingerprint)
        {
            return used(&info.name, "from it");
        }
    }
    for record in moves::list(&site.store).await?.iter().filter(|it| it.fingerprint == peer.fingerprint) {
        if site.store.get::<moves::Loan>(&moves::loan_key(VolumeId(record.volume_id))).await?.is_some() {
            return used(&record.volume, "there");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_must_be_whole_and_of_this_release() {
        let text = |release: &str| {
            let json = r#""name":"a","fingerprint":"0","addresses":[],"secret":"s","is_member":false}"#;
            format!("{TOKEN_PREFIX}\n {}", hex(format!(r#"{{"release":"{release}",{json}"#).as_bytes()))
        };
        let error = |text: &str| parse_token(text).err().map(|error| error.to_string());
        assert_eq!(error(&text(TOKEN_RELEASE)), None);
        assert!(error(&text("9.9")).unwrap().contains("runs release 9.9"));
        assert!(error(&text(TOKEN_RELEASE)[..60]).unwrap().contains("not a whole token"));
    }
}
