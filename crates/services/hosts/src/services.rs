//! Which services are to run on which hosts. The cluster keeps the wish, and each host's agent makes it so.

mod certificate;
pub(crate) mod runner;

use crate::inventory::{Host, Inventory};
use crate::network;
use crate::{Error, Result};
use cairn_macros::boxed;
use cairn_records::hardening::{Hardening, UnsafeSetting};
use cairn_service::{Batch, Local, Record, Store};
use cairn_types::NameRule;
use cairn_wire::mds::Severity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The key of a wish is this prefix, the id of the host, a slash and the kind.
pub(crate) const PREFIX: &str = "hosts/services/";
/// Most hosts in one change, which is one transaction.
const HOSTS_MAX: usize = 200;
const DOMAINS_MAX: usize = 16;
const TEXT_SIZE_MAX: usize = 255;

/// A service that can be placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = ServiceKind)]
pub enum Kind {
    /// The management service, with the console and the API.
    Console,
    /// An S3 gateway.
    S3,
    /// An iSCSI gateway.
    Iscsi,
    /// An NVMe/TCP gateway.
    Nvme,
    /// An NFS server.
    Nfs,
    /// A bridge to other clusters.
    Bridge,
}

impl Kind {
    pub const ALL: [Self; 6] = [Self::Console, Self::S3, Self::Iscsi, Self::Nvme, Self::Nfs, Self::Bridge];

    /// Its name, the template of its unit, and its default port.
    fn facts(self) -> (&'static str, &'static str, u16) {
        match self {
            Self::Console => ("console", "mgmt", 2580),
            Self::S3 => ("s3", "s3", 9000),
            Self::Iscsi => ("iscsi", "iscsi", 3260),
            Self::Nvme => ("nvme", "nvme", 4420),
            Self::Nfs => ("nfs", "nfs", 2049),
            Self::Bridge => ("bridge", "bridge", 2590),
        }
    }

    /// The name of its unit's template, which is also its name in alerts.
    pub fn template(self) -> &'static str {
        self.facts().1
    }

    /// The name of its unit for a cluster.
    pub fn unit(self, cluster: &str) -> String {
        format!("cairn-{}@{cluster}.service", self.facts().1)
    }
}

impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.facts().0)
    }
}

impl std::str::FromStr for Kind {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let found = Self::ALL.into_iter().find(|it| [it.facts().0, it.facts().1].contains(&&*text.to_lowercase()));
        found.ok_or_else(|| Error::Invalid("the services are console, s3, iscsi, nvme, nfs and bridge".to_owned()))
    }
}

/// How a service is to run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(as = ServiceOptions)]
pub struct Options {
    /// The address to listen on, or a network in which each host has one. Default: the host's address in the cluster.
    pub listen: Option<String>,
    /// The port. Default: the usual one of the service.
    pub port: Option<u16>,
    /// For S3: HTTPS with a generated certificate. Beyond loopback it is on unless it is set to false. The console
    /// always has HTTPS.
    pub tls: bool,
    /// For the console and S3: the path of a certificate chain on each host, instead of a generated one.
    pub tls_cert: Option<String>,
    /// The path of its key.
    pub tls_key: Option<String>,
    /// For S3: also serves each bucket as `BUCKET.DOMAIN`.
    pub domains: Vec<String>,
    /// For iSCSI, NVMe/TCP and NFS: a group of each host whose members may use exports that have no secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow_group: Option<String>,
}

impl Record for Options {}

impl Options {
    /// True for S3 without TLS, unless only a proxy on the same host can reach it.
    pub fn exposes_http(&self, kind: Kind) -> bool {
        let address = self.listen.as_ref().and_then(|text| network::parse(text).ok()?.single());
        kind == Kind::S3 && !self.tls && self.tls_cert.is_none() && !address.is_some_and(|ip| ip.is_loopback())
    }

