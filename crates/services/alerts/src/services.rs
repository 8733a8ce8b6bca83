//! The gateways and TLS listeners that a cluster has had, and which of them run. Format: `docs/formats/alerts.md`.
//!
//! iSCSI and NVMe/TCP gateways are known by their ports, and use [`PortStart`]. Every other service calls [`announce`].

mod ca_file;
mod port_start;
mod successor;

pub use ca_file::CaFile;
pub use port_start::PortStart;

use crate::records::{Presence, by_name};
use cairn_admin::nodes::records::{self as hosts, KnownHost, Renames};
use cairn_macros::boxed;
pub(crate) use cairn_records::ports::Forgotten;
use cairn_records::ports::PortRecord;
use cairn_service::{Backoff, Batch, Changes, Duty, Error, Record, Store};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::time::Duration;
use successor::{Known, Successor};

const KNOWN: &str = "alerts/services/known/";
const UP: &str = "alerts/services/up/";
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
    /// The last certificate of its chain as PEM, if that is self-signed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root: Option<String>,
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

/// A service as it is stored.
#[derive(Serialize, Deserialize)]
pub(crate) struct Registration {
    #[serde(flatten)]
    service: Service,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    host_id: Option<String>,
}

/// A port. The key is that of its [`Forgotten`] mark, and the revision that of its own record.
struct KnownPort {
    known: Known,
    /// It counts as forgotten when it is down.
    is_marked: bool,
    /// Zero if it never had a mark.
    mark_revision: u64,
}

impl Record for Service {}
impl Record for Registration {}

impl Service {
    /// Its name in alerts. An address of the network identifies it on whichever host it is.
    pub(crate) fn name(&self) -> String {
        let ip = self.address.ip().to_canonical();
        let port = self.address.port();
        let place = if self.is_named_by_host() { format!("{}.{ip}", self.host) } else { ip.to_string() };
        crate::alert::typable(&format!("{}.{place}-{port}", self.kind))
    }

    fn is_named_by_host(&self) -> bool {
        let ip = self.address.ip().to_canonical();
        ip.is_unspecified() || ip.is_loopback()
    }

    pub(crate) fn is_touched(changes: &Changes) -> bool {
        changes.touches("alerts/services/")
            || changes.touches(cairn_records::ports::PREFIX)
            || changes.touches(hosts::RENAMES)
    }

    /// All services that were not forgotten, by name.
    pub(crate) async fn list(store: &Store) -> Result<Vec<Self>, Error> {
        let (mut all, up) = tokio::try_join!(by_name::<Self>(store, KNOWN), by_name::<Presence>(store, UP))?;
        all.iter_mut().for_each(|(name, service)| service.is_up = up.contains_key(name));
        for Known { service, .. } in ports(store).await? {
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
        let own = ports(store).await?.into_iter().filter(|port| port.service.name() == name);
        let batch =
            own.fold(batch, |batch, port| batch.put(port.key, &Forgotten { revision: port.revision, address: None }));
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

/// Each port that is not forgotten.
async fn ports(store: &Store) -> Result<Vec<Known>, Error> {
    let mut all = Vec::new();
    for kind in PORT_PROTOCOLS {
        let ports = ports_of(store, kind).await?.into_iter();
        all.extend(ports.filter(|port| port.known.service.is_up || !port.is_marked).map(|port| port.known));
    }
    Ok(all)
}

async fn ports_of(store: &Store, kind: &str) -> Result<Vec<KnownPort>, Error> {
    let marks = store.list::<Forgotten>(&Forgotten::prefix(kind)).await?;
    let records = store.list::<PortRecord>(&cairn_records::ports::known_prefix(kind)).await?;
    let describe = |port: cairn_target::Port| {
        let key = Forgotten::key(kind, port.id);
        let address = *port.portals.first()?;
        let record = records.iter().find(|it| it.value.id == port.id);
        let mark = marks.iter().find(|it| it.key == key);
        let revision = record.map_or(0, |it| it.revision);
        let host_id = record.map(|it| it.value.host_id.clone());
        let service = Service { kind: kind.to_owned(), host: port.host, address, certificate: None, is_up: port.is_up };
        Some(KnownPort {
            is_marked: mark.is_some_and(|it| it.value.applies_to(revision, address)),
            mark_revision: mark.map_or(0, |it| it.revision),
            known: Known { key, revision, host_id, service },
        })
    };
    Ok(cairn_target::ports(store, kind).await?.into_iter().filter_map(describe).collect())
}

/// Tells the cluster that this process serves `kind` at `address`, and with which certificate, until it is dropped or
/// the client stops.
#[boxed]
pub async fn announce(store: Store, kind: &str, address: SocketAddr) {
    let host = cairn_client::cluster::host_name();
    let mut announced = None;
    let duty = registration_duty();
    loop {
        let earliest = cairn_reload::certificates_in_use().into_iter().min_by_key(|it| it.expires);
        let certificate = earliest.map(|it| ServedCertificate {
            path: it.path.display().to_string(),
            expires: it.expires,
            root: it.root,
        });
        let service = Service { kind: kind.to_owned(), host: host.clone(), address, certificate, is_up: true };
        match duty.step(register(&store, &service, announced.as_ref())).await {
            Ok(()) => announced = Some(service),
            Err(Error::Stopped) => return,
            Err(Error::Conflict { .. }) => continue,
            Err(error) => drop(duty.note_failure("", &error)),
        }
        tokio::time::sleep(PERIOD).await;
    }
}

fn registration_duty() -> Duty {
    Duty::new("registration", "could not register this service for alerts", Backoff::fixed(PERIOD))
}

/// The first registration of a process deletes the records of its predecessor. If that runs after all, as on the
/// original of a cloned host, it misses them and registers again.
async fn register(store: &Store, service: &Service, announced: Option<&Service>) -> Result<(), Error> {
    let name = service.name();
    if announced == Some(service) && store.get::<Presence>(&format!("{UP}{name}")).await?.is_some() {
        return Ok(());
    }
    let host_id = cairn_client::cluster::host_id().ok().map(|id| id.to_string());
    let own = Registration { service: service.clone(), host_id };
    let mut batch = Batch::new().put(format!("{KNOWN}{name}"), &own).put_ephemeral(format!("{UP}{name}"), &Presence {});
    if announced.is_none() {
        let known = registered(store).await?;
        if let Some(old) = (Successor { service, host_id: own.host_id.as_deref() }).predecessor(&known) {
            batch = batch.expect(&old.key, old.revision).delete(&old.key).delete(old.key.replacen(KNOWN, UP, 1));
        }
    }
    store.commit(batch).await.map(drop)
}

async fn registered(store: &Store) -> Result<Vec<Known>, Error> {
    let (all, up) = tokio::try_join!(store.list::<Registration>(KNOWN), by_name::<Presence>(store, UP))?;
    let known = all.into_iter().map(|it| {
        let service = Service { is_up: up.contains_key(&it.key[KNOWN.len()..]), ..it.value.service };
        Known { key: it.key, revision: it.revision, host_id: it.value.host_id, service }
    });
    Ok(known.collect())
}
