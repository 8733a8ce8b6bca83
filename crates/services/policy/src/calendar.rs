//! Periods of the calendar in a time zone. Their bounds are in seconds since 1970.

use crate::PolicyError;
use cairn_types::Timestamp;
use jiff::civil::Date;
use jiff::tz::{Offset, TimeZone};

pub(crate) const HOUR_SECONDS: u64 = 3600;
pub(crate) const DAY_SECONDS: u64 = 86_400;
/// 5 January 1970, in seconds since the epoch.
const FIRST_MONDAY: i64 = 4 * DAY_SECONDS as i64;

/// A way to divide time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Period {
    Seconds(u64),
    /// A week begins on Monday.
    Week,
    Month,
}

impl Period {
    /// Its usual greatest length in seconds.
    pub(crate) fn seconds(self) -> u64 {
        match self {
            Self::Seconds(length) => length,
            Self::Week => 7 * DAY_SECONDS,
            Self::Month => 31 * DAY_SECONDS,
        }
    }
}

/// A time zone, and the time of day at which its periods begin.
pub(crate) struct Calendar {
    zone: TimeZone,
    /// The time of day at which periods begin, in seconds after midnight.
    at: i64,
}

fn parse_time_of_day(text: &str) -> Option<i64> {
    let number = |digits: &str, end: i64| {
        let is_plain = digits.len() == 2 && digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse::<i64>().ok().filter(|number| is_plain && *number < end)
    };
    let (hour, minute) = text.split_once(':')?;
    Some(number(hour, 24)? * 3600 + number(minute, 60)? * 60)
}

fn timestamp(seconds: i64) -> jiff::Timestamp {
    jiff::Timestamp::from_second(seconds).expect("64 bits of nanoseconds end before the year 2600")
}

impl Calendar {
    /// The defaults are midnight and UTC.
    pub(crate) fn parse(at: Option<&str>, zone: Option<&str>) -> Result<Self, PolicyError> {
        let at = at
            .map_or(Some(0), parse_time_of_day)
            .ok_or_else(|| PolicyError("the time of day is HH:MM, from 00:00 to 23:59".to_owned()))?;
        let unknown = |name: &str| {
            let name: String = name.chars().take(64).collect();
            format!("there is no time zone `{}`; give a name such as Europe/Berlin", name.escape_debug())
        };
        let zone =
            zone.map_or(Ok(TimeZone::UTC), |name| TimeZone::get(name).map_err(|_| PolicyError(unknown(name))))?;
        Ok(Self { zone, at })
    }

    /// Settings that were checked when they were stored. A zone that only a later release knows counts as UTC.
    pub(crate) fn stored(at: Option<&str>, zone: Option<&str>) -> Self {
        Self::parse(at, zone).unwrap_or(Self { zone: TimeZone::UTC, at: 0 })
    }

    /// The period that holds a time.
    ///
    /// Periods of up to an hour follow elapsed time, so that a repeated hour has its own. Longer ones follow the local
    /// clock, so that each begins once: at the first of two repeated times, and after a skipped time as if the clock
    /// had not been changed yet.
    pub(crate) fn period(&self, period: Period, moment: Timestamp) -> std::ops::Range<i64> {
        let time = moment.as_secs().cast_signed();
        let local = time + i64::from(self.zone.to_offset(timestamp(time)).seconds()) - self.at;
        let length = period.seconds().max(1).cast_signed();
        match period {
            Period::Seconds(seconds) if seconds <= HOUR_SECONDS => {
                let fits_a_day = DAY_SECONDS.is_multiple_of(seconds);
                let day = if fits_a_day { self.period(Period::Seconds(DAY_SECONDS), moment) } else { 0..i64::MAX };
                let start = time - (time - day.start) % length;
                start..day.end.min(start + length)
            }
            Period::Seconds(_) => self.around(time, |step| (local.div_euclid(length) + step) * length),
            Period::Week => {
                self.around(time, |step| ((local - FIRST_MONDAY).div_euclid(length) + step) * length + FIRST_MONDAY)
            }
            Period::Month => {
                let today = Offset::UTC.to_datetime(timestamp(local));
                self.around(time, |step| {
                    let month = i64::from(today.year()) * 12 + i64::from(today.month()) - 1 + step;
                    let first = Date::new((month / 12) as i16, (month % 12 + 1) as i8, 1).expect("a month has a day 1");
                    Offset::UTC.to_timestamp(first.at(0, 0, 0, 0)).expect("the year is in range").as_second()
                })
            }
        }
    }