    /// The agent checks them again, because they become the arguments of a process.
    fn check(&self, kind: Kind) -> Result<()> {
        let invalid = |text: String| Err(Error::Invalid(text));
        self.listen.as_deref().map(network::parse).transpose()?;
        let is_word = |text: &str, others| NameRule::new(TEXT_SIZE_MAX, others).with_any_start().allows(text);
        let mut paths = self.tls_cert.iter().chain(&self.tls_key);
        if let Some(path) = paths.find(|path| !path.starts_with('/') || !is_word(path, "/._-+@")) {
            return invalid(format!("`{path}` is not an absolute path of letters, digits and `/._-+@`"));
        }
        if let Some(domain) = self.domains.iter().find(|it| !it.split('.').all(|label| is_word(label, "-"))) {
            return invalid(format!("`{domain}` is not a host name"));
        }
        if self.port == Some(0) || self.domains.len() > DOMAINS_MAX {
            return invalid(format!("a service has a port from 1 to 65535, and at most {DOMAINS_MAX} domains"));
        }
        if self.tls_cert.is_some() != self.tls_key.is_some() {
            return invalid("give both a certificate and its key".to_owned());
        }
        if (self.tls || self.tls_cert.is_some()) && !matches!(kind, Kind::Console | Kind::S3) {
            return invalid(format!("{kind} takes no certificate; only console and s3 do"));
        }
        if let Some(group) = self.allow_group.as_ref().filter(|group| !is_word(group, "._-@")) {
            return invalid(format!("`{group}` is not the name of a group"));
        }
        if self.allow_group.is_some() && !matches!(kind, Kind::Iscsi | Kind::Nvme | Kind::Nfs) {
            return invalid(format!("{kind} takes no group; only iscsi, nvme and nfs do"));
        }
        if !self.domains.is_empty() && kind != Kind::S3 {
            return invalid(format!("{kind} takes no domain; only s3 does"));
        }
        Ok(())
    }
}

/// The state of a service on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = ServiceState)]
pub enum State {
    /// It accepts connections.
    Running,
    /// The agent has yet to see it do so.
    Starting,
    /// It cannot run; the detail says why.
    Failed,
    /// It runs from a unit that an administrator has set up, which the agent leaves alone.
    Manual,
    /// The cluster is stopped.
    Stopped,
    /// It is no longer wanted, and the agent has yet to stop it.
    Removing,
    /// No agent runs on the host.
    #[serde(other)]
    Unknown,
}

impl State {
    pub const ALL: [Self; 7] =
        [Self::Running, Self::Starting, Self::Failed, Self::Manual, Self::Stopped, Self::Removing, Self::Unknown];

    pub fn word(self) -> &'static str {
        ["running", "starting", "failed", "manual", "stopped", "removing", "unknown"][self as usize]
    }
}

/// What an agent says of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The revision of the wish that it is about.
    pub revision: u64,
    pub state: State,
    pub endpoint: Option<String>,
    /// Why it is in that state.
    pub detail: Option<String>,
}

/// One service on one host.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = PlacedService)]
pub struct Placed {
    /// The service.
    pub service: Kind,
    /// The name of the host.
    pub host: String,
    /// Its id.
    pub host_id: String,
    /// The state.
    pub state: State,
    /// Its address, or its URL.
    pub endpoint: Option<String>,
    /// Why it is in that state.
    pub detail: Option<String>,
    /// What was asked for.
    pub options: Options,
}

fn key(host_id: &str, kind: Kind) -> String {
    format!("{PREFIX}{host_id}/{kind}")
}

/// The stored desired state of a service on a host.
pub(crate) struct Wish {
    pub host_id: String,
    pub kind: Kind,
    pub options: Options,
    pub revision: u64,
}

/// The wishes for one host, or for all. Those for services of later releases are left out.
pub(crate) async fn wishes(store: &Store, host_id: Option<&str>) -> Result<Vec<Wish>> {
    let stored = store.list::<Options>(&host_id.map_or(PREFIX.to_owned(), |id| format!("{PREFIX}{id}/"))).await?;
    let wish = |it: cairn_service::Stored<Options>| {
        let (host_id, kind) = it.key[PREFIX.len()..].split_once('/')?;
        Some(Wish { host_id: host_id.to_owned(), kind: kind.parse().ok()?, options: it.value, revision: it.revision })
    };
    Ok(stored.into_iter().filter_map(wish).collect())
}

