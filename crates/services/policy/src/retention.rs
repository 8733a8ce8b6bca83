//! Which snapshots to keep.

use crate::PolicyError;
use crate::calendar::{Calendar, DAY_SECONDS, HOUR_SECONDS, Period};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// A time as part of a name, to the millisecond: `20260131T235900.000Z`.
pub fn stamp(time: Timestamp) -> String {
    time.to_rfc3339().replace(['-', ':'], "")
}

/// How many snapshots to keep. A snapshot stays while any of the rules keeps it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Retention {
    /// The newest ones, whatever their age.
    pub last: u16,
    /// The newest one of each of the last hours that have any.
    pub hourly: u16,
    /// The same for days.
    pub daily: u16,
    /// The same for weeks, which begin on Monday.
    pub weekly: u16,
    /// The same for months.
    pub monthly: u16,
}

impl Retention {
    fn calendar(&self) -> [(Period, u16); 4] {
        let hour = Period::Seconds(HOUR_SECONDS);
        let day = Period::Seconds(DAY_SECONDS);
        [(hour, self.hourly), (day, self.daily), (Period::Week, self.weekly), (Period::Month, self.monthly)]
    }

    /// The shortest period of which any is kept.
    pub(crate) fn finest(&self) -> Option<Period> {
        self.calendar().into_iter().find(|(_, count)| *count > 0).map(|(period, _)| period)
    }

    /// The most snapshots that it keeps.
    pub fn total(&self) -> u32 {
        [self.last, self.hourly, self.daily, self.weekly, self.monthly].into_iter().map(u32::from).sum()
    }

    /// The most snapshots that it keeps and `other` does not.
    pub fn surplus_over(&self, other: &Self) -> u32 {
        let counts = |it: &Self| [it.last, it.hourly, it.daily, it.weekly, it.monthly];
        counts(self).into_iter().zip(counts(other)).map(|(own, other)| u32::from(own.saturating_sub(other))).sum()
    }

    /// The items that it does not keep, oldest first. `items` are oldest first too, and the newest always stays.
    /// Periods are those of `time_zone`, or else of UTC.
    pub fn expired<T>(&self, time_zone: Option<&str>, items: Vec<T>, time_of: impl Fn(&T) -> Timestamp) -> Vec<T> {
        let calendar = Calendar::stored(None, time_zone);
        let mut rules = self.calendar().map(|(period, count)| (period, count, None));
        let mut expired = Vec::new();
        for (position, item) in items.into_iter().rev().enumerate() {
            let mut is_kept = position < usize::from(self.last.max(1));
            for (period, left, previous) in rules.iter_mut().filter(|(_, left, _)| *left > 0) {
                let this = Some(calendar.period(*period, time_of(&item)).start);
                if this != *previous {
                    *left -= 1;
                    *previous = this;
                    is_kept = true;
                }
            }
            expired.extend((!is_kept).then_some(item));
        }
        expired.reverse();
        expired
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { last, hourly, daily, weekly, monthly } = *self;
        let all = [("last", last), ("hourly", hourly), ("daily", daily), ("weekly", weekly), ("monthly", monthly)];
        let set = all.iter().filter(|(_, count)| *count > 0).map(|(name, count)| format!("{name}={count}"));
        f.pad(&set.collect::<Vec<_>>().join(","))
    }
}

impl std::str::FromStr for Retention {
    type Err = PolicyError;

    /// Parses a list such as `hourly=24,daily=7`.
    fn from_str(text: &str) -> Result<Self, PolicyError> {
        let mut keep = Self::default();
        let mut seen = Vec::new();
        for word in text.split(',').map(str::trim) {
            let wrong = || PolicyError(format!("`{word}` is not last=N, hourly=N, daily=N, weekly=N or monthly=N"));
            let (name, count) = word.split_once('=').ok_or_else(wrong)?;
            let field = match name.trim() {
                "last" => &mut keep.last,
                "hourly" => &mut keep.hourly,
                "daily" => &mut keep.daily,
                "weekly" => &mut keep.weekly,
                "monthly" => &mut keep.monthly,
                _ => return Err(wrong()),
            };
            *field = count.trim().parse().map_err(|_| wrong())?;
            let name = name.trim();
            let count = *field;
            if let Some((_, other)) = seen.iter().find(|(it, other)| *it == name && *other != count) {
                return Err(PolicyError(format!(
                    "{name} is given twice; write either {name}={other} or {name}={count}"
                )));
            }
            seen.push((name, count));
        }
        Ok(keep)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is left of a snapshot at each full hour from 1 January to 10 March 2026, pruned after each.
    fn left(keep: &str) -> Vec<String> {
        left_in(None, keep, 68 * 24 + 2)
    }

    fn left_in(zone: Option<&str>, keep: &str, hours: u64) -> Vec<String> {
        let keep: Retention = keep.parse().unwrap();
        let start = 1_767_225_600;
        let mut kept = Vec::new();
        for hour in 0..=hours {
            kept.push(Timestamp::from_secs(start + hour * 3600));
            let expired = keep.expired(zone, kept.clone(), |time| *time);
            kept.retain(|time| !expired.contains(time));
        }
        kept.into_iter().map(|time| stamp(time)[4..11].to_owned()).collect()
    }

    #[test]
    fn each_rule_keeps_the_newest_snapshot_of_its_last_periods() {
        assert_eq!(left("last=2"), ["0310T01", "0310T02"]);
        assert_eq!(left("hourly=2,daily=3"), ["0308T23", "0309T23", "0310T01", "0310T02"]);
        // 1 and 8 March are Sundays.
        assert_eq!(left("weekly=3"), ["0301T23", "0308T23", "0310T02"]);
        assert_eq!(left("monthly=12"), ["0131T23", "0228T23", "0310T02"]);
    }

    #[test]
    fn days_weeks_and_months_end_at_local_midnight() {
        // Until 30 March, 02:00 UTC. Summer time has begun on Sunday the 29th.
        let left = |keep| left_in(Some("Europe/Berlin"), keep, 88 * 24 + 2);
        assert_eq!(left("daily=3"), ["0328T22", "0329T21", "0330T02"]);
        assert_eq!(left("weekly=3"), ["0322T22", "0329T21", "0330T02"]);
        assert_eq!(left("monthly=2"), ["0228T22", "0330T02"]);
    }

    #[test]
    fn a_long_pause_expires_nothing_and_the_newest_always_stays() {
        let times = [0, DAY_SECONDS, 900 * DAY_SECONDS].map(Timestamp::from_secs).to_vec();
        assert_eq!(Retention { daily: 3, ..Retention::default() }.expired(None, times.clone(), |time| *time), []);
        assert_eq!(Retention::default().expired(None, times.clone(), |time| *time), times[..2]);
    }

    #[test]
    fn a_retention_is_read_as_it_is_printed() {
        assert_eq!(" daily = 7, last=1".parse::<Retention>().unwrap().to_string(), "last=1,daily=7");
        for text in ["", "daily", "yearly=1", "daily=-1", "daily=70000", "daily=30,daily=7"] {
            assert!(text.parse::<Retention>().is_err(), "{text}");
        }
    }
}
