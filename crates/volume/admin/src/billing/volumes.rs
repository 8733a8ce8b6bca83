//! The items of the ledger of volumes.

use super::{Item, Ledger, Sample, Source};
use crate::access::Scope;
use crate::qos::{FAST_REPLICAS, FAST_TIER, Qos};
use crate::usage::{self, COUNTS_IN_FLIGHT_MAX, Counter, may_hold_data};
use crate::{Local, Result, plans, trash, volumes};
use cairn_env_real::clock::monotonic;
use cairn_types::{Duration, Instant, VolumeId};
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::ask;
use cairn_wire::mds::projects::PROJECT_TAG;
use futures::StreamExt;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

/// For each [`VOLUMES_PER_BUDGET`], a sample begins counts for this long. The next one goes on from there.
const BUDGET: Duration = Duration::from_secs(5);
const VOLUMES_PER_BUDGET: usize = 10_000;
/// A count waits for chunk servers that are down.
const COUNT_TIME_MAX: Duration = Duration::from_secs(120);
/// Small, so that a page does not hold up the metadata leader.
const PAGE_SIZE: u32 = 512;

/// Agents and management services run it.
pub const VOLUMES: Source =
    Source { ledger: Ledger::Volumes, duty: "volume-usage", observe: |local, sample| Box::pin(observe(local, sample)) };

struct Walk<'a> {
    local: &'a Local,
    sample: &'a mut Sample,
    names_before_trash: BTreeMap<VolumeId, String>,
    seen: BTreeSet<VolumeId>,
    accounts: BTreeMap<String, String>,
    counter: Counter,
    deadline: Instant,
    is_cut_short: bool,
    last_counted: String,
}

async fn observe(local: &Local, sample: &mut Sample) -> Result<()> {
    let budgets = sample.memory.sizes.len().div_ceil(VOLUMES_PER_BUDGET).max(1) as u32;
    let mut walk = Walk {
        local,
        names_before_trash: BTreeMap::new(),
        seen: BTreeSet::new(),
        accounts: plans::accounts(&local.cluster).await?,
        counter: Counter { payers: RefCell::new(std::mem::take(&mut sample.memory.payers)) },
        deadline: monotonic() + BUDGET * budgets,
        is_cut_short: false,
        last_counted: sample.memory.cursor.clone(),
        sample,
    };
    for entry in trash::list(local, &Scope::ALL).await? {
        walk.names_before_trash.insert(entry.info.volume, entry.name().to_owned());
    }
    let mut next = Some(String::new());
    while let Some(after) = next {
        let ask::Page { items: volumes, is_last } =
            local.cluster.ask(ask::VolumeList { after, limit: PAGE_SIZE }).await?;
        next = volumes.last().filter(|_| !is_last).map(|last| last.name.clone());
        walk.add(volumes).await?;
    }
    // The pages go by name, so they can miss a volume that is renamed meanwhile.
    let mut missed = Vec::new();
    for id in walk.sample.unseen_ids() {
        match local.cluster.volume(&id).await {
            Err(error) if error.is_not_found() => {}
            found => missed.push(found?),
        }
    }
    walk.add(missed).await?;
    let memory = &mut walk.sample.memory;
    memory.cursor = if walk.is_cut_short { walk.last_counted } else { String::new() };
    memory.payers = walk.counter.payers.take();
    memory.payers.retain(|_, payer| walk.seen.contains(payer));
    Ok(())
}

impl Walk<'_> {
    #[cairn_macros::boxed]
    async fn add(&mut self, mut page: Vec<VolumeInfo>) -> Result<()> {
        page.retain(|info| !volumes::is_internal(&info.name) && self.seen.insert(info.volume));
        let described = usage::with_details(&self.local.cluster, &page).await?;
        let counted = self.count(page.iter().zip(described.iter().map(|(_, at_most)| *at_most))).await;
        for (info, (mut details, at_most)) in page.into_iter().zip(described) {
            let qos = Qos::take(&mut details.tags);
            let [_, last, last_raw] =
                self.sample.memory.sizes.get(&info.volume.0.to_string()).copied().unwrap_or_default();
            let uncounted = if may_hold_data(&info, at_most) { [last, last_raw] } else { [0, 0] };
            let [used, raw] = counted.get(&info.volume).copied().unwrap_or(uncounted);
            let sizes = [info.size, used, raw];
            let replicated = used.saturating_sub(details.sealed_size);
            let fast =
                fast_share(info.size, replicated, qos.get(FAST_REPLICAS).unwrap_or(0), info.redundancy.replicas());
            let item = Item {
                id: info.volume.0.to_string(),
                account: details.tags.get(PROJECT_TAG).map(|name| self.account(name)).unwrap_or_default(),
                template: details.template,
                tags: details.tags.into_iter().collect(),
                tier: Some(info.tier),
                in_trash: trash::contains(&info),
                name: self.names_before_trash.remove(&info.volume).unwrap_or(info.name),
                ..Item::default()
            };
            if let Some(tier) = qos.get(FAST_TIER) {
                self.sample.add(Item { tier: Some(tier as u8), ..item.clone() }, fast);
            }
            self.sample.add(item, std::array::from_fn(|index| sizes[index].saturating_sub(fast[index])));
        }
        Ok(())
    }

    fn account(&self, project: &str) -> String {
        self.accounts.get(project).cloned().unwrap_or_else(|| Item::account_of(project, ""))
    }

    /// Counts those whose turn it is, while the budget lasts.
    async fn count(&mut self, page: impl Iterator<Item = (&VolumeInfo, u64)>) -> BTreeMap<VolumeId, [u64; 2]> {
        let cluster = &self.local.cluster;
        let due = page.filter(|(info, at_most)| may_hold_data(info, *at_most) && info.name > self.sample.memory.cursor);
        let is_cut_short = Cell::new(self.is_cut_short);
        let in_time = due.take_while(|_| {
            is_cut_short.set(monotonic() >= self.deadline);
            !is_cut_short.get()
        });
        let count = async |(info, _): (&VolumeInfo, u64)| {
            let bytes = cluster.within(COUNT_TIME_MAX, self.counter.count(cluster, info)).await;
            (info.name.clone(), bytes.and_then(Result::ok).map(|bytes| (info.volume, bytes)))
        };
        let (names, counted): (Vec<_>, Vec<_>) =
            futures::stream::iter(in_time).map(count).buffered(COUNTS_IN_FLIGHT_MAX).unzip().await;
        self.is_cut_short = is_cut_short.get();
        self.last_counted = names.into_iter().fold(std::mem::take(&mut self.last_counted), String::max);
        counted.into_iter().flatten().collect()
    }
}

/// The part of a hybrid volume's sizes that its fast tier bills, so that the rows of both tiers add up to the volume.
fn fast_share(size: u64, replicated: u64, fast_count: u64, replicas: u8) -> [u64; 3] {
    let share = |bytes: u64| (bytes / u64::from(replicas)).saturating_mul(fast_count);
    [share(size), share(replicated), replicated.saturating_mul(fast_count)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fast_tier_bills_its_share_of_the_replicas() {
        assert_eq!([0, 1, 2].map(|count| fast_share(900, 60, count, 3)), [[0; 3], [300, 20, 60], [600, 40, 120]]);
    }
}
