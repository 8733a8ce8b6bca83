//! Dates and ranges in all forms that HTTP allows.

use crate::attributes::format_time;
use s3s::dto::TimestampFormat;
use std::ops::Range;
use time::OffsetDateTime;
use time::format_description::well_known::{Iso8601, Rfc2822};

/// Longer text is no date. The parser of RFC 2822 recurses into comments.
const DATE_SIZE_MAX: usize = 64;

/// Seconds since 1970, from one of the three forms of HTTP, from RFC 2822 or from ISO 8601.
pub fn date(text: &str) -> Option<i64> {
    let text = Some(text).filter(|text| text.len() <= DATE_SIZE_MAX)?;
    let time = OffsetDateTime::parse(text, &Iso8601::PARSING).ok();
    let time = time.or_else(|| httpdate::parse_http_date(text).ok().map(OffsetDateTime::from));
    Some(time.or_else(|| OffsetDateTime::parse(&text.replace("UTC", "GMT"), &Rfc2822).ok())?.unix_timestamp())
}

/// A time as Signature V4 writes it.
pub fn compact_date(ms: u64) -> String {
    format_time(ms, TimestampFormat::DateTime)[..19].replace(['-', ':'], "") + "Z"
}

/// The bytes of an object that a `Range` header selects; empty if it cannot be satisfied. As at Amazon, a header
/// that is malformed or has several ranges is ignored.
pub fn range(text: &str, size: u64) -> Option<Range<u64>> {
    let (_, list) = text.split_once('=').filter(|(unit, _)| unit.trim().eq_ignore_ascii_case("bytes"))?;
    let number = |digits: &str| {
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        is_number.then(|| digits.parse().unwrap_or(u64::MAX))
    };
    match list.trim_matches([' ', '\t', ',']).split_once('-')? {
        // RFC 9110, section 14.1.3: this selects all of an empty object, which no `Content-Range` can say.
        ("", count) if size == 0 && number(count)? > 0 => None,
        ("", count) => Some(size.saturating_sub(number(count)?)..size),
        (first, "") => Some(number(first)?.min(size)..size),
        (first, last) => {
            let first = number(first)?;
            let last = number(last)?;
            (first <= last).then(|| first.min(size)..last.saturating_add(1).min(size))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_of_a_date_agree() {
        let http = ["Sun, 06 Nov 1994 08:49:37 GMT", "Sunday, 06-Nov-94 08:49:37 GMT", "Sun Nov  6 08:49:37 1994"];
        let others = ["Sun, 6 Nov 1994 09:49:37 +0100", "19941106T084937Z", "1994-11-06T08:49:37.000Z"];
        http.iter().chain(&others).for_each(|text| assert_eq!(date(text), Some(784_111_777), "{text}"));
        assert_eq!(date("0"), None);
    }

    #[test]
    fn a_range_is_clamped_or_ignored() {
        assert_eq!(range("Bytes= 2-99999999999999999999999,", 9), Some(2..9));
        assert_eq!(range("bytes=-20", 9), Some(0..9));
        assert_eq!([range("bytes=-8", 0), range("bytes=0-7", 0)], [None, Some(0..0)]);
        ["bytes=-0", "bytes=9-", "bytes=10-12"].iter().for_each(|text| assert_eq!(range(text, 9), Some(9..9)));
        ["bytes=0-1,3-4", "bytes=3-2", "bytes=-", "lines=0-1"].iter().for_each(|text| assert_eq!(range(text, 9), None));
    }
}
