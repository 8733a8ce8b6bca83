//! Errors and times that lack a type of their own.

use super::{in_code, line_at};

/// `Result<_, String>`.
pub fn string_errors(text: &str) -> Vec<usize> {
    in_code(text, "Result<").filter(|&offset| generic_type(&text[offset..]).ends_with(", String>")).collect()
}

/// Those of [`string_errors`] that another crate may see.
pub fn public_string_errors(text: &str) -> Vec<usize> {
    let mut found = string_errors(text);
    found.retain(|&offset| {
        let mut line = line_at(text, offset);
        // The last line of a long signature.
        if line.starts_with(')') {
            line = line_at(text, text[..offset].rfind("fn ").unwrap_or(offset));
        }
        line.starts_with("pub ")
    });
    found
}

/// Searches in what is probably the text of an error.
pub fn error_text_matches(text: &str) -> Vec<usize> {
    const TEXTS: [&str; 7] = [".to_string()", ":#}\")", "error", "message", "why", "reason", "detail"];
    const SEARCHES: [&str; 4] = [".contains(", ".starts_with(", ".ends_with(", ".strip_prefix("];
    let searches = SEARCHES.iter().flat_map(|search| in_code(text, search));
    searches.filter(|&offset| TEXTS.iter().any(|name| text[..offset].ends_with(name))).collect()
}

/// Fields, parameters and constants that hold nanoseconds as an integer.
pub fn bare_nanoseconds(text: &str) -> Vec<usize> {
    let is_integer = |offset: &usize| {
        let declared = &text[offset + "_ns: ".len()..];
        let declared = declared.trim_start_matches("Cell<").trim_start_matches("Option<");
        ["u64", "i64", "u128", "i128"]
            .iter()
            .filter_map(|name| declared.strip_prefix(name))
            .any(|rest| !rest.starts_with("::"))
    };
    in_code(text, "_ns: ").chain(in_code(text, "_NS: ")).filter(is_integer).collect()
}

/// The start of `text`, up to the `>` that closes its first `<`.
fn generic_type(text: &str) -> &str {
    let mut depth = 0;
    for (offset, byte) in text.bytes().enumerate() {
        match byte {
            b'<' => depth += 1,
            b'>' if depth == 1 => return &text[..=offset],
            b'>' => depth -= 1,
            _ => {}
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_counts_only_as_the_error() {
        let text = "fn a() -> io::Result<Map<u8, String>> {}\n\
            pub(crate) fn b() -> Result<Vec<u8>, String> {}\n\
            pub fn c(\n    x: u8,\n) -> Result<(), String> {}\n";
        assert_eq!(string_errors(text).len(), 2);
        assert_eq!(public_string_errors(text), [text.rfind("Result").unwrap()]);
    }

    #[test]
    fn searches_in_messages_count() {
        assert_eq!(error_text_matches("error.to_string().contains(BUSY) || name.contains('@')").len(), 1);
    }

    #[test]
    fn nanoseconds_count_where_they_are_declared() {
        assert_eq!(bare_nanoseconds("const A_NS: u64 = 1; fn f(at_ns: Option<u64>)").len(), 2);
        assert!(bare_nanoseconds("at_ns: Timestamp, A { end_ns: u64::MAX }").is_empty());
    }
}
