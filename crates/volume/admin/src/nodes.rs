//! The hosts of a cluster by their keys: TLS, the cluster password and expulsion. Design: `docs/design/security.md`.

mod password;

pub use cairn_records::hosts as records;
pub use password::{Admission, set_password};

use crate::access::tokens;
use crate::{Error, Local, Result, cluster, projects};
use cairn_client::{LocalClient, roster};
use cairn_env_real::clock;
use cairn_env_real::trust::{Fingerprint, Node, Password, Roster, key_at};
use cairn_macros::boxed;
use cairn_wire::auth::ClusterKey;
use cairn_wire::mds::projects::{KeyState, LimitedHost, ProjectRequest};
use cairn_wire::mds::services::NewEvent;
use cairn_wire::mds::{CsState, Severity};
use cairn_wire::pass::HostKey;
use futures::StreamExt;
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use utoipa::ToSchema;

/// How long a server may take to show its key, and how many are asked at a time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBES_MAX: usize = 32;
/// Fewest digits of a key that select a host.
const KEY_PREFIX_MIN: usize = 8;

/// How the connections between the hosts of a cluster are protected.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct LinkSecurity {
    /// Whether connections without TLS are refused.
    pub tls: bool,
    /// The state of the cluster password: `initial`, `changed` or `disabled`. A client host gets `unknown`.
    pub password: &'static str,
    /// Number of invitations that can still be used.
    pub invitations: u64,
    /// Those invitations.
    #[schema(required = false)]
    pub open_invitations: Vec<OpenInvitation>,
    /// The hosts that have joined: the administrators by name, and then the clients.
    pub nodes: Vec<ClusterNode>,
}

/// An invitation that can still be used.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct OpenInvitation {
    /// The fingerprint of its temporary key. It does not reveal the token.
    pub key: String,
    /// The role that its host gets: `admin` or `client`.
    pub role: &'static str,
    /// When it expires, in nanoseconds since 1970.
    pub expires_ns: u64,
}

/// A host that has joined the cluster.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ClusterNode {
    /// The SHA-256 fingerprint of its public key.
    pub key: String,
    /// Its host name, as its agent saw it last.
    pub name: String,
    /// Its host id when it joined.
    pub host_id: String,
    /// When it joined, in nanoseconds since 1970.
    pub joined_ns: u64,
    /// When it was expelled.
    pub expelled_ns: Option<u64>,
    /// Whether it was removed with `cairn node delete`, or replaced by a new installation.
    pub removed: bool,
    /// Whether it is the host that answers this request.
    pub local: bool,
    /// `admin`, or `client` for a host that is limited to projects.
    pub role: &'static str,
    /// The rights of a client by project: `read`, `use` or `manage`.
    pub grants: BTreeMap<String, String>,
}

impl ClusterNode {
    /// The key of a client; none for an administrator.
    pub fn limited_key(&self) -> Option<HostKey> {
        HostKey::parse(&self.key).filter(|_| self.role == "client")
    }

    fn of_client(host: LimitedHost, own_key: Option<&str>) -> Self {
        let key = host.key.to_string();
        Self {
            local: own_key == Some(&key),
            key,
            name: host.name,
            host_id: host.host.to_string(),
            joined_ns: host.joined.as_nanos(),
            expelled_ns: if let KeyState::Expelled(time) = host.state { Some(time.as_nanos()) } else { None },
            removed: false,
            role: "client",
            grants: host.grants.into_iter().map(|(project, right)| (project, right.name().to_owned())).collect(),
        }
    }
}

