//! Volumes that are used while they arrive from a source. Design: `docs/design/arrivals.md`.

pub mod nbd;
mod runner;

pub use cairn_layers::arrival::{Place, Source};
pub use cairn_wire::mds::arrivals::{ArrivalInfo, Plan, Remedy};
pub use runner::{Opening, run};

use crate::health::VolumeHealth;
use crate::locks::Mark;
use crate::{Error, Local, Result};
use cairn_env_real::clock::{monotonic, wall};
use cairn_env_real::runtime::{since, sleep};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_service::{Batch, Store};
use cairn_types::{BLOCK_SIZE_U64, Duration, LayerId, VolumeId};
use cairn_wire::mds::ask;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// A new arrival may be without a filler for this long.
const START_TIME_MAX: Duration = Duration::from_secs(10);
/// After the first filler has failed, the others have this long.
const RETRY_TIME: Duration = Duration::from_secs(2);
const START_POLL: Duration = Duration::from_millis(10);
const END_POLL: Duration = Duration::from_millis(200);

/// Where a layer arrives from. Format: `docs/formats/layers.md`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// A read-only export. With `host`, only that host reaches it.
    Nbd { uri: String, host: Option<String> },
    /// A backup, by the path of its manifest.
    Backup { target: String, backup: String },
    /// The last snapshot of a volume that has moved here from the peer `cluster`, as a difference to `base`.
    Peer { cluster: String, fingerprint: String, global_id: String, base: String },
}

impl Origin {
    /// None if a recovery has lost it, or a later release has written it.
    pub fn of(plan: &Plan) -> Option<Self> {
        serde_json::from_str(&plan.source).ok()
    }

    /// The plan of a new arrival.
    pub fn plan(&self, bandwidth_limit: u64) -> Plan {
        let source = serde_json::to_string(self).expect("an origin is JSON");
        Plan { source, bandwidth_limit, remedy: Remedy::Wait }
    }
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Nbd { uri, host: None } => write!(f, "{uri}"),
            Self::Nbd { uri, host: Some(host) } => write!(f, "{uri} on {host}"),
            Self::Backup { target, backup } => write!(f, "backup {backup} on {target}"),
            Self::Peer { cluster, .. } => write!(f, "cluster {cluster}"),
        }
    }
}

/// The state of an arrival.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = ArrivalState)]
pub enum State {
    /// It is being copied.
    #[default]
    Copying,
    /// The copy does not advance, and reads of the rest may wait.
    Waiting,
    /// Its source was given up, and reads of the rest fail.
    GivenUp,
}

impl State {
    /// Its name, as in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Copying => "copying",
            Self::Waiting => "waiting",
            Self::GivenUp => "given_up",
        }
    }

    /// The state at the time `now`.
    pub fn of(ArrivalInfo { arrival, .. }: &ArrivalInfo, now: cairn_types::Timestamp) -> Self {
        let is_unserved = arrival.server.is_none() && now.saturating_since(arrival.created) > START_TIME_MAX;
        match arrival.plan.remedy {
            Remedy::Fail => Self::GivenUp,
            _ if arrival.error.is_some() || is_unserved => Self::Waiting,
            _ => Self::Copying,
        }
    }
}

/// A volume or snapshot whose content is in part still at its source.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct Arrival {
    /// Its id.
    pub id: u64,
    /// `VOLUME`, or `VOLUME@SNAPSHOT`.
    pub name: String,
    /// The id of the volume.
    pub volume_id: u64,
    /// The NBD export, backup or cluster that it comes from; null if a recovery of the metadata has lost that.
    pub source: Option<String>,
    /// Its state.
    pub state: State,
    /// Why it waits.
    pub error: Option<String>,
    /// All bytes below this offset have arrived.
    pub offset: u64,
    /// The offset at which it ends.
    pub size: u64,
    /// Bytes of data that have arrived.
    pub done_bytes: u64,
    /// Bytes of data in all; null until they are counted.
    pub total_bytes: Option<u64>,
    /// The share that has arrived, 0 to 99.
    pub percent: u8,
    /// Seconds until it ends, at its present rate.
    pub seconds_left: Option<u64>,
    /// Most bytes per second of the copy; 0 for no limit.
    pub bandwidth_limit: u64,
    /// When it began, in nanoseconds since 1970.
    pub created_ns: u64,
}

impl From<&ArrivalInfo> for Arrival {
    fn from(info: &ArrivalInfo) -> Self {
        let arrival = &info.arrival;
        let progress = arrival.progress;
        let state = State::of(info, wall());
        let (part, whole) = progress.total.map_or((info.cursor, info.size), |total| (progress.done, total));
        let left = progress.total.and_then(|total| total.saturating_sub(progress.done).checked_div(progress.rate));
        Self {
            id: info.layer.0,
            name: info.name.clone(),
            volume_id: info.volume.0,
            source: Origin::of(&arrival.plan).map(|origin| origin.to_string()),
            state,
            error: arrival.error.clone().or_else(|| (state == State::Waiting).then(|| lacks_filler(&arrival.plan))),
            offset: info.cursor,
            size: info.size,
            done_bytes: progress.done,
            total_bytes: progress.total,
            percent: (part.saturating_mul(100) / whole.max(1)).min(99) as u8,
            seconds_left: left.filter(|_| state == State::Copying),
            bandwidth_limit: arrival.plan.bandwidth_limit,
            created_ns: arrival.created.as_nanos(),
        }
    }
}

