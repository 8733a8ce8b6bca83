//! The `key=value` text of login and text PDUs (RFC 7143, section 6.1).

pub(crate) use cairn_types::hex::encode as hex;
use std::fmt::Display;
use std::io::Write as _;

const KEY_SIZE_MAX: usize = 63;
const PAIRS_MAX: usize = 128;

/// The pairs of one request, in order.
pub(crate) struct Pairs<'a>(pub Vec<(&'a str, &'a str)>);

impl<'a> Pairs<'a> {
    /// Returns `None` for text that is malformed or repeats a key.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut pairs = Self(Vec::new());
        for pair in std::str::from_utf8(bytes).ok()?.split('\0').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=')?;
            if !(1..=KEY_SIZE_MAX).contains(&key.len()) || pairs.get(key).is_some() || pairs.0.len() == PAIRS_MAX {
                return None;
            }
            pairs.0.push((key, value));
        }
        Some(pairs)
    }

    pub fn get(&self, key: &str) -> Option<&'a str> {
        self.0.iter().find(|(found, _)| *found == key).map(|(_, value)| *value)
    }
}

pub(crate) fn put(text: &mut Vec<u8>, key: &str, value: impl Display) {
    write!(text, "{key}={value}\0").expect("writing to memory succeeds");
}

pub(crate) fn offers(list: &str, value: &str) -> bool {
    list.split(',').any(|offered| offered == value)
}

/// A decimal or hexadecimal number.
pub(crate) fn number(text: &str) -> Option<u32> {
    match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(digits) => u32::from_str_radix(digits, 16).ok(),
        None => text.parse().ok(),
    }
}

/// A binary value in hexadecimal (`0x`) or base64 (`0b`).
pub(crate) fn binary(text: &str) -> Option<Vec<u8>> {
    const BASE64: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let (prefix, digits) = text.split_at_checked(2)?;
    // An odd number of hexadecimal digits has an implied leading zero.
    let (width, digits, mut count) = match prefix {
        "0x" | "0X" => (4, digits, digits.len() % 2 * 4),
        "0b" | "0B" => (6, digits.trim_end_matches('='), 0),
        _ => return None,
    };
    let mut bytes = Vec::new();
    let mut bits = 0u32;
    for digit in digits.chars() {
        let value = if width == 4 { digit.to_digit(16)? } else { BASE64.find(digit)? as u32 };
        bits = bits << width | value;
        count += width;
        if count >= 8 {
            count -= 8;
            bytes.push((bits >> count) as u8);
        }
    }
    (!bytes.is_empty()).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_values_are_read_in_both_encodings() {
        assert_eq!(binary("0x1aB"), Some(vec![1, 0xab]));
        assert_eq!(binary("0bY2Fpcm4="), Some(b"cairn".to_vec()));
        for bad in ["", "0x", "12", "0xg0", "0b!!", "0é"] {
            assert_eq!(binary(bad), None, "{bad}");
        }
    }

    #[test]
    fn malformed_text_is_refused() {
        assert_eq!(Pairs::parse(b"a=1\0b=x=y\0\0").unwrap().0, [("a", "1"), ("b", "x=y")]);
        for bad in [&b"a\0"[..], b"=1\0", b"a=1\0a=2\0", b"a=\xff\0"] {
            assert!(Pairs::parse(bad).is_none(), "{bad:?}");
        }
    }
}