fn describe(local: &Local, roster: Roster) -> LinkSecurity {
    let trust = local.client.trust();
    let now = clock::wall_ns();
    let nodes = roster.nodes.into_iter().map(|(key, node)| ClusterNode {
        local: trust.host_key() == Some(key.as_str()),
        key,
        name: node.name,
        host_id: node.host,
        joined_ns: node.joined_ns,
        expelled_ns: node.expelled_ns,
        removed: false,
        role: "admin",
        grants: BTreeMap::new(),
    });
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_by(|a, b| (&a.name, a.joined_ns).cmp(&(&b.name, b.joined_ns)));
    let password = match roster.password {
        Password::Initial => "initial",
        Password::Changed(_) | Password::Sealed(_) => "changed",
        Password::Disabled => "disabled",
    };
    let open = roster.invitations.into_iter().filter(|(_, invitation)| now < invitation.expires_ns);
    let open = open.map(|(key, invitation)| OpenInvitation { key, role: "admin", expires_ns: invitation.expires_ns });
    let open_invitations: Vec<_> = open.collect();
    LinkSecurity { tls: roster.tls, password, invitations: open_invitations.len() as u64, open_invitations, nodes }
}

#[boxed]
pub async fn status(local: &Local) -> Result<LinkSecurity> {
    let trust = local.client.trust();
    let roster = roster::read(&local.client).await?;
    let clients = if roster.limited.is_empty() { Vec::new() } else { projects::hosts(local).await? };
    let mut state = describe(local, roster);
    if trust.is_limited() {
        state.password = "unknown";
    } else {
        let store = cairn_service::Handle::attach(&local.client, &local.cluster).store();
        let mut known = store.list::<records::KnownHost>(records::KNOWN).await?;
        known.retain(|host| host.value.removed);
        for node in &mut state.nodes {
            node.removed = known.iter().any(|host| host.key[records::KNOWN.len()..] == node.host_id);
        }
    }
    for host in clients {
        match host.state {
            KeyState::Invited(expires) if clock::wall() < expires => {
                let key = host.key.to_string();
                state.open_invitations.push(OpenInvitation { key, role: "client", expires_ns: expires.as_nanos() });
                state.invitations += 1;
            }
            KeyState::Invited(_) => {}
            // A client that has named the key of an administrator must not make that one ambiguous.
            _ if state.nodes.iter().any(|node| HostKey::parse(&node.key) == Some(host.key)) => {}
            _ => state.nodes.push(ClusterNode::of_client(host, trust.host_key())),
        }
    }
    Ok(state)
}

/// Cancels the open invitation whose key starts with `prefix`.
#[boxed]
pub async fn uninvite(local: &Local, prefix: &str) -> Result<LinkSecurity> {
    let unknown = || Error::NotFound(format!("no open invitation has the key `{prefix}`; see `cairn node list`"));
    let open = status(local).await?.open_invitations;
    let mut named = open.iter().filter(|it| prefix.len() >= KEY_PREFIX_MIN && it.key.starts_with(prefix));
    let (Some(invitation), None) = (named.next(), named.next()) else { return Err(unknown()) };
    if invitation.role == "client" {
        projects::call(&local.client, ProjectRequest::Expel { key: projects::host_key(&invitation.key) }).await?;
    } else {
        let change = |roster: &mut Roster| {
            roster.invitations.remove(&invitation.key).ok_or_else(unknown)?;
            let text = format!("the invitation with key {:.16} was cancelled", invitation.key);
            Ok::<_, Error>(event(Severity::Info, "SEC-1006", text))
        };
        roster::update(&local.client, change).await?;
    }
    status(local).await
}

/// The roster, for an operation that changes it.
pub(crate) async fn current(local: &Local) -> Result<Roster> {
    Ok(roster::read(&local.client).await?)
}

pub(crate) fn event(severity: Severity, code: &str, text: impl Into<String>) -> Option<NewEvent> {
    Some(NewEvent { severity, code: code.to_owned(), text: text.into() })
}

/// Requires TLS, or stops requiring it. Each process follows within seconds, and reconnects its plain links.
#[boxed]
pub async fn set_tls(local: &Local, is_on: bool) -> Result<LinkSecurity> {
    current(local).await?;
    let change = |roster: &mut Roster| {
        if roster.tls == is_on {
            return Ok(None);
        }
        if roster.password != Password::Initial {
            let text = "TLS cannot be switched off after the password was changed or disabled";
            return Err(Error::Refused(text.to_owned()));
        }
        if !is_on && !roster.limited.is_empty() {
            return Err(Error::Refused("TLS cannot be switched off after a client host was invited".to_owned()));
        }
        roster.tls = is_on;
        roster.generation += 1;
        let (severity, word) = if is_on { (Severity::Info, "on") } else { (Severity::Warning, "off") };
        Ok(event(severity, "SEC-1004", format!("TLS between nodes was switched {word}")))
    };
    Ok(describe(local, roster::update(&local.client, change).await?))
}

