//! Sizes and durations as people type them.
//!
//! The metadata servers parse attributes and parameters with a fixed grammar that is part of the log's format. The
//! command line accepts more spellings and sends plain numbers.

use cairn_types::{BLOCK_SIZE_U64, parse_size};

/// Parses a size in bytes: `4096`, `10G`, `10Gi`, `10 GiB`, `1.5T`. All units are binary.
pub fn size(text: &str) -> Result<u64, String> {
    if text.contains(',') {
        return Err(format!("`{text}` contains a comma; write a decimal point and no digit grouping, as in 1.5G"));
    }
    let trimmed = text.trim();
    let number = trimmed.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = &trimmed[number.len()..];
    let unit = unit.strip_suffix(['i', 'I']).filter(|letter| letter.len() == 1).unwrap_or(unit);
    parse_size(&format!("{}{unit}", number.trim_end()))
        .map_err(|_| format!("`{text}` is not a size; write bytes or a number with K, M, G, T or P, as in 10G"))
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
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        // U+2212 and U+2013 are what a minus becomes in typeset text.
        let (sign, rest) = match (text.strip_prefix('+'), text.strip_prefix(['-', '\u{2212}', '\u{2013}'])) {
            (Some(rest), _) => (Some(Sign::Plus), rest),
            (_, Some(rest)) => (Some(Sign::Minus), rest),
            _ => (None, text),
        };
        if rest.trim_start().starts_with(['+', '-']) {
            return Err(format!("`{text}` is not a size; write 10G, +10G or -10G"));
        }
        Ok(Self { sign, bytes: size(rest)?, approximate: rest.contains('.') })
    }

    /// The new size of a volume that has `current` bytes, and whether it was rounded up to a whole block.
    pub fn resolve(self, current: u64) -> Result<(u64, bool), String> {
        let too_large = || "the size is too large".to_owned();
        let wanted = match self.sign {
            None => self.bytes,
            Some(Sign::Plus) => current.checked_add(self.bytes).ok_or_else(too_large)?,
            Some(Sign::Minus) => current.checked_sub(self.bytes).filter(|left| *left > 0).ok_or_else(|| {
                let (less, current) = (cairn_types::format_size(self.bytes), cairn_types::format_size(current));
                format!("cannot take {less} from a volume of {current}")
            })?,
        };
        let rounded = wanted.checked_next_multiple_of(BLOCK_SIZE_U64).ok_or_else(too_large)?;
        if rounded == 0 || (rounded != wanted && !self.approximate) {
            let next = rounded.max(BLOCK_SIZE_U64);
            return Err(format!(
                "a volume's size is a positive multiple of {BLOCK_SIZE_U64} bytes; the next one after {wanted} is {next}"
            ));
        }
        Ok((rounded, rounded != wanted))
    }
}

/// Parses a duration in whole seconds: `300`, `300s`, `5m`, `5 min`, `1h30m`, `2d`.
pub fn seconds(text: &str) -> Result<u64, String> {
    let trimmed = text.trim();
    if let Ok(seconds) = trimmed.parse() {
        return Ok(seconds);
    }
    // In lower case, because the library reads `M` as months.
    match humantime::parse_duration(&trimmed.to_lowercase()) {
        Ok(duration) if duration.subsec_nanos() == 0 => Ok(duration.as_secs()),
        Ok(_) => Err(format!("`{text}` is not a whole number of seconds")),
        Err(_) => Err(format!("`{text}` is not a duration; write seconds or a number with s, m, h or d, as in 5m")),
    }
}

/// Prints a duration with its two largest units: `45 s`, `4 min 10 s`, `3 h 5 min`, `2 d`.
pub fn format_seconds(seconds: u64) -> String {
    let parts = [(seconds / 86_400, "d"), (seconds / 3600 % 24, "h"), (seconds / 60 % 60, "min"), (seconds % 60, "s")];
    let largest = parts.iter().skip_while(|(count, _)| *count == 0).take(2).filter(|(count, _)| *count > 0);
    let words: Vec<String> = largest.map(|(count, unit)| format!("{count} {unit}")).collect();
    if words.is_empty() { "0 s".to_owned() } else { words.join(" ") }
}

/// Prints nanoseconds since 1970 as a time in UTC, to the second.
pub fn format_time(wall_ns: u64) -> String {
    humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + std::time::Duration::from_nanos(wall_ns)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn sizes_are_read_as_people_type_them() {
        for text in ["10G", "10g", "10Gi", "10GiB", "10GB", "10 G", " 10 gib ", "10\u{a0}G", "10240Mi", "10737418240 B"]
        {
            assert_eq!(size(text), Ok(10 * GIB), "{text}");
        }
        for text in ["", "G", "10i", "10ii", "1 0G", "10 G B", "10 gigs", "-1G", "1.5", "99999999P"] {
            assert!(size(text).unwrap_err().contains("is not a size"), "{text}");
        }
        assert!(size("1,5G").unwrap_err().contains("contains a comma"));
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
            assert!(of_100_gib(text).unwrap_err().contains(cause), "{text}");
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
