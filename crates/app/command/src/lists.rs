//! Tags and `KEY=VALUE` words as people type them.

use crate::exit::usage;
use anyhow::Result;
use std::collections::BTreeMap;

/// Reads one `KEY[=VALUE]`. What looks like several is refused, unless its commas are written as `\,`.
pub fn tag(text: &str) -> Result<String> {
    let unescaped = text.replace("\\,", "");
    let (key, value) = unescaped.split_once('=').unwrap_or((&unescaped, ""));
    if key.contains(',') || value.split_once(',').is_some_and(|(_, rest)| rest.contains('=')) {
        let one = text.replace(',', "\\,");
        return Err(usage(format!("`{text}` may be one tag or several; give each separately, or write '{one}'")));
    }
    Ok(text.replace("\\,", ","))
}

/// Refuses a key that is given twice with different values.
pub fn refuse_repeats<'a>(words: impl IntoIterator<Item = &'a String>) -> Result<()> {
    let mut seen = BTreeMap::new();
    for word in words {
        let (typed, value) = word.split_once('=').unwrap_or((word, ""));
        let key = if typed.starts_with("tag.") {
            typed.to_owned()
        } else {
            typed.trim().trim_start_matches('/').to_lowercase().replace('_', "-")
        };
        if let Some(earlier) = seen.insert(key, value).filter(|earlier| *earlier != value) {
            return Err(usage(format!("{typed} is given twice, as `{earlier}` and as `{value}`; give one of them")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_key_and_a_list_in_one_tag_are_refused() {
        let check = |line: &str| refuse_repeats(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert!(check("iops-limit=1 IOPS_limit=2").unwrap_err().to_string().contains("twice, as `1` and as `2`"));
        assert!(check("tier=1 tier=1 tag.a=1 tag.A=2").is_ok());
        assert!(tag("env=prod,team=db").unwrap_err().to_string().ends_with(r"'env=prod\,team=db'"));
        assert_eq!(tag(r"dn=cn=a\,ou=b").unwrap(), "dn=cn=a,ou=b");
        for text in ["env", "hosts=a,b", "query=a=b"] {
            assert_eq!(tag(text).unwrap(), text);
        }
    }
}
