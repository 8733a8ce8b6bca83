//! Wall-clock time.

use serde::{Deserialize, Serialize};
use std::ops::{Add, AddAssign, Sub};
use std::time::Duration;

/// A point of wall-clock time, from 1970 to 2554. It is stored and sent as a `u64` of nanoseconds since 1970.
///
/// Clocks can be set back and differ between hosts, so all arithmetic saturates. For timeouts, use [`crate::Instant`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Timestamp(u64);

impl Timestamp {
    /// The start of 1970. Stored records use it for "never".
    pub const EPOCH: Self = Self(0);
    /// Later than every other time.
    pub const MAX: Self = Self(u64::MAX);

    /// The time that many nanoseconds after [`Self::EPOCH`].
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// The time that many milliseconds after [`Self::EPOCH`].
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis.saturating_mul(1_000_000))
    }

    /// The time that many seconds after [`Self::EPOCH`].
    pub const fn from_secs(seconds: u64) -> Self {
        Self(seconds.saturating_mul(1_000_000_000))
    }

    /// Nanoseconds since 1970, as in the `_ns` fields of messages.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Whole milliseconds since 1970.
    pub const fn as_millis(self) -> u64 {
        self.0 / 1_000_000
    }

    /// Whole seconds since 1970.
    pub const fn as_secs(self) -> u64 {
        self.0 / 1_000_000_000
    }

    /// Time since `earlier`; zero when `earlier` is later.
    pub const fn saturating_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// The time between the two, whichever is earlier.
    pub const fn abs_diff(self, other: Self) -> Duration {
        Duration::from_nanos(self.0.abs_diff(other.0))
    }

    /// RFC 3339 in UTC with milliseconds.
    ///
    /// Source: Howard Hinnant, "chrono-compatible low-level date algorithms" (civil_from_days).
    pub fn to_rfc3339(self) -> String {
        let seconds = self.as_secs();
        let millis = self.as_millis() % 1000;
        let days = seconds / 86_400;
        let second = seconds % 86_400;
        let shifted = days + 719_468; // Days since 0000-03-01, so that leap days end a year.
        let era = shifted / 146_097;
        let day_of_era = shifted % 146_097;
        let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
        let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
        let month_from_march = (5 * day_of_year + 2) / 153;
        let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
        let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
        let year = era * 400 + year_of_era + u64::from(month <= 2);
        let hour = second / 3600;
        let minute = second / 60 % 60;
        let second = second % 60;
        format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{millis:03}Z")
    }
}

/// A duration as the `_ns` fields of messages hold it; `u64::MAX` beyond 584 years.
#[inline]
pub fn saturating_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl Add<Duration> for Timestamp {
    type Output = Self;

    #[inline]
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(saturating_nanos(duration)))
    }
}

impl AddAssign<Duration> for Timestamp {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for Timestamp {
    type Output = Self;

    #[inline]
    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(saturating_nanos(duration)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arithmetic_saturates_at_both_ends() {
        let time = Timestamp::from_secs(5);
        assert_eq!(time - Duration::from_secs(6), Timestamp::EPOCH);
        assert_eq!(time + Duration::MAX, Timestamp::MAX);
        assert_eq!(Timestamp::from_secs(u64::MAX), Timestamp::MAX);
        assert_eq!(Timestamp::EPOCH.saturating_since(time), Duration::ZERO);
        assert_eq!(Timestamp::EPOCH.abs_diff(time), Duration::from_secs(5));
    }

    #[test]
    fn coarser_units_round_down() {
        let time = Timestamp::from_millis(2000) - Duration::from_nanos(1);
        assert_eq!(time.as_secs(), 1);
        assert_eq!(time.as_millis(), 1999);
    }
}
