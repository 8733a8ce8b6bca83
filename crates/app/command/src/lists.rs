//! Tags and `KEY=VALUE` words as people type them. A script may rely on their plain reading, so doubts are warnings.

use std::collections::BTreeMap;
use std::convert::Infallible;

/// Reads one `KEY[=VALUE]`, and warns if it looks like several.
pub fn tag(text: &str) -> Result<String, Infallible> {
    if let Some(doubt) = several_tags(text) {
        eprintln!("warning: {doubt}");
    }
    Ok(text.to_owned())
}

fn several_tags(text: &str) -> Option<String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    (key.contains(',') || value.split_once(',')?.1.contains('=')).then(|| {
        format!("`{text}` is one tag, {key}, with the value `{value}`; give each tag separately if you mean several")
    })
}

/// Warns of each key that is given twice with different values. The last one counts.
pub fn warn_of_repeats<'a>(words: impl IntoIterator<Item = &'a String>) {
    repeats(words).iter().for_each(|doubt| eprintln!("warning: {doubt}"));
}

fn repeats<'a>(words: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    let mut seen = BTreeMap::new();
    let mut doubts = Vec::new();
    for word in words {
        let (typed, value) = word.split_once('=').unwrap_or((word, ""));
        let key = if typed.starts_with("tag.") {
            typed.to_owned()
        } else {
            typed.trim().trim_start_matches('/').to_lowercase().replace('_', "-")
        };
        if let Some(earlier) = seen.insert(key, value).filter(|earlier| *earlier != value) {
            doubts.push(format!("{typed} is given twice, as `{earlier}` and as `{value}`; `{value}` is used"));
        }
    }
    doubts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_key_and_a_list_in_one_tag_are_doubted() {
        let doubts = |line: &str| repeats(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(doubts("iops-limit=1 IOPS_limit=2"), ["IOPS_limit is given twice, as `1` and as `2`; `2` is used"]);
        assert!(doubts("tier=1 tier=1 tag.a=1 tag.A=2").is_empty());
        assert!(several_tags("env=prod,team=db").is_some());
        assert_eq!(["env", "hosts=a,b", "query=a=b"].map(several_tags), [None, None, None]);
    }
}
