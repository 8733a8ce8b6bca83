//! What a restore leaves out although the user may expect it.

use crate::catalog::moment;
use crate::format::{Manifest, Series};
use crate::repository::Listed;
use std::collections::{BTreeMap, BTreeSet};

fn by_series(all: &[Listed]) -> BTreeMap<&Series, Vec<&Manifest>> {
    let mut series = BTreeMap::<_, Vec<_>>::new();
    all.iter().flat_map(|(_, manifest)| manifest).for_each(|it| series.entry(&it.id.series).or_default().push(it));
    series
}

pub(crate) fn newest_by_series(all: &[Listed]) -> BTreeMap<&Series, &Manifest> {
    let now = cairn_env_real::clock::wall();
    let mut newest = BTreeMap::new();
    for (series, backups) in by_series(all) {
        newest.extend(backups.into_iter().max_by_key(|backup| backup.sort_time(now)).map(|backup| (series, backup)));
    }
    newest
}

/// Says so if a backup is partial.
pub(crate) fn left_out(all: &[Listed], backup: &Manifest) -> Option<String> {
    let Manifest { id, name, .. } = backup;
    let count = Some(backup.lacking()).filter(|count| *count > 0)?;
    let mut others = all.iter().flat_map(|(_, manifest)| manifest);
    let whole = others.rfind(|other| other.id.series == id.series && other.lacking() == 0);
    let advice = whole.map(|whole| format!("; the last whole one is {}", whole.id)).unwrap_or_default();
    Some(format!("{count} item(s) of {name}, which the partial backup {id} could not read{advice}"))
}

/// The newest backups of the volumes of which an older one was `chosen`.
pub(crate) fn newer_backups(all: &[Listed], chosen: &[&Manifest]) -> Vec<String> {
    let series = newest_by_series(all);
    let now = cairn_env_real::clock::wall();
    let newer = |it: &&Manifest| {
        let newest = series.get(&it.id.series)?;
        let why = if newest.name != it.name {
            "the volume has another name in it"
        } else if newest.settings.tags != it.settings.tags {
            "the volume has other tags in it, or its group has no backup of that moment"
        } else {
            "another volume of its group has no backup of that moment"
        };
        let text = format!("{} is restored from {}, and not from the newer {}: {why}", it.name, it.id, newest.id);
        (newest.sort_time(now) > it.sort_time(now)).then_some(text)
    };
    chosen.iter().filter_map(newer).collect()
}

/// The volumes that were cut together with one of `wanted`, are not `chosen`, and have no backup of that moment.
pub(crate) fn missing_volumes(all: &[Listed], wanted: &[&Manifest], chosen: &[Manifest]) -> Vec<String> {
    let series = by_series(all);
    let mut missing = Vec::new();
    let mut known = BTreeSet::from_iter(chosen.iter().map(|it| it.id.series.clone()));
    for it in wanted {
        for (index, id) in it.group.iter().enumerate() {
            let mate = Series { volume: *id, ..it.id.series.clone() };
            let backups = series.get(&mate).map_or(&[][..], Vec::as_slice);
            if backups.iter().any(|other| moment(other) == moment(it)) || !known.insert(mate) {
                continue;
            }
            let volume = it.group_names.get(index).or(backups.last().map(|last| &last.name)).cloned();
            let name = volume.unwrap_or_else(|| format!("the volume with id {id}"));
            let text = format!(
                "{name} is missing: it is of the group of {} ({}), and has no backup of that moment",
                it.name, it.id
            );
            missing.push(text);
        }
    }
    missing
}

/// The volumes that `is_wanted` accepts, and that have only backups among `later`.
pub(crate) fn too_late(all: &[Listed], later: &[Listed], is_wanted: impl Fn(&Manifest) -> bool) -> Vec<String> {
    let earlier = by_series(all);
    let firsts = by_series(later).into_iter().filter(|it| !earlier.contains_key(it.0)).map(|(_, backups)| backups[0]);
    let firsts = firsts.filter(|it| it.id.series.volume != Series::METADATA && is_wanted(it));
    firsts.map(|it| format!("{} is left out, because its first backup, {}, is later", it.name, it.id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::backup;

    #[test]
    fn a_missing_disk_and_a_newer_backup_are_named_once() {
        let all =
            [backup('a', 1, "a", 1, &[1, 2, 3]), backup('a', 2, "b", 1, &[1, 2, 3]), backup('a', 1, "a", 2, &[1, 2])];
        let chosen = [0, 1].map(|index| all[index].1.clone().unwrap());
        let both = [&chosen[0], &chosen[1]];
        let first = &chosen[..1];
        let newer = newer_backups(&all, &both);
        assert!(newer.len() == 1 && newer[0].contains(&all[2].0.to_string()), "{newer:?}");
        for missing in [missing_volumes(&all, &both, &chosen), missing_volumes(&all, &both[..1], first)] {
            assert!(missing.len() == 1 && missing[0].starts_with("the volume with id 3 is missing"), "{missing:?}");
        }
        assert_eq!(too_late(&all[..1], &all[1..], |_| true).len(), 1);
    }
}