/// The keys of the servers at these addresses, for those that answer.
pub(crate) async fn keys_of<T>(servers: Vec<(T, SocketAddr)>) -> Vec<(T, Fingerprint)> {
    let ask = async |(server, addr): (T, SocketAddr)| {
        Some((server, tokio::time::timeout(PROBE_TIMEOUT, key_at(addr)).await.ok()?.ok()?))
    };
    futures::stream::iter(servers).map(ask).buffered(PROBES_MAX).filter_map(async |found| found).collect().await
}

/// Refuses to retire the password while a running process depends on it. Returns the keys of the running servers.
async fn check_password_is_unneeded(local: &Local, force: bool) -> Result<Vec<(String, Fingerprint)>> {
    let roster = current(local).await?;
    require_tls(&roster)?;
    if !local.client.trust().host_key().is_some_and(|key| roster.is_member(key)) {
        let text = "this process has no registered host key and would be locked out; run it as root, after `node auth`";
        return Err(Error::Refused(text.to_owned()));
    }
    let (mds, cs) = cluster::topology(&local.client).await?;
    let cs =
        cs.iter().filter(|server| server.state != CsState::Dropped).map(|server| (server.cs.to_string(), server.addr));
    let servers = keys_of(mds.iter().map(|server| (server.mds.to_string(), server.addr)).chain(cs).collect()).await;
    match servers.iter().find(|(_, key)| !force && !roster.nodes.contains_key(key)) {
        Some((server, _)) => Err(Error::Refused(format!(
            "the host of {server} has not registered its key and would be locked out; run `cairn stat` there as root, \
             restart {server}, and try again"
        ))),
        None => Ok(servers),
    }
}

pub(crate) fn require_tls(roster: &Roster) -> Result<()> {
    let refusal = || Error::Refused("this needs TLS between nodes; run `cairn node tls on` first".to_owned());
    roster.tls.then_some(()).ok_or_else(refusal)
}

fn retired_hash(key: &ClusterKey) -> String {
    key.bound_to(b"retired").to_hex()
}

/// Every host has had the key of the outgoing password, so it must never become valid again.
fn retire_password(local: &Local, roster: &mut Roster) {
    let trust = local.client.trust();
    // Later it might be too late for that, and secrets could not be wrapped.
    roster.create_secret(trust.cluster_key());
    let old = roster.password_key(trust.cluster_key());
    roster.password = Password::Disabled;
    roster.retired.extend(old.as_ref().map(retired_hash));
    roster.generation += 1;
}

/// From now on new hosts need an invitation. Hosts that have joined are not affected.
#[boxed]
pub async fn disable_password(local: &Local) -> Result<LinkSecurity> {
    check_password_is_unneeded(local, false).await?;
    let change = |roster: &mut Roster| {
        require_tls(roster)?;
        if roster.password == Password::Disabled {
            return Ok(None);
        }
        retire_password(local, roster);
        Ok::<_, Error>(event(Severity::Info, "SEC-1003", "the cluster password was disabled"))
    };
    Ok(describe(local, roster::update(&local.client, change).await?))
}

