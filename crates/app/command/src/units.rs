//! Sizes and durations as people type them.
//!
//! The metadata servers parse attributes and parameters with a fixed grammar that is part of the log's format. The
//! command line accepts more spellings and sends plain numbers. A spelling with two readings is refused, or gets a
//! warning where a script may rightly mean the one that is taken.

use cairn_types::{BLOCK_SIZE_U64, Timestamp, parse_size};

/// The length of the shortest month.
const MONTH_SECONDS: u64 = 28 * 86_400;
/// A bare number below this is more likely a count of minutes, hours or days than of seconds.
const BARE_PERIOD_MIN: u64 = 60;
/// A bare number up to this may be a count of days.
const BARE_DAYS_MAX: u64 = 366;

/// Why a size, a rate, a duration or a time is refused, in words for the person who typed it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UnitError(String);

/// Parses a size in bytes: `4096`, `10G`, `10Gi`, `10 GiB`, `1.5T`. All units are binary.
pub fn size(text: &str) -> Result<u64, UnitError> {
    if text.contains(',') {
        return Err(UnitError(format!(
            "`{text}` contains a comma; write a decimal point and no digit grouping, as in 1.5G"
        )));
    }
    let trimmed = text.trim();
    let number = trimmed.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = &trimmed[number.len()..];
    let unit = unit.strip_suffix(['i', 'I']).filter(|letter| letter.len() == 1).unwrap_or(unit);
    let bytes = parse_size(&format!("{}{unit}", number.trim_end())).map_err(|_| {
        UnitError(format!("`{text}` is not a size; write bytes or a number with K, M, G, T or P, as in 10G"))
    })?;
    if let Some((whole, fraction)) = number.trim_end().split_once('.')
        && fraction.len() == 3
        && (1..=3).contains(&whole.len())
        && !whole.starts_with('0')
    {
        let taken = cairn_types::format_size(bytes);
        eprintln!("warning: `{text}` is taken as {taken}; if the dot groups digits, write {whole}{fraction}{unit}");
    }
    Ok(bytes)
}

/// As [`size`], for a quota. A bare number of less than one block gets a warning, because it stops all writes.
pub fn quota(text: &str) -> Result<u64, UnitError> {
    if let Ok(count @ 1..BLOCK_SIZE_U64) = text.trim().parse::<u64>() {
        eprintln!("warning: `{text}` is taken as bytes; write {count}B for that, or {count}M, {count}G or {count}T");
    }
    size(text)
}

/// Parses bytes per second: `200M`, `200MB/s`, or `0`, `none`, `off` or `unlimited` for no limit. Bits are refused.
pub fn rate(text: &str) -> Result<u64, UnitError> {
    let trimmed = text.trim();
    if ["none", "unlimited", "off"].iter().any(|word| trimmed.eq_ignore_ascii_case(word)) {
        return Ok(0);
    }
    if trimmed.starts_with(['-', '\u{2212}']) {
        return Err(UnitError("a limit cannot be negative; 0 removes it".to_owned()));
    }
    let per_second = ["/s", "/S", "/sec", "ps"].iter().find_map(|end| trimmed.strip_suffix(end));
    let amount = per_second.unwrap_or(trimmed).trim_end();
    let bits = ["bits", "bit", "Bit", "BIT"].iter().find_map(|end| amount.strip_suffix(end));
    let Some(number) = bits.or(amount.strip_suffix('b')) else { return size(amount) };
    let bytes = size(number)?;
    let number = number.replace(char::is_whitespace, "");
    let factor =
        number.trim_end_matches(['i', 'I']).chars().last().and_then(|it| "kmgtp".find(it.to_ascii_lowercase()));
    // The prefixes of bit rates are powers of 1000.
    let decimal =
        factor.filter(|_| !number.ends_with(['i', 'I'])).map_or(1.0, |it| (1000.0_f64 / 1024.0).powi(it as i32 + 1));
    let as_bits = ((bytes as f64 * decimal / 8.0) as u64).div_ceil(1024);
    let as_bits = if as_bits >= 10 << 10 { format!("{}M", as_bits >> 10) } else { format!("{as_bits}K") };
    let choices = format!("write {as_bits} for so many bits, or {number} for so many bytes");
    // `Gb/s` and `Gbps` are how bits are written. In `200mb/s` and `200Mb`, the case may be just careless.
    let is_careless =
        bits.is_none() && !trimmed.ends_with("ps") && (per_second.is_none() || amount == amount.to_lowercase());
    if !is_careless {
        return Err(UnitError(format!("`{text}` reads as bits per second, and limits are in bytes; {choices}")));
    }
    eprintln!("warning: `{text}` is taken as bytes per second; {choices}");
    Ok(bytes)
}

