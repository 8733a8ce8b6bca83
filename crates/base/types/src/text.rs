//! Text that comes from users: names and paths in line-oriented output, and files saved by an editor.

use std::borrow::Cow;
use std::fmt::Write;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The largest text file that is read.
pub const FILE_SIZE_MAX: u64 = 1 << 20;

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
/// [`ErrorKind::InvalidData`] for anything else.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed || text.contains('\0') {
        return Err(io::Error::new(ErrorKind::InvalidData, "it is not UTF-8 text, or UTF-16 with a byte order mark"));
    }
    Ok(text.into_owned())
}

/// Reads all of `input`, and [decodes](decode) it.
///
/// # Errors
/// Also [`ErrorKind::FileTooLarge`] beyond [`FILE_SIZE_MAX`].
pub fn read(input: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if input.take(FILE_SIZE_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_SIZE_MAX {
        return Err(io::Error::new(ErrorKind::FileTooLarge, "it is larger than 1 MiB"));
    }
    decode(&bytes)
}

/// As [`read`], for the file at `path`.
///
/// # Errors
/// Also if it cannot be opened.
pub fn read_file(path: &Path) -> io::Result<String> {
    read(std::fs::File::open(path)?)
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
        for bytes in [&b"\xff\xfea"[..], b"\xe4", b"a\0b\0", b"\xff\xfe\0\0a\0\0\0"] {
            assert_eq!(decode(bytes).unwrap_err().kind(), ErrorKind::InvalidData);
        }
        assert_eq!(read(io::repeat(b'x')).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }
}
