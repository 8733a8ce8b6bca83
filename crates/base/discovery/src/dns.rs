//! SRV and TXT lookups, and zone transfers. Only names below the search domains are asked for.

use crate::{Error, NAMES_MAX, SERVERS_MAX, Settings};
use futures::StreamExt;
use hickory_net::client::{Client, ClientHandle};
use hickory_net::runtime::TokioRuntimeProvider;
use hickory_net::tcp::TcpClientStream;
use hickory_resolver::config::{NameServerConfig, ResolverConfig};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::{Resolver, TokioResolver};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

/// The labels that the zones of Virtuozzo Storage use, so that such zones work unchanged.
const SERVICE: [&str; 2] = ["_pstorage", "_tcp"];
const LIST: &str = "pstorage_clusters";
const DNS_PORT: u16 = 53;
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const TOTAL_TIMEOUT: Duration = Duration::from_secs(15);

struct Dns {
    resolver: TokioResolver,
    nameservers: Vec<SocketAddr>,
    domains: Vec<Name>,
}

/// Runs `work` on a thread of its own, because the caller may be inside another runtime.
fn run<T: Send>(settings: &Settings, work: impl AsyncFnOnce(&Dns) -> Result<T, Error> + Send) -> Result<T, Error> {
    let thread = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::new)?;
        runtime.block_on(async {
            let dns = Dns::new(settings)?;
            let late = |_| Error::new("the name servers did not answer in time");
            tokio::time::timeout(TOTAL_TIMEOUT, work(&dns)).await.map_err(late)?
        })
    };
    std::thread::scope(|scope| scope.spawn(thread).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

impl Dns {
    fn new(settings: &Settings) -> Result<Self, Error> {
        let parse = |domain: &String| Name::from_ascii(domain).map_err(|error| Error(format!("{domain}: {error}")));
        let mut domains = settings.domains.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        let mut nameservers = settings.nameservers.clone();
        if domains.is_empty() || nameservers.is_empty() {
            let unreadable = |error| Error(format!("/etc/resolv.conf: {error}"));
            let (system, _) = hickory_resolver::system_conf::read_system_conf().map_err(unreadable)?;
            if nameservers.is_empty() {
                nameservers.extend(system.name_servers.iter().map(|server| SocketAddr::new(server.ip, DNS_PORT)));
            }
            if domains.is_empty() {
                domains = if system.search.is_empty() { system.domain.into_iter().collect() } else { system.search };
                domains.retain(|domain| !domain.is_root());
            }
        }
        if domains.is_empty() {
            return Err(Error::new("this host has no search domain; set `domains` in discovery.conf"));
        }
        domains.iter_mut().for_each(|domain| domain.set_fqdn(true));
        let server = |addr: &SocketAddr| {
            let mut server = NameServerConfig::udp_and_tcp(addr.ip());
            server.connections.iter_mut().for_each(|connection| connection.port = addr.port());
            server
        };
        let config = ResolverConfig::from_name_servers(nameservers.iter().map(server).collect());
        let mut builder = Resolver::builder_with_config(config, TokioRuntimeProvider::new());
        builder.options_mut().timeout = QUERY_TIMEOUT;
        builder.options_mut().attempts = 1;
        Ok(Self { resolver: builder.build().map_err(Error::new)?, nameservers, domains })
    }

    /// The records of `prefix` in each domain that has some.
    async fn search(&self, prefix: &str, kind: RecordType) -> Result<Vec<Vec<Record>>, Error> {
        let mut found = Vec::new();
        let mut causes = Vec::new();
        for domain in &self.domains {
            let name = Name::from_ascii(prefix).and_then(|name| name.append_domain(domain)).map_err(Error::new)?;
            match self.resolver.lookup(name.clone(), kind).await {
                Ok(lookup) => found.push(lookup.answers().to_vec()),
                Err(error) if error.is_no_records_found() => causes.push(format!("{name} has no {kind} record")),
                Err(error) => causes.push(format!("{name}: {error}")),
            }
        }
        if found.is_empty() { Err(Error(causes.join(", "))) } else { Ok(found) }
    }

    /// A host whose name does not resolve is left out, so that it does not hide the others.
    async fn addresses(&self, hosts: impl Iterator<Item = (Name, u16)>) -> Vec<SocketAddr> {
        let resolve = |(host, port): (Name, u16)| async move {
            let found = self.resolver.lookup_ip(host).await;
            found.map(|ips| ips.iter().map(|ip| SocketAddr::new(ip, port)).collect::<Vec<_>>()).unwrap_or_default()
        };
        futures::future::join_all(hosts.take(SERVERS_MAX).map(resolve)).await.concat()
    }

    /// The cluster names in a zone, from the first server that allows a transfer.
    async fn transfer(&self, zone: &Name) -> Result<BTreeSet<String>, Error> {
        let listed = self.resolver.lookup(zone.clone(), RecordType::NS).await;
        let hosts = listed.iter().flat_map(|lookup| lookup.answers()).filter_map(|record| match &record.data {
            RData::NS(server) => Some((server.0.clone(), DNS_PORT)),
            _ => None,
        });
        let authorities = self.addresses(hosts).await;
        let mut failure = Error::new("no name server is known");
        for server in self.nameservers.iter().chain(&authorities) {
            match transfer_from(*server, zone).await {
                Ok(names) => return Ok(names),
                Err(error) => failure = Error(format!("transfer {zone} from {server}: {error}")),
            }
        }
        Err(failure)
    }
}

async fn transfer_from(server: SocketAddr, zone: &Name) -> Result<BTreeSet<String>, Error> {
    let (connect, sender) = TcpClientStream::new(server, None, Some(QUERY_TIMEOUT), TokioRuntimeProvider::new());
    let (mut client, background) = Client::<TokioRuntimeProvider>::new(connect.await.map_err(Error::new)?, sender);
    tokio::spawn(background);
    let mut responses = client.zone_transfer(zone.clone(), None);
    let mut names = BTreeSet::new();
    let mut is_allowed = false;
    while let Some(response) = responses.next().await {
        let response = response.map_err(Error::new)?;
        is_allowed |= !response.answers.is_empty();
        let services = response.answers.iter().filter(|record| matches!(record.data, RData::SRV(_)));
        names.extend(services.filter_map(|record| cluster_of(&record.name)).take(NAMES_MAX - names.len()));
    }
    if is_allowed { Ok(names) } else { Err(Error::new("the server refused")) }
}

/// Returns `stor1` for `_pstorage._tcp.stor1.example.com`.
fn cluster_of(name: &Name) -> Option<String> {
    let mut labels = name.iter();
    let is_ours = SERVICE.iter().all(|ours| labels.next().is_some_and(|it| it.eq_ignore_ascii_case(ours.as_bytes())));
    String::from_utf8(labels.next().filter(|_| is_ours)?.to_vec()).ok()
}

/// The servers in the SRV records of the first domain that has any, the lowest priority number first.
pub(crate) fn servers(settings: &Settings, cluster: &str) -> Result<Vec<SocketAddr>, Error> {
    run(settings, async |dns| {
        let records = dns.search(&format!("{}.{cluster}", SERVICE.join(".")), RecordType::SRV).await?.swap_remove(0);
        let mut services: Vec<_> = records
            .into_iter()
            .filter_map(|record| if let RData::SRV(service) = record.data { Some(service) } else { None })
            .filter(|service| !service.target.is_root())
            .collect();
        services.sort_by_key(|service| (service.priority, std::cmp::Reverse(service.weight)));
        Ok(dns.addresses(services.into_iter().map(|service| (service.target, service.port))).await)
    })
}

/// The names in the TXT records of all domains.
pub(crate) fn listed_names(settings: &Settings) -> Result<BTreeSet<String>, Error> {
    run(settings, async |dns| {
        let mut names = BTreeSet::new();
        for record in dns.search(LIST, RecordType::TXT).await?.concat() {
            let RData::TXT(text) = record.data else { continue };
            for string in &text.txt_data {
                names.extend(String::from_utf8_lossy(string).split(',').map(|name| name.trim().to_owned()));
            }
        }
        Ok(names)
    })
}

/// The names in the SRV records of all zones that can be transferred.
pub(crate) fn transferred_names(settings: &Settings) -> Result<BTreeSet<String>, Error> {
    run(settings, async |dns| {
        let mut names = BTreeSet::new();
        let mut failure = None;
        for zone in &dns.domains {
            match dns.transfer(zone).await {
                Ok(more) => names.extend(more),
                Err(error) => failure = Some(error),
            }
        }
        failure.filter(|_| names.is_empty()).map_or(Ok(names), Err)
    })
}
