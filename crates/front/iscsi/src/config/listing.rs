//! Targets as users see them: the configuration joined with the volumes and with what the gateways report.

use super::records::{GATEWAYS, GatewayStatus, Lun, TARGETS, Target};
use super::targets::find_volume;
use super::{ChapHash, Configuration, Scope, SectorFormat, SessionInfo, not_found, read_all};
use cairn_macros::boxed;
use cairn_service::{Error, Handle, Local, Store};
use cairn_target::Port;
use cairn_types::VolumeId;
use cairn_wire::mds::MdsError;
use futures::future::try_join_all;
use serde::Serialize;
use std::net::SocketAddr;
use std::time::Duration;
use utoipa::ToSchema;

/// The used space of a volume is left out if counting it takes longer.
const SPACE_WAIT: Duration = Duration::from_secs(3);

/// Whether a target is offered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = IscsiTargetStatus)]
#[serde(rename_all = "snake_case")]
pub enum TargetStatus {
    /// It is started, and a gateway offers it.
    Running,
    /// It is started, but no gateway runs on its portals.
    NoGateway,
    /// It is stopped.
    Stopped,
}

/// An address of a gateway.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = IscsiPortal)]
pub struct PortalInfo {
    /// The number of the gateway, which is also its portal group tag.
    pub gateway: u16,
    /// Its host.
    pub host: String,
    /// The address that it listens on.
    pub address: String,
    /// It is running.
    pub up: bool,
}

/// A LUN.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = IscsiLun)]
pub struct LunInfo {
    /// Its number.
    pub lun: u8,
    /// The id of its volume.
    pub volume_id: u64,
    /// The name of its volume; none if that was deleted.
    pub volume: Option<String>,
    /// Its size in bytes.
    pub size: Option<u64>,
    /// Bytes of data, before redundancy. Counted only when a single target is asked for.
    pub used: Option<u64>,
    /// Its sector size.
    pub sector_size: SectorFormat,
    /// Writes are refused.
    pub read_only: bool,
    /// Initiators can use it through every running gateway.
    pub online: bool,
    /// Why a gateway cannot open the volume.
    pub error: Option<String>,
}

/// A target.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = IscsiTarget)]
pub struct TargetInfo {
    /// Its short name.
    pub name: String,
    /// Its iSCSI name.
    pub iqn: String,
    /// Whether it is offered.
    pub status: TargetStatus,
    /// The gateway IP addresses to which it is restricted; empty for all.
    pub portals: Vec<String>,
    /// Where gateways offer it.
    pub addresses: Vec<PortalInfo>,
    /// The CHAP accounts that it accepts; none if it does not require CHAP.
    pub users: Option<Vec<String>>,
    /// The hashes that CHAP may use.
    pub chap: ChapHash,
    /// Its allow-list; none if it has none.
    pub allow: Option<Vec<String>>,
    /// It is offered beyond loopback even without CHAP or an allow-list.
    pub insecure_allow_any: bool,
    /// It has no access rules, so it is offered only on loopback.
    pub loopback_only: bool,
    /// Its LUNs, by number.
    pub luns: Vec<LunInfo>,
    /// The connected initiators.
    pub sessions: Vec<SessionInfo>,
}

/// All targets, by name.
#[boxed]
pub async fn targets(handle: &Handle) -> Result<Vec<TargetInfo>, Error> {
    let config = Configuration::read(&handle.store(), Scope::All).await?;
    let gateways = Gateways::load(handle).await?;
    try_join_all(config.targets.values().map(|target| gateways.describe(handle, target))).await
}

/// One target. With `count_space`, the used space of its LUNs is counted, which asks the chunk servers.
#[boxed]
pub async fn target(handle: &Handle, name: &str, count_space: bool) -> Result<TargetInfo, Error> {
    let mut config = Configuration::read(&handle.store(), Scope::Target(name)).await?;
    let mut info = Gateways::load(handle).await?.describe(handle, config.target(name)?).await?;
    if count_space {
        let counts: Vec<_> = info.luns.iter().map(|lun| used_space(handle, VolumeId(lun.volume_id))).collect();
        info.luns.iter_mut().zip(try_join_all(counts).await?).for_each(|(lun, used)| lun.used = used);
    }
    Ok(info)
}