    /// `midnight` gives the start of a period near `time` as the local clock shows it, before `at` is added.
    fn around(&self, time: i64, midnight: impl Fn(i64) -> i64) -> std::ops::Range<i64> {
        let starts = [-2, -1, 0, 1, 2, 3].map(|step| {
            let local = Offset::UTC.to_datetime(timestamp(midnight(step) + self.at));
            self.zone.to_timestamp(local).expect("the year is in range").as_second()
        });
        let start = starts.into_iter().filter(|start| *start <= time).max();
        start.unwrap_or(time)..starts.into_iter().filter(|start| *start > time).min().unwrap_or(time + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Period = Period::Seconds(DAY_SECONDS);

    /// The first runs after `from` in UTC, as a scheduler finds them that looks at the clock every five minutes.
    fn runs(period: Period, at: &str, zone: &str, from: &str, count: usize) -> Vec<String> {
        let calendar = Calendar::parse(Some(at), Some(zone)).unwrap();
        let of = |time: i64| calendar.period(period, Timestamp::from_secs(time.cast_unsigned()));
        let mut time = format!("{from}:00Z").parse::<jiff::Timestamp>().unwrap().as_second();
        let mut runs = Vec::new();
        while runs.len() < count {
            let before = of(time);
            let after = of(time + 300);
            time += 300;
            if before != after {
                assert_eq!((before.end, after.start), (time, time));
                runs.push(timestamp(time).to_string()[5..16].to_owned());
            }
        }
        runs
    }

    #[test]
    fn a_skipped_time_runs_an_hour_later_and_a_repeated_one_runs_once() {
        let daily = |from| runs(DAY, "02:30", "Europe/Berlin", from, 3);
        assert_eq!(daily("2026-03-27T12:00"), ["03-28T01:30", "03-29T01:30", "03-30T00:30"]);
        assert_eq!(daily("2026-10-23T12:00"), ["10-24T00:30", "10-25T00:30", "10-26T01:30"]);
        // Midnight does not exist there on 6 September.
        let midnights = runs(DAY, "00:00", "America/Santiago", "2026-09-04T12:00", 3);
        assert_eq!(midnights, ["09-05T04:00", "09-06T04:00", "09-07T03:00"]);
    }

    #[test]
    fn short_periods_go_on_through_a_change_of_the_clock_and_long_ones_follow_it() {
        let every = |hours: u64, from| runs(Period::Seconds(hours * 3600), "02:30", "Europe/Berlin", from, 3);
        assert_eq!(every(1, "2026-10-25T00:00"), ["10-25T00:30", "10-25T01:30", "10-25T02:30"]);
        assert_eq!(every(1, "2026-03-29T00:00"), ["03-29T00:30", "03-29T01:30", "03-29T02:30"]);
        assert_eq!(every(6, "2026-10-25T00:00"), ["10-25T00:30", "10-25T07:30", "10-25T13:30"]);
        assert_eq!(every(6, "2026-03-29T00:00"), ["03-29T01:30", "03-29T06:30", "03-29T12:30"]);
    }

    #[test]
    fn weeks_begin_on_the_local_monday_and_months_on_the_local_first() {
        let first = |period| runs(period, "02:30", "Pacific/Auckland", "2026-03-25T00:00", 2);
        assert_eq!(first(Period::Week), ["03-29T13:30", "04-05T14:30"]);
        assert_eq!(first(Period::Month), ["03-31T13:30", "04-30T14:30"]);
    }

    #[test]
    fn without_settings_periods_are_multiples_of_their_length_since_1970() {
        let calendar = Calendar::stored(None, None);
        for length in [10, 7 * 60, 900, 3600, 5 * 3600, DAY_SECONDS, 3 * DAY_SECONDS, 366 * DAY_SECONDS] {
            for time in [0, 1_767_225_599, 1_767_225_600, 1_774_747_801] {
                let start = calendar.period(Period::Seconds(length), Timestamp::from_secs(time)).start;
                assert_eq!(start.cast_unsigned(), time / length * length, "{length} {time}");
            }
        }
    }

    #[test]
    fn malformed_times_and_unknown_zones_are_refused() {
        for at in ["", "2:30", "24:00", "02:60", "+2:30", "02:30:00", "noon"] {
            assert!(Calendar::parse(Some(at), None).is_err(), "{at}");
        }
        for zone in ["", "Berlin", "../etc/passwd", "+02:00"] {
            assert!(Calendar::parse(None, Some(zone)).is_err(), "{zone}");
        }
    }
}
