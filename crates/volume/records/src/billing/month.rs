//! Calendar months in UTC.

use cairn_service::operation::{Error, Result};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use time::{Date, OffsetDateTime};

const YEAR_FIRST: u32 = 1970;
/// A [`Timestamp`] ends soon after.
const YEAR_MAX: u32 = 2500;

/// A month, counted from January 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Month(u32);

impl Month {
    pub fn of(time: Timestamp) -> Self {
        let date = OffsetDateTime::from_unix_timestamp(time.as_secs().cast_signed());
        let date = date.expect("a timestamp ends before the year 2600");
        Self::new(date.year().cast_unsigned(), date.month() as u32)
    }

    fn new(year: u32, number: u32) -> Self {
        Self((year - YEAR_FIRST) * 12 + number - 1)
    }

    /// Parses `2027-01`, `current` or `last`.
    pub fn parse(text: &str, now: Timestamp) -> Result<Self> {
        let month = match text.trim().to_lowercase().as_str() {
            "current" => Some(Self::of(now)),
            "last" => Self::of(now).0.checked_sub(1).map(Self),
            date => Self::parse_date(date),
        };
        let text = text.escape_debug();
        month.ok_or_else(|| Error::Invalid(format!("`{text}` is not a month; give YYYY-MM, `current` or `last`")))
    }

    fn parse_date(text: &str) -> Option<Self> {
        let (year, month) = text.split_once('-')?;
        let year: u32 = year.parse().ok().filter(|year| (YEAR_FIRST..=YEAR_MAX).contains(year))?;
        let month: u32 = month.parse().ok().filter(|month| (1..=12).contains(month))?;
        Some(Self::new(year, month))
    }

    #[must_use]
    pub fn plus(self, months: u32) -> Self {
        Self(self.0 + months)
    }

    pub fn start(self) -> Timestamp {
        let month = time::Month::January.nth_next((self.0 % 12) as u8);
        let first_day = Date::from_calendar_date(self.year().cast_signed(), month, 1).unwrap_or(Date::MAX);
        Timestamp::from_secs(first_day.midnight().assume_utc().unix_timestamp().cast_unsigned())
    }

    pub fn end(self) -> Timestamp {
        self.plus(1).start()
    }

    pub fn length(self) -> Duration {
        self.end().saturating_since(self.start())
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
