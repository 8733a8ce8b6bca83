//! The names that volumes had when the configuration was saved, which may be after their last backups.

use crate::format::{Manifest, Series, SourceKind};
use crate::repository::Listed;
use cairn_types::Timestamp;
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct LaterNames {
    pub time: Timestamp,
    /// All volumes of that time.
    pub names: BTreeMap<Series, String>,
}

impl LaterNames {
    /// Gives the earlier backups those names.
    pub fn apply(&self, backups: &mut [Listed]) {
        for backup in backups.iter_mut().filter_map(|(_, manifest)| manifest.as_mut().ok()) {
            if let Some(name) = self.names.get(&backup.id.series).filter(|_| backup.id.time_ns < self.time) {
                backup.name.clone_from(name);
            }
        }
    }

    /// True for the backup of a volume that was gone by then.
    pub fn lacks(&self, backup: &Manifest) -> bool {
        let series = &backup.id.series;
        series.kind == SourceKind::Volume && backup.id.time_ns < self.time && !self.names.contains_key(series)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Everything;
    use crate::catalog::tests::backup;

    #[test]
    fn a_renamed_volume_is_restored_beside_the_one_that_has_taken_its_name() {
        let volumes = [(2, "db", 1), (3, "db", 2), (4, "gone", 3), (5, "new", 20)];
        let mut all = volumes.map(|(id, name, second)| backup('a', id, name, second, &[]));
        let names = [(0, "db-old"), (1, "db")].map(|(index, name)| (all[index].0.series.clone(), name.to_owned()));
        let later = LaterNames { time: Timestamp::from_nanos(10_000_000_000), names: names.into() };
        later.apply(&mut all);
        let chosen = Everything::of(&all).backups;
        let found: Vec<_> = chosen.iter().map(|backup| (backup.name.as_str(), later.lacks(backup))).collect();
        assert_eq!(found, [("db-old", false), ("db", false), ("gone", true), ("new", false)]);
    }
}
