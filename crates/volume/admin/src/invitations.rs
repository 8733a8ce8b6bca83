//! One-time tokens with which a host joins without the password. Format: `docs/formats/security.md`.
//!
//! An invitation is a temporary host key. The new host connects with it, and replaces it with its own in one commit.

use crate::access::Caller;
use crate::access::grants::Grantor;
use crate::network::second::{format_pair, parse_pair};
use crate::nodes::{current, event, keys_of, require_tls};
use crate::projects::{self, Grants};
use crate::{Error, Local, Result, cluster};
use base64_simd::URL_SAFE_NO_PAD;
use cairn_client::{LocalClient, roster};
use cairn_env_real::networks::{AddressPair, Networks};
use cairn_env_real::trust::{Invitation, Node, NodeKey, Roster, Trust};
use cairn_macros::boxed;
use cairn_types::hex;
use cairn_types::{ClusterId, HostId, NameRule, Timestamp};
use cairn_wire::auth::{ClusterKey, is_cluster_name};
use cairn_wire::mds::Severity;
use cairn_wire::mds::projects::{KeyState, LimitedHost, ProjectRequest};
use serde::Serialize;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use utoipa::ToSchema;

const PREFIX: &str = "cairn-join-1-";
/// Precedes the token of a client.
const CLIENT_PREFIX: &str = "client-";
/// Precedes the token of a client whose key is not exchanged, but kept.
const KEY_FILE_PREFIX: &str = "key-";
const KEY_NAME_MAX: usize = 64;
/// Most invitations that are open at a time.
pub const OPEN_MAX: usize = 256;
/// Longest lifetime of an invitation, in seconds.
const LIFETIME_SECONDS_MAX: u64 = 7 * 86_400;

/// What a token holds.
pub struct Token {
    /// It admits a host that is limited to projects.
    pub is_for_client: bool,
    /// The name of the cluster.
    pub cluster_name: String,
    pub cluster: ClusterId,
    /// Metadata servers, with the fingerprints of their hosts.
    pub servers: Vec<(SocketAddr, [u8; 32])>,
    /// The second addresses of those servers, so that a host can join while the first network is down.
    pairs: Vec<AddressPair>,
    key: NodeKey,
}

/// An invitation for one host.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct JoinToken {
    /// The argument of `cairn node join`. The cluster does not store it.
    pub token: String,
    /// When it expires, in nanoseconds since 1970. It is 0 for a key file, which does not expire.
    pub expires_ns: u64,
}

impl Token {
    fn encode(&self) -> String {
        let role = if self.is_for_client { CLIENT_PREFIX } else { "" };
        let fields = (&self.cluster_name, self.cluster, &self.servers, self.key.seed());
        let mut text = format!("{role}{PREFIX}{}", URL_SAFE_NO_PAD.encode_to_string(cairn_wire::encode(&fields)));
        for pair in &self.pairs {
            text.push('.');
            text += &URL_SAFE_NO_PAD.encode_to_string(cairn_wire::encode(&format_pair(pair)));
        }
        text
    }

    /// Reads what [`invite`] has returned.
    pub fn parse(text: &str) -> Result<Self> {
        let is_for_client = text.trim().starts_with(CLIENT_PREFIX);
        let text = text.trim().trim_start_matches(CLIENT_PREFIX);
        let read = || {
            let mut parts = text.trim().strip_prefix(PREFIX)?.split('.');
            let bytes = URL_SAFE_NO_PAD.decode_to_vec(parts.next()?).ok()?;
            let pairs = parts.map(decode_pair).collect::<Option<_>>()?;
            let (cluster_name, cluster, servers, seed) = cairn_wire::decode("token", &bytes).ok()?;
            Some(Self { is_for_client, cluster_name, cluster, servers, pairs, key: NodeKey::from_seed(seed) })
        };
        let token = read().filter(|token| is_cluster_name(&token.cluster_name) && !token.servers.is_empty());
        token
            .ok_or_else(|| Error::Invalid("this is not a whole token of `cairn node invite`; copy it again".to_owned()))
    }

    /// Reads what [`create_key_file`] has returned.
    pub fn parse_key_file(text: &str) -> Result<Self> {
        let token = text.trim().strip_prefix(KEY_FILE_PREFIX).and_then(|token| Self::parse(token).ok());
        token.ok_or_else(|| Error::Invalid("this is not a whole file of `cairn node invite --key-file`".to_owned()))
    }

    pub fn key(&self) -> &NodeKey {
        &self.key
    }

    /// TLS settings that authenticate with the invitation's key, and accept only the metadata servers in the token.
    pub fn trust(&self) -> Arc<Trust> {
        self.trust_as(self.key.clone())
    }

    /// As [`Token::trust`], for a host that has redeemed the invitation and authenticates with its own key.
    pub fn trust_as(&self, key: NodeKey) -> Arc<Trust> {
        let server = Node { name: String::new(), host: String::new(), joined_ns: 0, expelled_ns: None };
        let nodes = self.servers.iter().map(|(_, key)| (hex::encode(key), server.clone())).collect();
        let networks = Networks { revision: 1, pairs: self.pairs.clone(), is_for_repair: false };
        // It names no cluster, so that nothing of it is merged into the real roster.
        Trust::temporary(key, Roster { tls: true, nodes, networks, ..Roster::default() })
    }

