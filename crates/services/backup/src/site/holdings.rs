//! Compares what the lost site held with what is back.

use super::{Item, ItemState, Recovered};
use crate::configuration::document::{Configuration, Holding};
use crate::format::{SHOWN_DIGITS, Series, SourceKind};
use crate::receipts;
use crate::requests::is_below;
use cairn_admin::{Local, Result, directories, volumes};
use std::collections::BTreeMap;

/// By its kind and its former id, the present id of each thing that was restored from the lost site.
#[derive(Default)]
pub(super) struct Holdings(BTreeMap<(SourceKind, u64), u64>);

impl Holdings {
    pub async fn read(local: &Local, content: &Configuration, cluster: &str) -> Result<Self> {
        let volumes = volumes::infos(&local.cluster).await?;
        let names = BTreeMap::from_iter(volumes.iter().map(|info| (info.volume.0, &info.name)));
        let mut restored = BTreeMap::new();
        // The inventory has a directory before those below it.
        let mut restored_directories = Vec::<&str>::new();
        for holding in &content.inventory {
            let series = Series { cluster: cluster.to_owned(), volume: holding.id, kind: holding.kind.source() };
            let mut results = receipts::results(local, &series).await?;
            if series.is_own(local) {
                results.insert(0, holding.id);
            }
            if series.kind == SourceKind::Directory && !results.is_empty() {
                restored_directories.push(&holding.name);
            } else if restored_directories.iter().any(|outer| is_below(&holding.name, outer)) {
                results.extend(directories::get(local, &holding.name).await.ok().map(|directory| directory.inode));
            }
            if series.kind.is_volume() {
                results.retain(|id| names.contains_key(id));
                // The others are copies that were restored beside it.
                results.sort_by_key(|id| *names[id] != holding.name);
            }
            restored.extend(results.first().map(|id| ((series.kind, holding.id), *id)));
        }
        Ok(Self(restored))
    }

    pub fn volume(&self, former_id: u64) -> Option<u64> {
        self.0.get(&(SourceKind::Volume, former_id)).copied()
    }

    pub fn compare(&self, content: &Configuration, cluster: &str, report: &mut Recovered) {
        for holding in
            content.inventory.iter().filter(|holding| !self.0.contains_key(&(holding.kind.source(), holding.id)))
        {
            let name = describe(holding);
            if holding.targets.is_empty() {
                let detail = Some("it is not back, and no policy backed it up".to_owned());
                report.items.push(Item { part: "data", name, state: ItemState::Failed, detail });
                continue;
            }
            let advice = match holding.targets.iter().find(|target| **target != content.target) {
                Some(other) => {
                    format!("try `cairn backup restore --all --target {other} --from-cluster {cluster:.SHOWN_DIGITS$}`")
                }
                None => "it has no backup, or its restore has failed".to_owned(),
            };
            let detail = Some(format!("a policy selected it, but it is not back; {advice}"));
            report.items.push(Item { part: "data", name, state: ItemState::Failed, detail });
        }
    }
}

/// Lists what the policies of the site had selected.
pub(super) fn rehearse(content: &Configuration, state: ItemState, report: &mut Recovered) {
    for holding in &content.inventory {
        if holding.targets.contains(&content.target) {
            report.items.push(Item { part: "data", name: describe(holding), state, detail: None });
        } else {
            report.warnings.push(format!("no policy backed it up to this target: {}", describe(holding)));
        }
    }
}

fn describe(holding: &Holding) -> String {
    holding.kind.describe(&holding.name)
}
