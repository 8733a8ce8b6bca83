//! Text that comes from users: names and paths in line-oriented output, and files saved by an editor.

use std::borrow::Cow;
use std::fmt::Write;
use std::io;

/// True for a character that ends a line, controls a terminal or reorders the text around it.
pub fn needs_escape(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Makes `text` safe to print within one line: control characters become `\n`, `\t`, `\x1b` or `\u{202e}`.
///
/// Backslashes are kept, so escaping twice changes nothing. The result is for people; programs read JSON.
pub fn escape(text: &str) -> Cow<'_, str> {
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            '\n' | '\r' | '\t' => escaped.extend(c.escape_default()),
            c if c.is_ascii_control() => write!(escaped, "\\x{:02x}", c as u8).expect("a string takes any text"),
            c if needs_escape(c) => escaped.extend(c.escape_unicode()),
            c => escaped.push(c),
        }
    }
    Cow::Owned(escaped)
}

/// Quotes one argument of a command that a user may copy into a shell. Plain words stay as they are.
///
/// Control characters and bytes that are not UTF-8 use the `$'...'` form of POSIX.1-2024, which fits on one line.
pub fn shell_quote(word: impl AsRef<std::ffi::OsStr>) -> String {
    let bytes = word.as_ref().as_encoded_bytes();
    let is_plain = |c: char| c.is_alphanumeric() || "_-+./:,@%".contains(c);
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && text.chars().all(is_plain) => text.to_owned(),
        Ok(text) if !text.contains(needs_escape) => format!("'{}'", text.replace('\'', r"'\''")),
        _ => {
            let byte = |byte: &u8| match byte {
                b'\n' => r"\n".to_owned(),
                b'\'' | b'\\' => format!("\\{}", *byte as char),
                b' '..=b'~' => (*byte as char).to_string(),
                _ => format!("\\{byte:03o}"),
            };
            format!("$'{}'", bytes.iter().map(byte).collect::<String>())
        }
    }
}

/// Decodes a text file: UTF-8 with or without a byte order mark, or UTF-16 with one, as Windows tools save it.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] for anything else, as `std::fs::read_to_string` reports it.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let utf16 = |body: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Option<Vec<u16>> = body.chunks(2).map(|pair| pair.try_into().ok().map(unit)).collect();
        String::from_utf16(&units?).ok()
    };
    let text = match bytes {
        [0xff, 0xfe, body @ ..] => utf16(body, u16::from_le_bytes),
        [0xfe, 0xff, body @ ..] => utf16(body, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, body @ ..] | body => std::str::from_utf8(body).ok().map(str::to_owned),
    };
    text.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the file is not UTF-8 text"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_text_is_one_line_without_terminal_controls() {
        assert_eq!(escape("größe 日本 a\\b"), "größe 日本 a\\b");
        let escaped = escape("a\nb\r\t\x1b[2J\0\u{9b}\u{2028}\u{202e}");
        assert_eq!(escaped, r"a\nb\r\t\x1b[2J\x00\u{9b}\u{2028}\u{202e}");
        assert_eq!(escape(&escaped), escaped);
    }

    #[test]
    fn only_words_that_a_shell_would_change_are_quoted() {
        for (word, quoted) in [
            ("/srv/disk-1/cs", "/srv/disk-1/cs"),
            ("", "''"),
            ("my disk; $HOME", "'my disk; $HOME'"),
            ("~", "'~'"),
            ("it's", r"'it'\''s'"),
            ("it's\n\x1b1\\", r"$'it\'s\n\0331\\'"),
        ] {
            assert_eq!(shell_quote(word), quoted);
        }
    }

    #[test]
    fn a_byte_order_mark_is_not_part_of_the_text() {
        for bytes in [&b"ab"[..], b"\xef\xbb\xbfab", b"\xff\xfea\0b\0", b"\xfe\xff\0a\0b"] {
            assert_eq!(decode(bytes).unwrap(), "ab");
        }
        assert!(decode(b"\xff\xfea").is_err() && decode(b"\xe4").is_err());
    }
}
