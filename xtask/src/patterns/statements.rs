//! Statements and signatures that pack several things into one.

use super::{in_code, line_at};

/// `let (a, b) = (x, y);`. With `else`, the tuple is one condition, and does not count.
pub fn joined_lets(text: &str) -> Vec<usize> {
    let is_joined = |statement: &str| {
        let (_, rest) = split_list(statement.strip_prefix("let ")?)?;
        let (_, value) = rest.split_once('=')?;
        let (values, rest) = split_list(value.trim_start())?;
        Some(values.len() > 1 && rest.starts_with(';'))
    };
    in_code(text, "let (").filter(|&offset| is_joined(&text[offset..]) == Some(true)).collect()
}

/// `(a, b) = (x, y);`.
pub fn joined_assignments(text: &str) -> Vec<usize> {
    let is_joined = |line: &str| line.starts_with('(') && line.ends_with(");");
    in_code(text, ") = (").filter(|&offset| is_joined(line_at(text, offset))).collect()
}

/// Functions with a parameter such as `(a, b): (A, B)`.
pub fn tuple_parameters(text: &str) -> Vec<usize> {
    let has_tuple = |signature: &str| {
        let (parameters, _) = split_list(&signature[signature.find('(')?..])?;
        let mut tuples = parameters.iter().filter_map(|parameter| split_list(parameter));
        Some(tuples.any(|(names, rest)| names.len() > 1 && rest.starts_with(':')))
    };
    in_code(text, "fn ").filter(|&offset| has_tuple(&text[offset..]) == Some(true)).collect()
}

/// `match flag { true => …, false => … }`.
pub fn bool_matches(text: &str) -> Vec<usize> {
    in_code(text, "true =>").filter(|&offset| line_at(text, offset).starts_with("true =>")).collect()
}

/// Splits the parenthesized list at the start of `text` into its elements, and returns what follows it.
fn split_list(text: &str) -> Option<(Vec<&str>, &str)> {
    let list = text.strip_prefix('(')?;
    let mut elements = Vec::new();
    let mut start = 0;
    let mut depth = 0;
    for (offset, byte) in list.bytes().enumerate() {
        match byte {
            b',' | b')' if depth == 0 => {
                elements.push(list[start..offset].trim());
                start = offset + 1;
                if byte == b')' {
                    return Some((elements, &list[start..]));
                }
            }
            b'(' | b'[' | b'{' => depth += 1,
            b')' | b']' | b'}' => depth -= 1,
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tuple_that_is_built_to_be_taken_apart_counts() {
        for (text, count) in [
            ("let (a, b) = (f(1, 2), y);", 1),
            ("let (a, b): (u8, u8) =\n    (x, y);", 1),
            ("let (a, b) = pair();", 0),
            ("let (a, b) = (0..9).partition(f);", 0),
            ("let (Some(a), Some(b)) = (x, y) else { return };", 0),
            ("// let (a, b) = (x, y);", 0),
        ] {
            assert_eq!(joined_lets(text).len(), count, "{text}");
        }
    }

    #[test]
    fn a_tuple_counts_as_a_pattern_but_not_as_a_type() {
        assert_eq!(tuple_parameters("fn f(\n    &self,\n    (a, b): (u8, u8),\n) {}"), [0]);
        assert!(tuple_parameters("fn f(map: Map<u8, (u8, u8)>) { g(|(a, b): Pair| a) }").is_empty());
    }

    #[test]
    fn an_assignment_counts_if_both_sides_are_tuples() {
        assert_eq!(joined_assignments("    (a, b) = (1, 2);\n    (a, b) = pair();\n").len(), 1);
    }

    #[test]
    fn a_match_on_a_bool_counts_once() {
        assert_eq!(bool_matches("match a {\n    true => 1,\n    false => 2,\n}").len(), 1);
        assert!(bool_matches("    Some(a) if a == true => 1,").is_empty());
    }
}
