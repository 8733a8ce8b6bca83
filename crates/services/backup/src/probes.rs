//! Has the agents try a target. They may lack the mount, the permissions or the proxy of the shell that added it.

use crate::format::Series;
use crate::storage::Depth;
use crate::targets;
use cairn_admin::{Local, Result};
use cairn_macros::boxed;
use cairn_service::{Backoff, Batch, Duty, Handle, Record, Store};
use cairn_wire::mds::jobs::AGENT_PURPOSE;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use utoipa::ToSchema;

const PREFIX: &str = "backup/probes/";
/// How long an agent waits for the target, and how long the caller waits for the agents.
const TRY_TIME_MAX: Duration = Duration::from_secs(8);
const WAIT_TIME_MAX: Duration = Duration::from_secs(10);
/// How long the caller waits for the others once one agent has succeeded.
const REST_TIME_MAX: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// How an agent fared when it listed a target, and wrote and deleted an object there.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct AgentAccess {
    /// The name of its host.
    pub host: String,
    /// Why it failed.
    pub error: Option<String>,
}

/// Whether backups can be made to a target.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct TargetCheck {
    /// The agents that have answered.
    pub agents: Vec<AgentAccess>,
    /// Why no agent is known to be able to make backups. Absent if one is.
    pub problem: Option<String>,
}

/// A request, with the answers by a random id of each agent.
#[derive(Default, Serialize, Deserialize)]
struct Probe {
    answers: std::collections::BTreeMap<String, AgentAccess>,
}

impl Record for Probe {}

/// Asks the running agents, and waits for their answers.
#[boxed]
pub async fn check(local: &Local, target: &str) -> Result<TargetCheck> {
    let store = crate::store(local);
    let key = format!("{PREFIX}{target}");
    targets::stored(&store, target).await?;
    let clients = cairn_admin::cluster::stat(&local.client).await?.clients;
    let count = clients.iter().filter(|client| client.purpose == AGENT_PURPOSE).count();
    let mut agents = Vec::<AgentAccess>::new();
    let mut deadline = Instant::now() + WAIT_TIME_MAX;
    store.commit(Batch::new().put(&key, &Probe::default())).await?;
    while agents.len() < count && Instant::now() < deadline {
        sleep(LOOK_EVERY).await;
        match store.get::<Probe>(&key).await? {
            Some(probe) => agents = probe.value.answers.into_values().collect(),
            // Another caller has ended its check.
            None => drop(store.commit(Batch::new().put(&key, &Probe::default())).await?),
        }
        if agents.iter().any(|it| it.error.is_none()) {
            deadline = deadline.min(Instant::now() + REST_TIME_MAX);
        }
    }
    store.commit(Batch::new().delete(key)).await?;
    agents.sort_by(|a, b| a.host.cmp(&b.host));
    let problem = match agents.first() {
        _ if agents.iter().any(|it| it.error.is_none()) => None,
        Some(AgentAccess { host, error }) => {
            Some(format!("no agent can make backups to it; on {host}: {}", error.as_deref().unwrap_or_default()))
        }
        None if count == 0 => Some("no agent is running, so none has tried it".to_owned()),
        None => Some("no agent has answered; do they run this release?".to_owned()),
    };
    Ok(TargetCheck { agents, problem })
}

/// The part of an agent that answers.
pub(crate) async fn run(local: &Local) -> ! {
    let duty = Duty::new("backup-probes", "could not try a backup target", Backoff::fixed(Duration::from_secs(1)));
    let agent = cairn_records::new_id();
    duty.run(|| follow(local, &duty, &agent)).await
}

async fn follow(local: &Local, duty: &Duty, agent: &str) -> Result<!> {
    let handle = Handle::attach(&local.client, &local.cluster);
    let mut changes = handle.subscribe_keys(&[PREFIX]).await?;
    let store = handle.store();
    loop {
        let answer_all = async {
            let mut probes = store.list::<Probe>(PREFIX).await?;
            probes.retain(|it| !it.value.answers.contains_key(agent));
            futures::future::try_join_all(probes.iter().map(|it| answer(local, &store, &it.key, agent))).await
        };
        duty.step(answer_all).await?;
        changes.key_changed(PREFIX).await?;
    }
}

async fn answer(local: &Local, store: &Store, key: &str, agent: &str) -> Result<()> {
    let steps = async {
        let storage = targets::open(store, &key[PREFIX.len()..]).await?.storage;
        let name = format!("probe-{}-{agent}", Series::own(local, Series::METADATA).cluster);
        storage.list("backups/".to_owned(), Depth::Children).await?;
        storage.put(name.clone(), b"cairn\n".to_vec()).await?;
        storage.delete(name).await
    };
    let error = match timeout(TRY_TIME_MAX, steps).await {
        Ok(outcome) => outcome.err().map(|error| error.to_string()),
        Err(_) => Some(format!("it has not answered within {} s", TRY_TIME_MAX.as_secs())),
    };
    let access = AgentAccess { host: cairn_client::cluster::host_name().to_string(), error };
    let add = |mut probe: Option<Probe>| {
        probe.iter_mut().for_each(|it| drop(it.answers.insert(agent.to_owned(), access.clone())));
        Ok(probe)
    };
    store.update(key, add).await.map(drop)
}