/// All placed services, by kind and host.
#[boxed]
pub async fn list(local: &Local, inventory: &Inventory) -> Result<Vec<Placed>> {
    let wishes = wishes(&crate::store(local), None).await?;
    let mut all = Vec::new();
    for Wish { host_id, kind, options, revision } in wishes {
        let host = inventory.get(&host_id);
        let agent = host.and_then(|host| host.agents.iter().max_by_key(|agent| agent.has_units));
        let report = agent.and_then(|agent| agent.services.get(&kind.to_string())).filter(|it| it.revision == revision);
        let (state, endpoint, detail) = match (agent, report.cloned()) {
            (_, Some(report)) => (report.state, report.endpoint, report.detail),
            (Some(_), None) => (State::Starting, None, None),
            (None, None) => (State::Unknown, None, Some("no agent of this release runs on the host".to_owned())),
        };
        let host = host.map_or(host_id.clone(), |host| host.name.clone());
        all.push(Placed { service: kind, host, host_id, state, endpoint, detail, options });
    }
    for (host, agent) in inventory.hosts.iter().flat_map(|host| host.agents.iter().map(move |agent| (host, agent))) {
        for (service, report) in agent.services.iter().filter_map(|(kind, it)| Some((kind.parse().ok()?, it.clone()))) {
            if !all.iter().any(|it| it.host_id == host.id && it.service == service) {
                let Report { endpoint, detail, .. } = report;
                let host_id = host.id.clone();
                let host = host.name.clone();
                let state = State::Removing;
                let options = Options::default();
                all.push(Placed { service, host, host_id, state, endpoint, detail, options });
            }
        }
    }
    all.sort_by(|a, b| (a.service, &a.host).cmp(&(b.service, &b.host)));
    Ok(all)
}

/// The hosts with these names, addresses or ids. `all` stands for each that has an agent, even one that is not running.
fn choose<'a>(inventory: &'a Inventory, words: &[String]) -> Result<Vec<&'a Host>> {
    let mut hosts = Vec::new();
    for word in words {
        match inventory.find(word) {
            Err(Error::NotFound(_)) if word == "all" => {
                hosts.extend(inventory.members().filter(|host| host.has_had_units || !host.agents.is_empty()));
            }
            Ok(host) if host.is_removed || host.id.is_empty() => {
                return Err(Error::Refused(format!(
                    "{word} is not a host of this cluster; run `cairn node join` there"
                )));
            }
            found => hosts.push(found?),
        }
    }
    hosts.sort_by_key(|host| (&host.name, &host.id));
    hosts.dedup_by_key(|host| host.id.clone());
    match hosts.len() {
        1..=HOSTS_MAX => Ok(hosts),
        0 if !words.is_empty() => {
            Err(Error::Invalid("no host has an agent that runs; start one, or name the hosts".to_owned()))
        }
        _ => Err(Error::Invalid(format!("name 1 to {HOSTS_MAX} hosts"))),
    }
}

/// The names of the hosts that an `all` among `words` did not cover. `chosen` has the ids that [`add`] returned.
pub fn left_out(inventory: &Inventory, words: &[String], chosen: &[String]) -> Vec<String> {
    if !words.iter().any(|word| word == "all") || inventory.find("all").is_ok() {
        return Vec::new();
    }
    inventory.members().filter(|host| !chosen.contains(&host.id)).map(|host| host.name.clone()).collect()
}

async fn commit(local: &Local, batch: Batch, text: String) -> Result<()> {
    let text: String = text.chars().take(TEXT_SIZE_MAX).collect();
    crate::store(local).commit(batch.event(Severity::Info, "HST-1001", text)).await?;
    Ok(())
}

/// The ids of the hosts that these names, addresses, ids or `all` stand for.
#[boxed]
pub async fn host_ids(local: &Local, hosts: &[String]) -> Result<Vec<String>> {
    Ok(choose(&Inventory::read(local).await?, hosts)?.iter().map(|host| host.id.clone()).collect())
}

/// Places a service on hosts. `change` makes its options on each from the present ones. Returns the ids of the hosts.
#[boxed]
pub async fn add(
    local: &Local,
    kind: Kind,
    hosts: &[String],
    change: &dyn Fn(Options) -> Result<Options>,
) -> Result<Vec<String>> {
    let store = crate::store(local);
    let inventory = Inventory::read(local).await?;
    let hosts = choose(&inventory, hosts)?;
    let named = change(Options::default()).ok().and_then(|options| network::parse(&options.listen?).ok()?.single());
    if let Some(ip) = named.filter(|ip| hosts.len() > 1 && !ip.is_unspecified() && !ip.is_loopback()) {
        return Err(Error::Invalid(format!("only one host can listen on {ip}; give its network, such as {ip}/24")));
    }
    let present = wishes(&store, None).await?;
    let mut batch = Batch::new();
    for host in &hosts {
        let old = present.iter().find(|wish| wish.kind == kind && wish.host_id == host.id);
        let before = old.map(|wish| wish.options.clone()).unwrap_or_default();
        let mut options = change(before.clone())?;
        options.check(kind)?;
        if options.exposes_http(kind) {
            let had_http = old.is_some() && before.exposes_http(kind);
            let asks_for_http = !change(Options { tls: true, ..before })?.tls;
            let is_refused = Hardening::read(&store).await?.refuses(UnsafeSetting::S3_HTTP);
            options.tls = is_refused || !(had_http || asks_for_http);
        }
        batch = batch.put(key(&host.id, kind), &options);
    }
    let names: Vec<&str> = hosts.iter().map(|host| host.name.as_str()).collect();
    commit(local, batch, format!("{kind} was placed on {}", names.join(", "))).await?;
    Ok(hosts.iter().map(|host| host.id.clone()).collect())
}

