//! Which recovery points of a volume outlive its retention.

use super::Schedule;
use cairn_types::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The shortest and the longest interval of a group, in seconds, if they differ.
pub(crate) fn mixed_intervals(group: impl IntoIterator<Item = Schedule>) -> Option<(u64, u64)> {
    let intervals: BTreeSet<u64> = group.into_iter().map(|it| it.every_seconds).filter(|it| *it > 0).collect();
    Some((*intervals.first()?, *intervals.last()?)).filter(|(shortest, longest)| shortest != longest)
}

/// The times of the `keep` points that stay. Each history has the times of its points in the order of their creation.
///
/// A point from a clock that was ahead counts as just older than its successor. By its date it would stay the newest.
pub(crate) fn retained(histories: &[&[Timestamp]], keep: u16, spacing_seconds: u64) -> BTreeSet<Timestamp> {
    let mut corrected = BTreeMap::new();
    for history in histories {
        let mut latest = Timestamp::MAX;
        for &dated in history.iter().rev() {
            let time = corrected.entry(dated).or_insert(dated.min(latest));
            latest = *time - Duration::from_nanos(1);
        }
    }
    let kept = retained_by_time(corrected.values().copied(), keep, spacing_seconds);
    corrected.retain(|_, time| kept.contains(time));
    corrected.into_keys().collect()
}

/// The times of the `keep` points that stay, among `times`. The newest always does.
///
/// The oldest points go first, but before them those that are less than `spacing_seconds` after their predecessor. A
/// group gets its points at its shortest interval, and these would otherwise push out the history of all its disks.
fn retained_by_time(
    times: impl IntoIterator<Item = Timestamp>,
    keep: u16,
    spacing_seconds: u64,
) -> BTreeSet<Timestamp> {
    let mut times = Vec::from_iter(BTreeSet::from_iter(times));
    let spacing = Duration::from_secs(spacing_seconds);
    while times.len() > usize::from(keep.max(1)) {
        let crowded = (1..times.len() - 1).rfind(|at| times[*at].saturating_since(times[at - 1]) < spacing);
        times.remove(crowded.unwrap_or(0));
    }
    BTreeSet::from_iter(times)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds of the points that are left after each of `new` has arrived in turn.
    fn after(old: &[u64], new: impl Iterator<Item = u64>, keep: u16, spacing_seconds: u64) -> Vec<u64> {
        let arrive = |times: BTreeSet<Timestamp>, second: u64| {
            retained_by_time(times.into_iter().chain([Timestamp::from_secs(second)]), keep, spacing_seconds)
        };
        let left = new.fold(old.iter().copied().map(Timestamp::from_secs).collect(), arrive);
        left.into_iter().map(Timestamp::as_secs).collect()
    }

    #[test]
    fn a_group_with_one_interval_keeps_its_newest_points() {
        assert_eq!(after(&[0, 3600, 7200], 7201..7203, 3, 0), [7200, 7201, 7202]);
        assert_eq!(after(&[0, 3600], 7200..7201, 0, 0), [7200]);
    }

    #[test]
    fn frequent_points_end_the_history_no_sooner_than_the_longest_interval_would() {
        let minutes = |last: u64| (121..=last).map(|it| it * 60);
        assert_eq!(after(&[0, 3600, 7200], minutes(180), 4, 3600), [0, 3600, 7200, 10_800]);
        assert_eq!(after(&[0, 3600, 7200], minutes(250), 4, 3600), [7200, 10_800, 14_400, 15_000]);
        assert_eq!(after(&[0, 1, 2], minutes(130), 4, 3600), [0, 1, 7260, 7800]);
        assert_eq!(after(&[0], minutes(130), 1, 3600), [7800]);
    }

    #[test]
    fn points_from_a_clock_that_was_ahead_expire_in_their_turn() {
        let at = Timestamp::from_nanos;
        assert_eq!(retained(&[&[10, 9010, 9020, 9030, 50, 60].map(at)], 3, 0), [50, 60, 9030].map(at).into());
        assert_eq!(retained(&[&[9030, 50, 60, 70].map(at), &[5, 70].map(at)], 3, 0), [50, 60, 70].map(at).into());
    }

    #[test]
    fn a_disk_without_a_schedule_has_no_interval() {
        let of =
            |all: &[u64]| mixed_intervals(all.iter().map(|it| Schedule { every_seconds: *it, ..Default::default() }));
        assert_eq!([of(&[]), of(&[0, 60, 60]), of(&[900, 0, 60, 10])], [None, None, Some((10, 900))]);
    }
}
