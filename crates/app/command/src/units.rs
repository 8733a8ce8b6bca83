//! Sizes and durations as people type them.
//!
//! The metadata servers parse attributes and parameters with a fixed grammar that is part of the log's format. The
//! command line accepts more spellings and sends plain numbers. A spelling with two readings is refused.

use cairn_types::{BLOCK_SIZE_U64, Timestamp, parse_size};

/// A bare number below this is more likely a count of minutes, hours or days than of seconds.
const BARE_PERIOD_MIN: u64 = 60;
/// A bare number up to this may be a count of days.
const BARE_DAYS_MAX: u64 = 366;
/// A bare number below this may be a count of minutes, hours or days to keep something.
const BARE_RETENTION_MIN: u64 = 86_400;
/// A bare number below this may be a count of mebibytes, gibibytes or tebibytes.
const BARE_QUOTA_MIN: u64 = 1 << 20;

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
        let choices = format!("write {whole}.{fraction}0{unit} for {taken}, or {whole}{fraction}{unit}");
        return Err(UnitError(format!("the dot in `{text}` may group digits; {choices}")));
    }
    Ok(bytes)
}

/// Reads a limit with `parse`. Every limit is removed by `0`, `none`, `off` or `unlimited`, which give zero.
fn limit(text: &str, parse: fn(&str) -> Result<u64, UnitError>) -> Result<u64, UnitError> {
    let text = text.trim();
    if ["none", "unlimited", "off"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
        return Ok(0);
    }
    if text.starts_with(['-', '\u{2212}']) {
        return Err(UnitError("a limit cannot be negative; 0 or `none` removes it".to_owned()));
    }
    parse(text)
}

/// Parses a limit of bytes, which needs a unit unless it is large.
pub fn quota(text: &str) -> Result<u64, UnitError> {
    limit(text, |text| match text.parse::<u64>() {
        Ok(count @ 1..BARE_QUOTA_MIN) => {
            Err(UnitError(format!("`{text}` has no unit; write {count}B, {count}M, {count}G or {count}T")))
        }
        _ => size(text),
    })
}

/// Parses a limit of things, or of things per second: `500`, `20k`, `1.5k`, `2M`. These units are decimal.
pub fn count(text: &str) -> Result<u64, UnitError> {
    limit(text, |text| {
        let number = text.strip_suffix("/s").unwrap_or(text);
        let scaled = |ends: [char; 2], zeros| Some((number.strip_suffix(ends)?.trim_end(), zeros));
        let (number, zeros) = scaled(['k', 'K'], 3).or(scaled(['m', 'M'], 6)).unwrap_or((number, 0));
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let count = format!("{whole}{fraction:0<zeros$}").parse().ok();
        let count = count.filter(|_| !whole.is_empty() && fraction.len() <= zeros);
        count.ok_or_else(|| UnitError(format!("`{text}` is not a whole number, such as 500, 1.5k or 2M")))
    })
}

/// Parses a limit of bytes per second: `200M` or `200MB/s`. Bits are refused.
pub fn rate(text: &str) -> Result<u64, UnitError> {
    limit(text, bytes_per_second)
}

fn bytes_per_second(text: &str) -> Result<u64, UnitError> {
    let per_second = ["/s", "/S", "/sec", "ps"].iter().find_map(|end| text.strip_suffix(end));
    let amount = per_second.unwrap_or(text).trim_end();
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
    Err(UnitError(format!("`{text}` reads as bits per second, and limits are in bytes; {choices}")))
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

/// Parses a duration in whole seconds: `300`, `300s`, `5m`, `5 min`, `1h30m`, `2d`.
pub fn seconds(text: &str) -> Result<u64, UnitError> {
    if let Some(count) = minutes_or_months(text) {
        return Err(UnitError(format!("in `{text}`, M may be minutes or months; write {count}m or {count}months")));
    }
    plain_seconds(text)
}

/// As [`seconds`], for the time between two runs.
pub fn period(text: &str) -> Result<u64, UnitError> {
    seconds_with_unit_below(text, BARE_PERIOD_MIN)
}

/// As [`seconds`], for the time after which something is deleted.
pub fn retention(text: &str) -> Result<u64, UnitError> {
    seconds_with_unit_below(text, BARE_RETENTION_MIN)
}

/// As [`seconds`], for the lifetime of a credential.
pub fn lifetime(text: &str) -> Result<u64, UnitError> {
    seconds_with_unit_below(text, BARE_DAYS_MAX + 1)
}

fn seconds_with_unit_below(text: &str, bare_min: u64) -> Result<u64, UnitError> {
    match text.trim().parse::<u64>() {
        Ok(count) if (1..bare_min).contains(&count) => {
            Err(UnitError(format!("`{text}` has no unit; write {count}s, {count}m, {count}h or {count}d")))
        }
        _ => seconds(text),
    }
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

/// Parses a time: `2026-12-29`, `2026-12-29 14:30` or `2026-12-29T14:30:00+01:00`. Without an offset it is in UTC.
pub fn time(text: &str) -> Result<Timestamp, UnitError> {
    Timestamp::parse(text.trim()).ok_or_else(|| {
        UnitError(format!("`{text}` is not a time; write 2026-12-29, or 2026-12-29T14:30 in UTC, or add an offset"))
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
    fn what_has_two_readings_is_refused_with_both() {
        let refusals = [
            (quota("500"), "500B, 500M, 500G"),
            (retention("3600"), "3600s, 3600m"),
            (period("30"), "30s, 30m"),
            (lifetime("365"), "365d"),
            (size("1.500G"), "1.5000G for 1.50 GiB, or 1500G"),
            (rate("200Mb"), "200M for so many bytes"),
        ];
        for (refusal, choices) in refusals {
            assert!(refusal.clone().unwrap_err().to_string().contains(choices), "{refusal:?}");
        }
        let clear = [quota("1048576"), quota("5B"), retention("604800"), retention("30s"), period("60"), period("0")];
        assert_eq!(clear, [1 << 20, 5, 604_800, 30, 60, 0].map(Ok));
    }

    #[test]
    fn all_limits_take_the_same_forms() {
        for parse in [quota, count, rate] {
            assert_eq!(["0", "none", " Off ", "unlimited"].map(parse), [0; 4].map(Ok));
            assert!(parse("-5").unwrap_err().to_string().contains("cannot be negative"));
        }
        assert_eq!(["500", " 20 K ", "1.5k", "2M", "7/s"].map(count), [500, 20_000, 1500, 2_000_000, 7].map(Ok));
        for text in ["", "k", "0.5", "1.000", "1.0005k", "1,000", "2G", "99999999999999999M"] {
            assert!(count(text).is_err(), "{text}");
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
        for text in ["200M", "200MB/s", "200 MiB/s", "200MBps"] {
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
    fn a_capital_m_is_refused_where_it_may_be_months() {
        for text in ["1M", " 12 M", "1Y6M", "1.5M", "1M15d"] {
            assert!(period(text).unwrap_err().to_string().contains("minutes or months"), "{text}");
        }
        for (text, seconds) in [("1H5M", 3900), ("5M30S", 330), ("5MIN", 300), ("1months", 2_630_016)] {
            assert_eq!(period(text), Ok(seconds), "{text}");
        }
    }

    #[test]
    fn durations_take_units() {
        for text in ["300", " 300 ", "300s", "300 sec", "5m", "5 min", "4m60s"] {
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
