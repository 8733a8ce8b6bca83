//! Calendar months in UTC.

use cairn_service::operation::{Error, Result};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const YEAR_FIRST: u32 = 1970;
/// A [`Timestamp`] ends soon after.
const YEAR_MAX: u32 = 2500;
const DAY_SECONDS: u64 = 86_400;

/// A month, counted from January 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Month(u32);

impl Month {
    pub fn of(time: Timestamp) -> Self {
        let mut month = Self(0);
        let mut left = time.saturating_since(Timestamp::default());
        while let Some(rest) = left.checked_sub(month.length()) {
            left = rest;
            month = month.plus(1);
        }
        month
    }

    /// Parses `2027-01`, `current` or `last`.
    pub fn parse(text: &str, now: Timestamp) -> Result<Self> {
        let month = match text {
            "current" => Some(Self::of(now)),
            "last" => Self::of(now).0.checked_sub(1).map(Self),
            _ => Self::parse_date(text),
        };
        let text = text.escape_debug();
        month.ok_or_else(|| Error::Invalid(format!("`{text}` is not a month; give YYYY-MM, `current` or `last`")))
    }

    fn parse_date(text: &str) -> Option<Self> {
        let (year, month) = text.split_once('-')?;
        let year: u32 = year.parse().ok().filter(|year| (YEAR_FIRST..=YEAR_MAX).contains(year))?;
        let month: u32 = month.parse().ok().filter(|month| (1..=12).contains(month))?;
        Some(Self((year - YEAR_FIRST) * 12 + month - 1))
    }

    #[must_use]
    pub fn plus(self, months: u32) -> Self {
        Self(self.0 + months)
    }

    pub fn start(self) -> Timestamp {
        Timestamp::default() + (0..self.0).map(|earlier| Self(earlier).length()).sum::<Duration>()
    }

    pub fn end(self) -> Timestamp {
        self.plus(1).start()
    }

    pub fn length(self) -> Duration {
        let year = self.year();
        let is_leap_year = year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
        let days = match self.number() {
            2 => 28 + u64::from(is_leap_year),
            4 | 6 | 9 | 11 => 30,
            _ => 31,
        };
        Duration::from_secs(days * DAY_SECONDS)
    }

    fn year(self) -> u32 {
        YEAR_FIRST + self.0 / 12
    }

    fn number(self) -> u32 {
        self.0 % 12 + 1
    }
}

impl std::fmt::Display for Month {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{:02}", self.year(), self.number())
    }
}