/// The size of a volume as it was typed, or a change of that size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeSize {
    sign: Option<Sign>,
    bytes: u64,
    /// A number with a decimal point is approximate, so it is rounded. An exact one is taken or refused as it is.
    approximate: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sign {
    Plus,
    Minus,
}

impl VolumeSize {
    /// Parses `10G`, `+10G` or `-10G`.
    pub fn parse(text: &str) -> Result<Self, UnitError> {
        let text = text.trim();
        // U+2212 and U+2013 are what a minus becomes in typeset text.
        let (sign, rest) = match (text.strip_prefix('+'), text.strip_prefix(['-', '\u{2212}', '\u{2013}'])) {
            (Some(rest), _) => (Some(Sign::Plus), rest),
            (_, Some(rest)) => (Some(Sign::Minus), rest),
            _ => (None, text),
        };
        if rest.trim_start().starts_with(['+', '-']) {
            return Err(UnitError(format!("`{text}` is not a size; write 10G, +10G or -10G")));
        }
        Ok(Self { sign, bytes: size(rest)?, approximate: rest.contains('.') })
    }

    /// The new size of a volume that has `current` bytes, and whether it was rounded up to a whole block.
    pub fn resolve(self, current: u64) -> Result<(u64, bool), UnitError> {
        let too_large = || UnitError("the size is too large".to_owned());
        let wanted = match self.sign {
            None => self.bytes,
            Some(Sign::Plus) => current.checked_add(self.bytes).ok_or_else(too_large)?,
            Some(Sign::Minus) => current.checked_sub(self.bytes).filter(|left| *left > 0).ok_or_else(|| {
                let less = cairn_types::format_size(self.bytes);
                let current = cairn_types::format_size(current);
                UnitError(format!("cannot take {less} from a volume of {current}"))
            })?,
        };
        let rounded = wanted.checked_next_multiple_of(BLOCK_SIZE_U64).ok_or_else(too_large)?;
        if rounded == 0 || (rounded != wanted && !self.approximate) {
            let next = rounded.max(BLOCK_SIZE_U64);
            return Err(UnitError(format!(
                "a volume's size is a positive multiple of {BLOCK_SIZE_U64} bytes; the next one after {wanted} is {next}"
            )));
        }
        Ok((rounded, rounded != wanted))
    }
}

/// Parses a duration in whole seconds: `300`, `300s`, `5m`, `5 min`, `1h30m`, `2d`. `5M` is minutes, with a warning.
pub fn seconds(text: &str) -> Result<u64, UnitError> {
    let seconds = plain_seconds(text)?;
    if let Some(count) = minutes_or_months(text) {
        eprintln!("warning: in `{text}`, M is taken as minutes; write {count}m for that, or {count}months");
    }
    Ok(seconds)
}

/// As [`seconds`], for a time that decides how much history is kept, and that is `longest` seconds at most. `1M` is
/// refused if that many months are possible.
pub fn period(text: &str, longest: u64) -> Result<u64, UnitError> {
    if let Some(count) =
        minutes_or_months(text).filter(|count| count.parse().unwrap_or(0.0) <= (longest / MONTH_SECONDS) as f64)
    {
        return Err(UnitError(format!("in `{text}`, M may be minutes or months; write {count}m or {count}months")));
    }
    if let Ok(count @ 1..BARE_PERIOD_MIN) = text.trim().parse::<u64>() {
        eprintln!("warning: `{text}` is taken as seconds; write {count}s for that, or {count}m, {count}h or {count}d");
    }
    seconds(text)
}

