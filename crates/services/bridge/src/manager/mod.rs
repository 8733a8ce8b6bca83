//! This cluster's registration with a multi-system manager, and the settings of the witness that the manager runs.

mod protocol;
mod witness;

pub use protocol::{
    ALPN, Call, ClusterSummary, Connection, Down, ManagedCluster, ManagedPair, ManagerKey, ManagerOverview,
    ManagerReply, ManagerRequest, ManagerToken, PIECE_SIZE_MAX, PairReport, PairSide, Question, Receiver, Sender, Up,
    WitnessEvent,
};
pub(crate) use witness::{WitnessLink, WitnessQueue};

use crate::mirror::{self, Mirror};
use crate::peers::Identity;
use crate::site::Site;
use cairn_admin::access::Role;
use cairn_admin::{Error, Result};
use cairn_service::{Batch, Record, Store};
use cairn_wire::mds::Severity;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use utoipa::ToSchema;

/// The key of the registration.
pub const REGISTRATION: &str = "bridge/manager";
/// The port of a manager unless another is given.
pub const PORT_DEFAULT: u16 = 18018;
const CALL_TIME_MAX: Duration = Duration::from_secs(10);

/// The manager of this cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// `HOST:PORT`.
    pub address: String,
    /// The SHA-256 of its public key.
    pub fingerprint: String,
    /// The name of its group of clusters.
    pub group: String,
    /// It decides failovers of this cluster's mirrors.
    pub is_witness_enabled: bool,
}

impl Record for Registration {}

/// A registration to make.
#[derive(Clone, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewRegistration {
    /// `HOST[:PORT]` of the manager. The default port is 18018.
    pub address: String,
    /// The content of the file `join-token` in the manager's directory.
    pub token: String,
    /// The name of this cluster at the manager. The default is its own.
    pub name: Option<String>,
}

/// The manager of this cluster, and what it says.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct ManagerStatus {
    /// Its address; none if this cluster is not registered.
    pub address: Option<String>,
    /// The name of its group of clusters.
    pub group: Option<String>,
    /// True when it is the witness of this cluster's mirrors.
    pub witness_enabled: bool,
    /// Why it does not answer.
    pub error: Option<String>,
    /// Its clusters and replications.
    pub overview: Option<ManagerOverview>,
    /// The mirrors of this cluster.
    pub mirrors: Vec<Mirror>,
}

/// The reply is not of the kind that the request promises.
pub fn unexpected() -> Error {
    Error::Invalid("the multi-system manager gave an unexpected answer".to_owned())
}

/// `HOST:PORT` for `HOST[:PORT]` or `https://HOST[:PORT]`.
pub fn address(text: &str) -> Result<String> {
    let text = text.trim().trim_start_matches("https://").trim_end_matches('/');
    if text.is_empty() || text.len() > 255 || !text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:[]".contains(c)) {
        return Err(Error::Invalid("the address of a manager is HOST or HOST:PORT".to_owned()));
    }
    Ok(match text.rsplit_once(':') {
        _ if text.parse::<std::net::Ipv6Addr>().is_ok() => format!("[{text}]:{PORT_DEFAULT}"),
        Some((_, port)) if !port.ends_with(']') => text.to_owned(),
        _ => format!("{text}:{PORT_DEFAULT}"),
    })
}

impl Registration {
    /// The registration of this cluster, if it has one.
    pub async fn read(store: &Store) -> Result<Option<Self>> {
        Ok(store.get::<Self>(REGISTRATION).await?.map(|stored| stored.value))
    }

    async fn require(store: &Store) -> Result<Self> {
        Self::read(store).await?.ok_or_else(not_registered)
    }

    /// The fingerprint of the witness, if it is enabled.
    pub(crate) async fn witness(store: &Store) -> Result<Option<String>> {
        Ok(Self::read(store).await?.filter(|it| it.is_witness_enabled).map(|it| it.fingerprint))
    }

    /// Connects with the key of this cluster.
    pub async fn connect(&self, site: &Site) -> Result<Connection> {
        let key = Identity::read(&site.store).await?.key_for(protocol::VERSION)?;
        let new_key = "it has a new key; if it has lost its directory, unregister and register again";
        // The group is empty until the manager has accepted the token.
        let mismatch = if self.group.is_empty() { protocol::WRONG_TOKEN } else { new_key };
        Connection::open(&key, &self.address, &self.fingerprint, mismatch).await
    }

    async fn call(&self, site: &Site, request: ManagerRequest) -> Result<ManagerReply> {
        self.connect(site).await?.call(&request, CALL_TIME_MAX).await
    }
}

fn not_registered() -> Error {
    Error::Refused("this cluster is not registered with a manager; see `cairn msm register`".to_owned())
}