/// Takes a service off these hosts, or without any off all. Returns what was placed there.
#[boxed]
pub async fn remove(local: &Local, kind: Kind, hosts: &[String]) -> Result<Vec<Placed>> {
    let inventory = Inventory::read(local).await?;
    let mut placed = list(local, &inventory).await?;
    placed.retain(|it| it.service == kind);
    if !hosts.is_empty() && hosts != ["all"] {
        let chosen = choose(&inventory, hosts)?;
        placed.retain(|it| chosen.iter().any(|host| host.id == it.host_id));
    }
    for some in placed.chunks(HOSTS_MAX) {
        let batch = some.iter().fold(Batch::new(), |batch, it| batch.delete(key(&it.host_id, kind)));
        let names: Vec<&str> = some.iter().map(|it| it.host.as_str()).collect();
        commit(local, batch, format!("{kind} was taken off {}", names.join(", "))).await?;
    }
    Ok(placed)
}

/// A batch that takes all services off a host, and places them on its heir, if it has one.
pub(crate) async fn hand_over(store: &Store, host_id: &str, heir: Option<&str>) -> Result<Batch> {
    let hand_over = |batch: Batch, wish: &Wish| {
        let batch = batch.delete(key(host_id, wish.kind));
        heir.iter().fold(batch, |batch, heir| batch.put(key(heir, wish.kind), &wish.options))
    };
    Ok(wishes(store, Some(host_id)).await?.iter().fold(Batch::new(), hand_over))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_covers_a_host_whose_agent_has_yet_to_start_and_names_the_others() {
        let joined = ["client", "new", "old"].map(|name| (name.to_owned(), name.to_owned()));
        let enabled = cairn_admin::nodes::records::KnownHost { has_units: true, ..Default::default() };
        let running = crate::agent::AgentStatus { host_id: "old".into(), name: "old".into(), ..Default::default() };
        let stat = crate::fixtures::cluster(Vec::new(), Vec::new());
        let inventory = Inventory::new(stat, joined.into(), vec![("new".to_owned(), enabled)], vec![running]);
        let all = ["all".to_owned()];
        let chosen: Vec<String> = choose(&inventory, &all).unwrap().iter().map(|host| host.id.clone()).collect();
        assert_eq!(chosen, ["new", "old"]);
        assert_eq!(left_out(&inventory, &all, &chosen), ["client"]);
        assert!(left_out(&inventory, &chosen, &chosen).is_empty());
    }

    #[test]
    fn options_that_would_add_arguments_or_do_nothing_are_refused() {
        let check = |kind, json: &str| serde_json::from_str::<Options>(json).unwrap().check(kind);
        check(Kind::S3, r#"{"listen":"10.0.0.0/24","port":443,"tls":true,"domains":["s3.example.com"]}"#).unwrap();
        for (kind, json, cause) in [
            (Kind::S3, r#"{"tls_cert":"/a --insecure","tls_key":"/b"}"#, "absolute path"),
            (Kind::S3, r#"{"tls_cert":"/a","tls_key":"b"}"#, "absolute path"),
            (Kind::S3, r#"{"domains":["a\nLD_PRELOAD=x"]}"#, "not a host name"),
            (Kind::Console, r#"{"tls_cert":"/a"}"#, "both"),
            (Kind::Console, r#"{"listen":"10.0.0.1:80"}"#, "without a port"),
            (Kind::Nfs, r#"{"port":0}"#, "from 1"),
            (Kind::Iscsi, r#"{"tls":true}"#, "no certificate"),
            (Kind::Nvme, r#"{"domains":["a"]}"#, "no domain"),
            (Kind::Nfs, r#"{"allow_group":"kvm --listen"}"#, "name of a group"),
            (Kind::S3, r#"{"allow_group":"kvm"}"#, "no group"),
        ] {
            assert!(check(kind, json).unwrap_err().to_string().contains(cause), "{json}");
        }
        assert!(State::ALL.iter().all(|state| serde_json::json!(state) == state.word()));
    }
}
