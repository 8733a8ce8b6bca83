//! The gateways and TLS listeners that a cluster has had, and which of them run. Format: `docs/formats/alerts.md`.
//!
//! iSCSI and NVMe/TCP gateways are known by their ports. Every other service calls [`announce`].

use crate::records::{Presence, by_name};
use cairn_admin::nodes::records::{self as hosts, KnownHost, Renames};
use cairn_service::{Batch, Changes, Error, Record, Store};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

const KNOWN: &str = "alerts/services/known/";
const UP: &str = "alerts/services/up/";
const FORGOTTEN: &str = "alerts/services/forgotten/";
const PORT_PROTOCOLS: [&str; 2] = ["iscsi", "nvme"];
/// How often a service checks that its record is there and current.
const PERIOD: Duration = Duration::from_secs(5);

/// The certificate that a service presents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedCertificate {
    /// Its file on the service's host.
    pub path: String,
    /// When it expires, in seconds since 1970.
    pub expires: u64,
}

/// A process that listens for clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The command that runs it: `iscsi`, `nvme`, `s3`, `nfs`, `nbd` or `mgmt`.
    pub kind: String,
    /// The name of its host.
    pub host: String,
    /// The first address that it listens on.
    pub address: SocketAddr,
    /// Its certificate, if it has TLS.
    pub certificate: Option<ServedCertificate>,
    /// False once it has stopped, or its session has expired.
    #[serde(skip)]
    pub is_up: bool,
}

/// The revision that the record of a port had when an operator forgot it. A gateway that starts writes a new one.
#[derive(Serialize, Deserialize)]
pub(crate) struct Forgotten {
    revision: u64,
}

impl Record for Service {}
impl Record for Forgotten {}

impl Service {
    /// Its name in alerts. An address of the network identifies it on whichever host it is.
    pub(crate) fn name(&self) -> String {
        let (ip, port) = (self.address.ip().to_canonical(), self.address.port());
        let place = match self.is_named_by_host() {
            true => format!("{}.{ip}", self.host),
            false => ip.to_string(),
        };
        crate::alert::typable(&format!("{}.{place}-{port}", self.kind))
    }

    fn is_named_by_host(&self) -> bool {
        let ip = self.address.ip().to_canonical();
        ip.is_unspecified() || ip.is_loopback()
    }

    pub(crate) fn is_touched(changes: &Changes) -> bool {
        changes.touches("alerts/services/") || changes.touches("ports/") || changes.touches(hosts::RENAMES)
    }

    /// All services that were not forgotten, by name.
    pub(crate) async fn list(store: &Store) -> Result<Vec<Self>, Error> {
        let (mut all, up) = tokio::try_join!(by_name::<Self>(store, KNOWN), by_name::<Presence>(store, UP))?;
        all.iter_mut().for_each(|(name, service)| service.is_up = up.contains_key(name));
        for (_, _, service) in ports(store).await? {
            let is_up = service.is_up;
            if is_up || !all.contains_key(&service.name()) {
                all.insert(service.name(), service);
            }
        }
        with_present_names(store, all.into_values().collect()).await
    }

    /// Forgets a service until it starts again. A port keeps its record, which initiators' path states depend on.
    pub(crate) async fn forget(&self, store: &Store, batch: Batch) -> Result<(), Error> {
        let name = self.name();
        let own = ports(store).await?.into_iter().filter(|(.., service)| service.name() == name);
        let batch = own.fold(batch, |batch, (key, revision, _)| batch.put(key, &Forgotten { revision }));
        store.commit(batch.expect(format!("{UP}{name}"), 0).delete(format!("{KNOWN}{name}"))).await.map(drop)
    }
}

/// A process keeps the name that its host had when it started.
async fn with_present_names(store: &Store, mut services: Vec<Service>) -> Result<Vec<Service>, Error> {
    let Some(renames) = store.get::<Renames>(hosts::RENAMES).await? else { return Ok(services) };
    let known = by_name::<KnownHost>(store, hosts::KNOWN).await?;
    for service in services.iter_mut().filter(|service| !service.is_named_by_host()) {
        // Another host may have taken the name.
        let owner = known.iter().find(|(_, host)| !host.removed && host.address == Some(service.address.ip()));
        let mut candidates = renames.value.0.iter().filter(|(id, _)| owner.is_none_or(|(owner, _)| owner == *id));
        if let Some((_, rename)) = candidates.find(|(_, rename)| rename.former.contains(&service.host)) {
            service.host.clone_from(&rename.name);
        }
    }
    Ok(services)
}

/// Each port that is not forgotten, with the key and the revision that would mark it so.
async fn ports(store: &Store) -> Result<Vec<(String, u64, Service)>, Error> {
    let (forgotten, mut all) = (by_name::<Forgotten>(store, FORGOTTEN).await?, Vec::new());
    for kind in PORT_PROTOCOLS {
        let records = store.list::<Presence>(&format!("ports/{kind}/known/")).await?;
        let id_of = |key: &str| key.rsplit('/').next()?.parse::<u16>().ok();
        let revisions: BTreeMap<_, _> = records.iter().map(|it| (id_of(&it.key), it.revision)).collect();
        for port in cairn_target::ports(store, kind).await? {
            let (name, revision) = (format!("{kind}/{}", port.id), revisions.get(&Some(port.id)).copied().unwrap_or(0));
            let is_forgotten = !port.is_up && forgotten.get(&name).is_some_and(|it| it.revision == revision);
            if let Some(&address) = port.portals.first().filter(|_| !is_forgotten) {
                let (kind, host, is_up) = (kind.to_owned(), port.host, port.is_up);
                all.push((
                    format!("{FORGOTTEN}{name}"),
                    revision,
                    Service { kind, host, address, certificate: None, is_up },
                ));
            }
        }
    }
    Ok(all)
}

/// Tells the cluster that this process serves `kind` at `address`, and with which certificate, until it is dropped or
/// the client stops.
pub async fn announce(store: Store, kind: &str, address: SocketAddr) {
    let (host, mut announced) = (cairn_client::cluster::host_name(), None);
    loop {
        let earliest = cairn_reload::certificates_in_use().into_iter().min_by_key(|it| it.expires);
        let certificate =
            earliest.map(|it| ServedCertificate { path: it.path.display().to_string(), expires: it.expires });
        let service = Service { kind: kind.to_owned(), host: host.clone(), address, certificate, is_up: true };
        match register(&store, &service, announced.as_ref() == Some(&service)).await {
            Ok(()) => announced = Some(service),
            Err(Error::Stopped) => return,
            Err(error) => tracing::debug!("register this service for alerts: {error}"),
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// A service with a new name replaces a stopped one of its kind on its host: that one has changed its address.
async fn register(store: &Store, service: &Service, is_unchanged: bool) -> Result<(), Error> {
    let name = service.name();
    if is_unchanged && store.get::<Presence>(&format!("{UP}{name}")).await?.is_some() {
        return Ok(());
    }
    let (known, up) = tokio::try_join!(by_name::<Service>(store, KNOWN), by_name::<Presence>(store, UP))?;
    let mut batch =
        Batch::new().put(format!("{KNOWN}{name}"), service).put_ephemeral(format!("{UP}{name}"), &Presence {});
    let mut stopped = known.iter().filter(|(other, _)| !known.contains_key(&name) && !up.contains_key(*other));
    if let Some((other, _)) = stopped.find(|(_, it)| (&it.kind, &it.host) == (&service.kind, &service.host)) {
        batch = batch.delete(format!("{KNOWN}{other}"));
    }
    store.commit(batch).await.map(drop)
}