    /// Encrypts or decrypts a cluster key, as hexadecimal digits, with a pad that is used for nothing else.
    fn mask(&self, key: &str) -> Option<String> {
        let pad = ClusterKey::from_bytes(*self.key.seed()).bound_to(b"invitation");
        Some(cairn_env_real::trust::mask(key, &pad)?.to_hex())
    }

    /// The cluster key. Only the open invitation has it, so the host must store it before [`Token::redeem`].
    pub fn cluster_key(&self, roster: &Roster) -> Result<ClusterKey> {
        let open = roster.invitations.get(self.key.fingerprint());
        open.and_then(|invitation| ClusterKey::from_hex(&self.mask(&invitation.sealed_key)?)).ok_or_else(spent)
    }

    /// Uses the invitation up and registers `host_key` instead, through a client that has [`Token::trust`]. Returns the
    /// roster, which the host must store.
    #[boxed]
    pub async fn redeem(&self, client: &LocalClient, host_key: &str, node: &Node) -> Result<Roster> {
        let change = |roster: &mut Roster| {
            roster.invitations.remove(self.key.fingerprint()).ok_or_else(spent)?;
            let joined = roster::register(roster, host_key, node);
            let full = || Error::Refused(format!("a cluster lists at most {} host keys", roster::NODES_MAX));
            if roster.is_member(host_key) { Ok(joined) } else { Err(full()) }
        };
        roster::update(client, change).await
    }
}

fn decode_pair(text: &str) -> Option<AddressPair> {
    let pair: String = cairn_wire::decode("token", &URL_SAFE_NO_PAD.decode_to_vec(text).ok()?).ok()?;
    parse_pair(&pair).ok()
}

/// As [`Token::redeem`], for the token of a client. The metadata servers make the exchange.
#[boxed]
pub async fn redeem_as_client(client: &LocalClient, host_key: &str, name: String, host: HostId) -> Result<Roster> {
    let request = ProjectRequest::Redeem { key: projects::host_key(host_key), name, host };
    projects::call(client, request).await.map_err(|error| if error.is_not_found() { spent() } else { error })?;
    let (mut roster, _) = roster::read_stored(client).await?;
    roster.limited.insert(host_key.to_owned(), KeyState::Joined);
    Ok(roster)
}

/// The refusal of a token that is no longer valid.
pub fn spent() -> Error {
    Error::Forbidden("the token was used, has expired or was cancelled; get a new one with `cairn node invite`".into())
}

/// Tokens that the cluster does not know yet.
#[boxed]
async fn generate(local: &Local, known: &Roster, count: usize, is_for_client: bool) -> Result<Vec<Token>> {
    let stat = cluster::stat(&local.client).await?;
    let servers = keys_of(stat.mds.iter().map(|server| (server.addr, server.addr)).collect()).await.into_iter();
    let servers = servers.filter(|(_, key)| known.is_member(key));
    let servers: Vec<_> = servers.filter_map(|(addr, key)| Some((addr, hex::decode_array(&key)?))).collect();
    if servers.is_empty() {
        return Err(Error::Refused("no metadata server has registered its key yet; try again in a moment".to_owned()));
    }
    let mut pairs = known.networks.pairs.clone();
    pairs.retain(|pair| stat.mds.iter().any(|server| pair.first.contains(server.addr.ip())));
    let new = |_| Token {
        is_for_client,
        cluster_name: stat.name.clone(),
        cluster: stat.cluster,
        servers: servers.clone(),
        pairs: pairs.clone(),
        key: NodeKey::generate(),
    };
    Ok((0..count).map(new).collect())
}

/// Registers a client's key under `name`, and returns the text of its key file. Any number of hosts can share it.
/// It ends with the credential of `creator`.
#[boxed]
pub async fn create_key_file(local: &Local, name: &str, grants: Grants, creator: Option<&Caller>) -> Result<String> {
    if !NameRule::new(KEY_NAME_MAX, "-_.").allows(name) {
        return Err(Error::Invalid(format!(
            "the name of a key has 1 to {KEY_NAME_MAX} letters, digits and `-_.`, and starts with a letter or a digit"
        )));
    }
    let known = current(local).await?;
    require_tls(&known)?;
    let token = generate(local, &known, 1, true).await?.remove(0);
    let host = LimitedHost {
        key: projects::host_key(token.key.fingerprint()),
        state: KeyState::Joined,
        name: name.to_owned(),
        host: HostId(cairn_env_real::random_bytes()),
        joined: local.clock().await?.present_time(),
        grants,
    };
    let store = crate::keys::store(local);
    let register = async { projects::call(&local.client, ProjectRequest::Add { hosts: vec![host] }).await.map(drop) };
    Grantor::of(&store, creator).await?.unless_host().grant(&store, &[token.key.fingerprint()], None, register).await?;
    Ok(format!("{KEY_FILE_PREFIX}{}", token.encode()))
}

