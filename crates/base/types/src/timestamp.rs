//! Wall-clock time.

use jiff::civil::{DateTime, Time};
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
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

    /// Reads a date of ISO 8601, with or without a time. Without an offset it is in UTC. The result saturates.
    pub fn parse(text: &str) -> Option<Self> {
        let pieces = Pieces::parse(text).ok()?;
        let offset = pieces.to_numeric_offset().or(pieces.time_zone_annotation().is_none().then_some(Offset::UTC))?;
        let local = pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight()));
        let since = local.duration_since(DateTime::constant(1970, 1, 1, 0, 0, 0, 0));
        let since = since - offset.duration_since(Offset::UTC);
        Some(Self::EPOCH + Duration::try_from(since).unwrap_or_default())
    }

    /// RFC 3339 in UTC with milliseconds.
    pub fn to_rfc3339(self) -> String {
        format!("{:.3}", jiff::Timestamp::UNIX_EPOCH + self.saturating_since(Self::EPOCH))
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
    fn a_time_is_in_utc_unless_it_has_an_offset() {
        for (text, millis) in [
            ("1970-01-02", 86_400_000),
            ("1970-01-01 01:02", 3_720_000),
            ("1970-01-01T01:02:03Z", 3_723_000),
            ("1970-01-01T03:02:03.83+02:00", 3_723_830),
            ("1970-01-01 00:02:03-01", 3_723_000),
            ("19700101T010203.004Z", 3_723_004),
            ("1900-01-01", 0),
        ] {
            assert_eq!(Timestamp::parse(text), Some(Timestamp::from_millis(millis)), "{text}");
        }
        assert_eq!(Timestamp::parse("9999-12-31T23:59:59Z"), Some(Timestamp::MAX));
        for text in ["", "yesterday", "1970-01", "1970-02-30", "1970-01-01T1", "1970-01-01T01:02[Europe/Berlin]"] {
            assert_eq!(Timestamp::parse(text), None, "{text}");
        }
        assert_eq!(Timestamp::from_nanos(1_999_999_999).to_rfc3339(), "1970-01-01T00:00:01.999Z");
    }

    #[test]
    fn coarser_units_round_down() {
        let time = Timestamp::from_millis(2000) - Duration::from_nanos(1);
        assert_eq!(time.as_secs(), 1);
        assert_eq!(time.as_millis(), 1999);
    }
}