/// Lists this host, which is a clone, as `node`. Returns true if it has the key of the original, and so must use the
/// new `key` from now on.
#[boxed]
pub async fn separate_clone(client: &LocalClient, key: &str, node: &Node) -> Result<bool> {
    let trust = client.trust();
    let mut is_shared = true;
    let own = trust.host_key().unwrap_or_default();
    let change = |roster: &mut Roster| {
        // An interrupted attempt has done this.
        if roster.nodes.get(own).is_some_and(|own| own.host == node.host) {
            is_shared = false;
            return Ok(None);
        }
        // A clone that joined by itself has a key of its own already.
        let first = roster.nodes.get(own).and_then(|own| {
            let same_id =
                roster.nodes.iter().filter(|(_, listed)| listed.host == own.host && listed.expelled_ns.is_none());
            same_id.min_by_key(|(_, listed)| listed.joined_ns).map(|(key, _)| key.clone())
        });
        is_shared = first.is_none_or(|first| first == own);
        if is_shared {
            return Ok::<_, Error>(roster::register(roster, key, node));
        }
        if let Some(listed) = roster.nodes.get_mut(own) {
            listed.host.clone_from(&node.host);
        }
        Ok(None)
    };
    roster::update(client, change).await?;
    Ok(is_shared)
}

/// The host with this name, host id or start of its key. An expelled one is found only by its key.
#[boxed]
pub async fn find(local: &Local, name: &str) -> Result<ClusterNode> {
    let is_match = |node: &ClusterNode| {
        (name.len() >= KEY_PREFIX_MIN && node.key.starts_with(name))
            || (node.expelled_ns.is_none() && (node.name == name || node.host_id == name))
    };
    let mut found: Vec<_> = status(local).await?.nodes.into_iter().filter(is_match).collect();
    // A client chooses its name, and may choose the key of another host.
    if found.iter().any(|node| node.key == name) {
        found.retain(|node| node.key == name);
    }
    match found.len() {
        0 => Err(Error::NotFound(format!("no host `{name}` has joined; see `cairn node list`"))),
        1 => Ok(found.remove(0)),
        count => Err(Error::Invalid(format!("`{name}` names {count} hosts; give a key from `cairn node list`"))),
    }
}

/// Locks a host out, and deletes the tokens made there. It also disables the password and cancels the invitations,
/// since the host may know them.
/// Without `force`, a host that runs a server of the cluster is refused.
#[boxed]
pub async fn expel(local: &Local, node: &ClusterNode, force: bool) -> Result<LinkSecurity> {
    if node.expelled_ns.is_some() {
        tokens::delete_made_on(&crate::keys::store(local), &node.key).await?;
        return status(local).await;
    }
    if node.local {
        return Err(Error::Refused("a host cannot expel itself; do it from another one".to_owned()));
    }
    if let Some(key) = node.limited_key() {
        // It knows nothing of the password.
        projects::call(&local.client, ProjectRequest::Expel { key }).await?;
        projects::await_enforcement(local, key).await?;
        return status(local).await;
    }
    let servers = check_password_is_unneeded(local, force).await?;
    let own: Vec<&str> = servers.iter().filter(|(_, key)| *key == node.key).map(|(name, _)| name.as_str()).collect();
    if !own.is_empty() && !force {
        return Err(Error::Refused(format!(
            "host {} runs {}; remove its servers first with `cairn node delete`, or cut them off with --force",
            node.name,
            own.join(", ")
        )));
    }
    let mds = |(name, _): &&(String, Fingerprint)| name.starts_with("MDS");
    let left = servers.iter().filter(mds).filter(|(_, key)| *key != node.key).count();
    let all = cluster::topology(&local.client).await?.0.iter().filter(|server| server.voter).count();
    if left < servers.iter().filter(mds).count() && 2 * left <= all {
        let text = format!("without host {}, the metadata servers would lose their majority", node.name);
        return Err(Error::Refused(text));
    }
    let change = |roster: &mut Roster| {
        require_tls(roster)?;
        roster.nodes.entry(node.key.clone()).and_modify(|listed| listed.expelled_ns = Some(clock::wall_ns()));
        retire_password(local, roster);
        roster.invitations.clear();
        let text = format!("host {} with key {:.16} was expelled, and the password is disabled", node.name, node.key);
        Ok::<_, Error>(event(Severity::Warning, "SEC-1002", text))
    };
    let roster = roster::update(&local.client, change).await?;
    projects::replace_secrets(local).await.map_err(|error| Error::Partial(error.into()))?;
    tokens::delete_made_on(&crate::keys::store(local), &node.key)
        .await
        .map_err(|error| Error::Partial(error.into()))?;
    Ok(describe(local, roster))
}
