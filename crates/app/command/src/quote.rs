//! Users' text in the output: escaped in lines, quoted in commands, percent-encoded in URIs.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use std::ffi::OsStr;

pub use cairn_types::text::{escape, shell_quote as shell};

/// Everything but the unreserved characters of RFC 3986, section 2.3, and the slash.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// Encodes a name or a path for the path or the query of a URI.
pub fn uri(part: impl AsRef<OsStr>) -> String {
    percent_encode(part.as_ref().as_encoded_bytes(), ENCODED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::ffi::OsStrExt;

    #[test]
    fn a_uri_keeps_its_structure_whatever_the_name() {
        assert_eq!(uri("/run/vm-1.sock"), "/run/vm-1.sock");
        assert_eq!(uri("a b?c#d&e%ü\n"), "a%20b%3Fc%23d%26e%25%C3%BC%0A");
    }

    #[test]
    fn a_shell_reads_a_quoted_word_back_unchanged() {
        for word in [&b"a b"[..], b"", b"$(echo x) `y` *", b"it's \"so\" \\", b"two\nlines\x1b1", b"\xff'\\"] {
            let script = format!("printf %s {}", shell(OsStr::from_bytes(word)));
            let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(output.stdout, word, "{script}");
        }
    }
}