/// Registers this cluster. With the same manager again it changes the address.
pub async fn register(site: &Site, new: NewRegistration) -> Result<ManagerStatus> {
    let (address, ManagerToken { fingerprint, secret }) = (address(&new.address)?, ManagerToken::parse(&new.token)?);
    let old = site.store.get::<Registration>(REGISTRATION).await?;
    if let Some(Registration { address, group, .. }) =
        old.as_ref().map(|it| &it.value).filter(|it| it.fingerprint != fingerprint)
    {
        return Err(Error::Refused(format!(
            "this cluster belongs to the manager at {address} (group {group}), and a cluster has one manager; run \
             `cairn msm unregister` first"
        )));
    }
    let is_witness_enabled = old.as_ref().is_some_and(|it| it.value.is_witness_enabled);
    let mut registration = Registration { address, fingerprint, group: String::new(), is_witness_enabled };
    let name = new.name.unwrap_or(site.name().await?);
    let request = ManagerRequest::Register { secret, name, cluster_id: site.id().to_string() };
    let ManagerReply::Registered { group } = registration.call(site, request).await? else { return Err(unexpected()) };
    registration.group = group.chars().take(64).collect();
    let text = format!("this cluster is registered with the manager at {}", registration.address);
    let batch = Batch::new().expect(REGISTRATION, old.map_or(0, |it| it.revision)).put(REGISTRATION, &registration);
    site.store.commit(batch.event(Severity::Info, "MSM-1001", text)).await?;
    status(site).await
}

/// Ends the registration, whether the manager is reachable or not. Returns a note for the user.
pub async fn unregister(site: &Site) -> Result<Option<String>> {
    let registration = Registration::require(&site.store).await?;
    let text = format!("this cluster has left the manager at {}", registration.address);
    site.store.commit(Batch::new().delete(REGISTRATION).event(Severity::Info, "MSM-1001", text)).await?;
    let told = registration.call(site, ManagerRequest::Unregister).await;
    Ok(told.err().map(|error| format!("the manager was not told; see `cairn msm forget`: {error}")))
}

/// The registration, and the manager's overview if it answers.
pub async fn status(site: &Site) -> Result<ManagerStatus> {
    let mirrors = mirror::list(&site.store).await?;
    let Some(registration) = Registration::read(&site.store).await? else {
        return Ok(ManagerStatus { mirrors, ..ManagerStatus::default() });
    };
    let (overview, error) =
        match registration.call(site, ManagerRequest::Ask { secret: None, question: Question::Overview }).await {
            Ok(ManagerReply::Overview(overview)) => (Some(overview), None),
            other => (None, Some(other.err().unwrap_or_else(unexpected).to_string())),
        };
    let Registration { address, group, is_witness_enabled: witness_enabled, .. } = registration;
    Ok(ManagerStatus { address: Some(address), group: Some(group), witness_enabled, error, overview, mirrors })
}

/// Enables or disables automatic failover. A mirror has it when both of its clusters have enabled the same witness.
pub async fn set_witness(site: &Site, is_witness_enabled: bool) -> Result<ManagerStatus> {
    let old = site.store.get::<Registration>(REGISTRATION).await?.ok_or_else(not_registered)?;
    let text = format!("the witness is {}", if is_witness_enabled { "enabled" } else { "disabled" });
    let batch = Batch::new().expect(REGISTRATION, old.revision).event(Severity::Info, "MSM-1001", text);
    site.store.commit(batch.put(REGISTRATION, &Registration { is_witness_enabled, ..old.value })).await?;
    status(site).await
}

/// The log of the witness, oldest first.
pub async fn witness_log(site: &Site) -> Result<Vec<WitnessEvent>> {
    let request = ManagerRequest::Ask { secret: None, question: Question::WitnessLog };
    match Registration::require(&site.store).await?.call(site, request).await? {
        ManagerReply::WitnessLog(log) => Ok(log),
        _ => Err(unexpected()),
    }
}

/// Runs a `cairn` command in this cluster for a user of the manager.
pub async fn command(site: &Site, user: &str, role: Role, mut words: Vec<String>) -> Result<crate::CommandOutput> {
    let quoted: Vec<String> = words.iter().map(cairn_types::text::shell_quote).collect();
    let text: String =
        format!("user {user} of the manager runs: cairn {}", quoted.join(" ")).chars().take(250).collect();
    site.store.commit(Batch::new().event(Severity::Info, "MSM-1002", text)).await?;
    match role {
        Role::Viewer => words.insert(0, "--as-viewer".to_owned()),
        Role::Operator => words.insert(0, "--as-operator".to_owned()),
        Role::Admin => {}
    }
    crate::members::command(site, &site.name().await?, words).await
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_address_gets_the_default_port() {
        let address = |text| super::address(text).ok();
        let expected = ["msm:18018", "msm:1", "[::1]:18018", "[::1]:18018", "[::1]:2"].map(|it| Some(it.to_owned()));
        assert_eq!(["msm", "https://msm:1/", "::1", "[::1]", "[::1]:2"].map(address), expected);
        assert_eq!(["", "a b"].map(address), [None, None]);
    }
}