fn lacks_filler(plan: &Plan) -> String {
    match Origin::of(plan) {
        Some(Origin::Nbd { host: Some(host), .. }) => {
            format!("only host {host} reaches that address, and no agent there has taken it")
        }
        Some(Origin::Peer { .. }) => "no bridge has taken it".to_owned(),
        _ => "no agent has taken it; start one with `cairn agent`".to_owned(),
    }
}

/// Refuses a limit at which not even a block would pass in a second.
pub fn check_limit(bandwidth_limit: u64) -> Result<()> {
    if (1..BLOCK_SIZE_U64).contains(&bandwidth_limit) {
        return Err(Error::Invalid(format!("the limit of a copy is at least {BLOCK_SIZE_U64} bytes per second")));
    }
    Ok(())
}

/// All arrivals, oldest first.
#[boxed]
pub async fn list(cluster: &Cluster) -> Result<Vec<Arrival>> {
    Ok(cluster.arrivals().await?.iter().map(Arrival::from).collect())
}

/// None when the layer has arrived, or is gone.
#[boxed]
pub async fn get(cluster: &Cluster, layer: LayerId) -> Result<Option<ArrivalInfo>> {
    let page = cluster.ask(ask::layers::arrivals::List { after: LayerId(layer.0.saturating_sub(1)) }).await?;
    Ok(page.into_iter().find(|info| info.layer == layer))
}

/// The arrivals with this id or name, or of the volume with this name.
#[boxed]
pub async fn matching(cluster: &Cluster, word: &str) -> Result<Vec<ArrivalInfo>> {
    let mut all = cluster.arrivals().await?;
    let is_of_volume = |info: &ArrivalInfo| info.name.split_once('@').is_some_and(|(volume, _)| volume == word);
    all.retain(|info| info.name == word || info.layer.0.to_string() == word || is_of_volume(info));
    Ok(all)
}

/// As [`matching`], for exactly one.
#[boxed]
pub async fn find(cluster: &Cluster, word: &str) -> Result<ArrivalInfo> {
    let mut found = matching(cluster, word).await?;
    if found.len() > 1 {
        return Err(Error::Invalid(format!("`{word}` has {} arrivals; give the id of one", found.len())));
    }
    found.pop().ok_or_else(|| Error::NotFound(format!("`{word}` is not arriving; see `cairn arrival list`")))
}

/// The health of those volumes that read an arriving layer.
#[boxed]
pub async fn health(local: &Local, volumes: &[VolumeId]) -> Result<BTreeMap<VolumeId, VolumeHealth>> {
    let mut found = BTreeMap::new();
    let mut note = |volume: VolumeId, is_copying: bool| {
        let health = if is_copying { VolumeHealth::Arriving } else { VolumeHealth::Stranded };
        found.entry(volume).and_modify(|worst| *worst = health.max(*worst)).or_insert(health);
    };
    if !local.client.trust().is_limited() {
        for info in local.cluster.arrivals().await? {
            info.readers.iter().for_each(|volume| note(*volume, State::of(&info, wall()) == State::Copying));
        }
        return Ok(found);
    }
    // The list has the volumes of other projects, so a limited host does not get it.
    for volume in volumes {
        let Ok(chain) = local.cluster.chain(cairn_wire::mds::layers::ChainOf::Volume(*volume)).await else { continue };
        for layer in chain.layers.iter().filter(|layer| layer.state.cursor().is_some()) {
            if let Some(route) = local.cluster.ask(ask::layers::arrivals::Route { layer: layer.layer }).await? {
                note(*volume, route.server.is_some());
            }
        }
    }
    Ok(found)
}

/// Waits until a new arrival can be read.
#[boxed]
pub async fn wait_until_served(cluster: &Cluster, layer: LayerId) -> Result<()> {
    let begun = monotonic();
    let mut failed = None;
    while let Some(ArrivalInfo { arrival, .. }) = get(cluster, layer).await?.filter(|it| it.arrival.server.is_none()) {
        let has_failed = arrival.error.is_some() && since(*failed.get_or_insert_with(monotonic)) > RETRY_TIME;
        if has_failed || (arrival.filler.is_none() && since(begun) > START_TIME_MAX) {
            return Err(Error::Refused(arrival.error.unwrap_or_else(|| lacks_filler(&arrival.plan))));
        }
        sleep(START_POLL).await;
    }
    Ok(())
}