/// The names of the started targets that no running gateway offers.
#[boxed]
pub async fn unserved(store: &Store) -> Result<Vec<String>, Error> {
    let targets = read_all::<Target>(store, TARGETS).await?;
    let ports = cairn_target::ports(store, crate::PROTOCOL).await?;
    let addresses: Vec<SocketAddr> =
        ports.into_iter().filter(|port| port.is_up).flat_map(|port| port.portals).collect();
    let is_unserved = |target: &Target| target.started && !addresses.iter().any(|it| target.is_offered_on(it));
    Ok(targets.into_values().filter(is_unserved).map(|target| target.name).collect())
}

#[boxed]
pub async fn lun(handle: &Handle, name: &str, number: u8) -> Result<LunInfo, Error> {
    let TargetInfo { name, luns, .. } = target(handle, name, false).await?;
    luns.into_iter().find(|it| it.lun == number).ok_or_else(|| not_found(format!("LUN {number} of target {name}")))
}

async fn used_space(handle: &Handle, volume: VolumeId) -> Result<Option<u64>, Error> {
    let count = async move |local: Local| {
        let space = local.cluster.within(SPACE_WAIT, local.cluster.space(volume)).await.and_then(Result::ok);
        Ok(space.map(|space| space.volume.exclusive + space.volume.shared))
    };
    handle.run(count).await
}

struct Gateways {
    ports: Vec<Port>,
    reports: Vec<GatewayStatus>,
}

impl Gateways {
    async fn load(handle: &Handle) -> Result<Self, Error> {
        let store = handle.store();
        let ports = cairn_target::ports_in_service(&store, crate::PROTOCOL).await?;
        Ok(Self { ports, reports: read_all(&store, GATEWAYS).await?.into_values().collect() })
    }

    async fn describe(&self, handle: &Handle, target: &Target) -> Result<TargetInfo, Error> {
        let mut addresses = Vec::new();
        for (port, address) in self.ports.iter().flat_map(|port| port.portals.iter().map(move |it| (port, it))) {
            if target.is_offered_on(address) {
                let host = port.host.clone();
                let address = address.to_string();
                addresses.push(PortalInfo { gateway: port.id, host, address, up: port.is_up });
            }
        }
        let status = match (target.started, addresses.iter().any(|address| address.up)) {
            (false, _) => TargetStatus::Stopped,
            (true, false) => TargetStatus::NoGateway,
            (true, true) => TargetStatus::Running,
        };
        let luns = try_join_all(target.luns.iter().map(|lun| self.describe_lun(handle, *lun, status))).await?;
        let sessions = self.reports.iter().flat_map(|report| &report.sessions);
        Ok(TargetInfo {
            name: target.name.clone(),
            iqn: target.iqn.clone(),
            status,
            portals: target.portals.iter().map(ToString::to_string).collect(),
            addresses,
            users: target.users.clone(),
            chap: if target.requires_sha256 { ChapHash::Sha256 } else { ChapHash::Any },
            allow: target.allow.as_ref().map(|list| list.iter().map(ToString::to_string).collect()),
            insecure_allow_any: target.insecure_allow_any,
            loopback_only: target.is_loopback_only(),
            luns,
            sessions: sessions.filter(|session| session.target == target.iqn).cloned().collect(),
        })
    }

    async fn describe_lun(&self, handle: &Handle, lun: Lun, status: TargetStatus) -> Result<LunInfo, Error> {
        let volume = match find_volume(handle, lun.volume.to_string()).await {
            Ok(info) => Some(info).filter(|info| info.volume.0 == lun.volume),
            Err(error) if matches!(error.mds(), Some(MdsError::NotFound(_))) => None,
            Err(error) => return Err(error),
        };
        let offline = self.reports.iter().flat_map(|report| &report.offline).find(|it| it.volume == lun.volume);
        Ok(LunInfo {
            lun: lun.lun,
            volume_id: lun.volume,
            size: volume.as_ref().map(|info| info.size),
            used: None,
            sector_size: lun.sector_size,
            read_only: lun.read_only,
            online: status == TargetStatus::Running && offline.is_none() && volume.is_some(),
            error: offline.map(|it| it.reason.clone()),
            volume: volume.map(|info| info.name),
        })
    }
}