/// As [`seconds`], for the lifetime of a token. A bare number that may be a count of days gets a warning.
pub fn lifetime(text: &str) -> Result<u64, UnitError> {
    if let Ok(count @ 1..=BARE_DAYS_MAX) = text.trim().parse::<u64>() {
        eprintln!("warning: `{text}` is taken as seconds; write {count}s for that, or {count}d");
    }
    seconds(text)
}

/// The number before a capital `M`, unless days or hours before it, or seconds after it, show that it is minutes.
fn minutes_or_months(text: &str) -> Option<&str> {
    let (before, after) = text.trim().split_once('M')?;
    let before = before.trim_end();
    let count = &before[before.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.').len()..];
    let is_clear =
        before.contains(['d', 'D', 'h', 'H']) || after.starts_with(char::is_alphabetic) || after.ends_with(['s', 'S']);
    Some(count).filter(|count| !count.is_empty() && !is_clear)
}

fn plain_seconds(text: &str) -> Result<u64, UnitError> {
    let trimmed = text.trim();
    if let Ok(seconds) = trimmed.parse() {
        return Ok(seconds);
    }
    // In lower case, because the library reads `M` as months.
    match humantime::parse_duration(&trimmed.to_lowercase()) {
        Ok(duration) if duration.subsec_nanos() == 0 => Ok(duration.as_secs()),
        Ok(_) => Err(UnitError(format!("`{text}` is not a whole number of seconds"))),
        Err(_) => {
            Err(UnitError(format!("`{text}` is not a duration; write seconds or a number with s, m, h or d, as in 5m")))
        }
    }
}

/// Prints a duration with its two largest units: `45 s`, `4 min 10 s`, `3 h 5 min`, `2 d`.
pub fn format_seconds(seconds: u64) -> String {
    let parts = [(seconds / 86_400, "d"), (seconds / 3600 % 24, "h"), (seconds / 60 % 60, "min"), (seconds % 60, "s")];
    let largest = parts.iter().skip_while(|(count, _)| *count == 0).take(2).filter(|(count, _)| *count > 0);
    let words: Vec<String> = largest.map(|(count, unit)| format!("{count} {unit}")).collect();
    if words.is_empty() { "0 s".to_owned() } else { words.join(" ") }
}

/// Parses a time in UTC: `2026-12-29`, `2026-12-29 14:30` or `2026-12-29T14:30:00Z`.
pub fn time(text: &str) -> Result<Timestamp, UnitError> {
    let start = text.trim().trim_end_matches('Z');
    let whole = format!("{start}{}", "0000-00-00T00:00:00".get(start.len().max(10)..).unwrap_or_default());
    let since = humantime::parse_rfc3339_weak(&whole).ok().and_then(|it| it.duration_since(std::time::UNIX_EPOCH).ok());
    let is_complete = matches!(start.len(), 10 | 16 | 19..);
    let nanos = since.filter(|_| is_complete).and_then(|since| since.as_nanos().try_into().ok());
    nanos.map(Timestamp::from_nanos).ok_or_else(|| {
        UnitError(format!("`{text}` is not a time; write it in UTC, as in 2026-12-29 or 2026-12-29T14:30"))
    })
}

/// Prints a time in UTC, to the second.
pub fn format_time(time: Timestamp) -> String {
    humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + time.saturating_since(Timestamp::EPOCH)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_time_is_read_in_utc_with_or_without_its_end() {
        for (text, seconds) in [("1970-01-02", 86_400), ("1970-01-01 01:02", 3720), ("1970-01-01T01:02:03Z", 3723)] {
            assert_eq!(time(text), Ok(Timestamp::from_secs(seconds)), "{text}");
        }
        for text in ["", "yesterday", "1970-01", "1970-01-01T1", "1970-01-01T01:02:03+02:00"] {
            assert!(time(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_are_read_as_people_type_them() {
        for text in ["10G", "10g", "10Gi", "10GiB", "10GB", "10 G", " 10 gib ", "10\u{a0}G", "10240Mi", "10737418240 B"]
        {
            assert_eq!(size(text), Ok(10 * GIB), "{text}");
        }
        for text in ["", "G", "10i", "10ii", "1 0G", "10 G B", "10 gigs", "-1G", "1.5", "99999999P"] {
            assert!(size(text).unwrap_err().to_string().contains("is not a size"), "{text}");
        }
        assert!(size("1,5G").unwrap_err().to_string().contains("contains a comma"));
    }

    #[test]
    fn a_sign_makes_a_size_relative_and_a_fraction_is_rounded_up() {
        let of_100_gib = |text: &str| VolumeSize::parse(text)?.resolve(100 * GIB);
        assert_eq!(of_100_gib("10G"), Ok((10 * GIB, false)));
        assert_eq!(of_100_gib("+10G"), Ok((110 * GIB, false)));
        assert_eq!(of_100_gib(" + 10 Gi"), Ok((110 * GIB, false)));
        assert_eq!(of_100_gib("-10G"), Ok((90 * GIB, false)));
        assert_eq!(of_100_gib("1.5G"), Ok((3 * GIB / 2, false)));
        assert_eq!(of_100_gib("1.1G"), Ok((1_181_118_464, true)));
        assert_eq!(of_100_gib("-1.1G"), Ok((100 * GIB - 1_181_114_368, true)));
        for (text, cause) in [
            ("-100G", "cannot take 100 GiB"),
            ("1000", "is 4096"),
            ("0", "positive multiple"),
            ("-+1G", "not a size"),
            ("+18446744073709551615", "too large"),
        ] {
            assert!(of_100_gib(text).unwrap_err().to_string().contains(cause), "{text}");
        }
    }

    #[test]
    fn bits_are_refused_with_both_readings() {
        for text in ["200M", "200MB/s", "200 MiB/s", "200MBps", "200mb/s", "200Mb"] {
            assert_eq!(rate(text), Ok(200 << 20), "{text}");
        }
        for text in ["1Gb/s", "1 Gbit/s", "1Gbit", "1Gbps", "1GBit/s"] {
            assert!(
                rate(text).unwrap_err().to_string().ends_with("write 119M for so many bits, or 1G for so many bytes"),
                "{text}"
            );
        }
        assert!(rate("80Mib/s").unwrap_err().to_string().contains("write 10M for"));
        assert!(rate("100mbps").unwrap_err().to_string().contains("bits per second"));
    }

    #[test]
    fn a_capital_m_is_refused_where_months_are_possible() {
        let within_a_year = |text| period(text, 366 * 86_400);
        for text in ["1M", " 12 M", "1Y6M", "1.5M", "1M15d"] {
            assert!(within_a_year(text).unwrap_err().to_string().contains("minutes or months"), "{text}");
        }
        for (text, seconds) in [("15M", 900), ("1H5M", 3900), ("5M30S", 330), ("5MIN", 300), ("1months", 2_630_016)] {
            assert_eq!(within_a_year(text), Ok(seconds), "{text}");
        }
    }

    #[test]
    fn durations_take_units() {
        for text in ["300", " 300 ", "300s", "300 sec", "5m", "5M", "5 min", "4m60s"] {
            assert_eq!(seconds(text), Ok(300), "{text}");
        }
        assert_eq!((seconds("1h30m"), seconds("1.5h")), (Ok(5400), Ok(5400)));
        for text in ["", "m", "-5m", "5 parsecs", "500ms", "1.5"] {
            assert!(seconds(text).is_err(), "{text}");
        }
        let printed = [0, 45, 250, 3600, 11_109, 172_805].map(format_seconds);
        assert_eq!(printed, ["0 s", "45 s", "4 min 10 s", "1 h", "3 h 5 min", "2 d"]);
    }
}