/// It exists for good once a part of the layer was given up.
fn loss_key(layer: LayerId) -> String {
    format!("arrival-loss/{}", layer.0)
}

/// Fails if a layer that arrives no more lacks a part of its source.
pub async fn check_whole(store: &Store, layer: LayerId) -> Result<()> {
    match store.get::<Mark>(&loss_key(layer)).await? {
        Some(_) => Err(Error::Refused("the arrival has ended without the parts that were given up".to_owned())),
        None => Ok(()),
    }
}

/// Waits until a layer has arrived. It fails if any of its source is given up, or the layer is deleted.
pub async fn wait(cluster: &Cluster, store: &Store, layer: LayerId, mut report: impl FnMut(&Arrival)) -> Result<()> {
    let mut last = None;
    while let Some(info) = get(cluster, layer).await? {
        if matches!(info.arrival.plan.remedy, Remedy::Fail | Remedy::Drop) {
            return Err(Error::Refused(format!("the source of {} was given up", info.name)));
        }
        report(&Arrival::from(&info));
        last = Some(info.volume);
        sleep(END_POLL).await;
    }
    check_whole(store, layer).await?;
    // A merge may have taken the layer, but not its volume.
    match last {
        Some(volume) => Ok(cluster.volume(&volume.0.to_string()).await.map(drop)?),
        None => Ok(()),
    }
}

/// What to change when an arrival goes on.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(as = ArrivalResumption)]
pub struct Resumption {
    /// The URI of an NBD export with the same content, in place of the source.
    pub source: Option<String>,
    /// Most bytes per second of the copy; 0 for no limit.
    pub bandwidth_limit: Option<u64>,
}

/// Goes on with an arrival, also with one that was given up.
#[boxed]
pub async fn resume(cluster: &Cluster, info: &ArrivalInfo, change: &Resumption) -> Result<()> {
    let old = &info.arrival.plan;
    let bandwidth_limit = change.bandwidth_limit.unwrap_or(old.bandwidth_limit);
    check_limit(bandwidth_limit)?;
    let plan = match &change.source {
        Some(uri) => {
            let (origin, size) = nbd::probe(uri).await?;
            let chain = cluster.chain(cairn_wire::mds::layers::ChainOf::Layer(info.layer)).await?;
            let wanted = chain.layers[0].size;
            if size.next_multiple_of(BLOCK_SIZE_U64) != wanted {
                return Err(Error::Refused(format!("{uri} has {size} bytes, and {} needs {wanted}", info.name)));
            }
            origin.plan(bandwidth_limit)
        }
        None if old.source.is_empty() => {
            return Err(Error::Refused(format!("the source of {} is not known; name one", info.name)));
        }
        None if old.remedy == Remedy::Salvage => Plan { bandwidth_limit, ..old.clone() },
        None => Plan { bandwidth_limit, remedy: Remedy::Wait, ..old.clone() },
    };
    Ok(cluster.ask(ask::layers::arrivals::Direct { layer: info.layer, plan }).await?)
}

/// What is given up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = ArrivalLoss)]
pub enum Loss {
    /// The source. Reads of what has not arrived fail, until the arrival is resumed.
    #[default]
    Source,
    /// The blocks that the source cannot read. They become zeros, and the copy goes on.
    Damaged,
    /// All that has not arrived, for good. It reads as zeros, or after a move as of the last pass.
    Rest,
}

/// Stops waiting for a source.
#[boxed]
pub async fn give_up(local: &Local, info: &ArrivalInfo, loss: Loss) -> Result<()> {
    let remedy = match loss {
        Loss::Source => Remedy::Fail,
        Loss::Damaged => Remedy::Salvage,
        Loss::Rest => Remedy::Drop,
    };
    if loss == Loss::Rest && State::of(info, wall()) == State::Copying {
        return Err(Error::Refused(format!("{} is being copied, so nothing need be lost", info.name)));
    }
    if loss != Loss::Source {
        crate::keys::store(local).commit(Batch::new().put(loss_key(info.layer), &Mark {})).await?;
    }
    let plan = Plan { remedy, ..info.arrival.plan.clone() };
    Ok(local.cluster.ask(ask::layers::arrivals::Direct { layer: info.layer, plan }).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_origins_are_read() {
        let shown =
            |source: &str| Origin::of(&Plan { source: source.to_owned(), ..Plan::default() }).map(|it| it.to_string());
        assert_eq!(
            shown(r#"{"nbd":{"uri":"nbd://localhost/a","host":"node1"}}"#).unwrap(),
            "nbd://localhost/a on node1"
        );
        assert_eq!(shown(r#"{"backup":{"target":"far","backup":"x"}}"#).unwrap(), "backup x on far");
        let peer = r#"{"peer":{"cluster":"b","fingerprint":"ab","global_id":"c0ffee.7","base":"c0ffee.9"}}"#;
        assert_eq!(shown(peer).unwrap(), "cluster b");
        assert_eq!(shown(""), None);
    }
}