/// The text of a key file with the same key, and the present metadata servers.
#[boxed]
pub async fn refresh_key_file(local: &Local, text: &str) -> Result<String> {
    let old = Token::parse_key_file(text)?;
    let new = generate(local, &current(local).await?, 1, true).await?.remove(0);
    if old.cluster != new.cluster {
        return Err(Error::Refused(format!("the key is of another cluster, with id {}", old.cluster)));
    }
    Ok(format!("{KEY_FILE_PREFIX}{}", Token { key: old.key, ..new }.encode()))
}

/// Creates `count` tokens, each of which lets one host join within `seconds`. With `grants`, it joins as a client. They
/// end with the credential of `creator`, or else with this host.
#[boxed]
pub async fn invite(
    local: &Local,
    count: usize,
    seconds: u64,
    grants: Option<Grants>,
    creator: Option<&Caller>,
) -> Result<Vec<JoinToken>> {
    if !(1..=LIFETIME_SECONDS_MAX).contains(&seconds) || !(1..=OPEN_MAX).contains(&count) {
        return Err(Error::Invalid(format!("invite 1 to {OPEN_MAX} hosts, for 1 second to 7 days")));
    }
    let known = current(local).await?;
    if grants.is_some() {
        require_tls(&known)?;
    }
    let tokens = generate(local, &known, count, grants.is_some()).await?;
    let store = crate::keys::store(local);
    let grantor = Grantor::of(&store, creator).await?;
    let now = local.clock().await?.present_time();
    let expires_at = grantor.bound(now + Duration::from_secs(seconds));
    let register = async {
        match grants {
            Some(grants) => invite_clients(local, &tokens, &grants, now..expires_at).await,
            None => invite_administrators(local, &tokens, now..expires_at).await,
        }
    };
    let keys: Vec<&str> = tokens.iter().map(|token| token.key.fingerprint()).collect();
    grantor.grant(&store, &keys, Some(expires_at), register).await?;
    Ok(tokens.iter().map(|token| JoinToken { token: token.encode(), expires_ns: expires_at.as_nanos() }).collect())
}

async fn invite_clients(local: &Local, tokens: &[Token], grants: &Grants, valid: Range<Timestamp>) -> Result<()> {
    let invited = |token: &Token| LimitedHost {
        key: projects::host_key(token.key.fingerprint()),
        state: KeyState::Invited(valid.end),
        name: String::new(),
        host: HostId::default(),
        joined: valid.start,
        grants: grants.clone(),
    };
    projects::call(&local.client, ProjectRequest::Add { hosts: tokens.iter().map(invited).collect() }).await.map(drop)
}

async fn invite_administrators(local: &Local, tokens: &[Token], valid: Range<Timestamp>) -> Result<()> {
    let cluster_key = local.client.trust().cluster_key().to_hex();
    let change = |roster: &mut Roster| {
        roster.invitations.retain(|_, invitation| valid.start < Timestamp::from_nanos(invitation.expires_ns));
        if roster.invitations.len() + tokens.len() > OPEN_MAX {
            return Err(Error::Refused(format!("at most {OPEN_MAX} invitations are open at a time")));
        }
        for token in tokens {
            let sealed_key = token.mask(&cluster_key).expect("a key has 64 digits");
            let invitation = Invitation { expires_ns: valid.end.as_nanos(), sealed_key };
            roster.invitations.insert(token.key.fingerprint().to_owned(), invitation);
        }
        Ok(event(Severity::Info, "SEC-1005", format!("{} host(s) were invited to join", tokens.len())))
    };
    roster::update(&local.client, change).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_back_and_a_truncated_one_is_refused() {
        let servers = vec![(SocketAddr::from(([10, 0, 0, 1], 2510)), [3; 32])];
        let key = NodeKey::from_seed([9; 32]);
        let token = Token {
            is_for_client: false,
            cluster_name: "stor1".to_owned(),
            cluster: ClusterId([7; 16]),
            servers,
            pairs: Vec::new(),
            key,
        };
        let text = token.encode();
        let read = Token::parse(&format!(" {text}\r\n")).unwrap();
        assert_eq!((&read.servers, read.key.fingerprint()), (&token.servers, token.key.fingerprint()));
        assert!((0..text.len()).all(|len| Token::parse(&text[..len]).is_err()));
        assert!(Token::parse(&Token { cluster_name: "../x".to_owned(), ..read }.encode()).is_err());
        assert!(Token::parse_key_file(&text).is_err());
        assert_eq!(Token::parse_key_file(&format!("key-client-{text}\n")).unwrap().key.seed(), &[9; 32]);
        let paired = Token { pairs: vec![parse_pair("10.0.0.0/24=10.0.1.0/24").unwrap()], ..token };
        assert_eq!(Token::parse(&paired.encode()).unwrap().pairs, paired.pairs);
    }
}
