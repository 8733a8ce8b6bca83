//! Audit events name objects, and more users may read the events than may list a bucket.

use cairn_wire::mds::facts::{Audit, AuditRequest};

const HIDDEN: &str = "(hidden)";

/// Removes the keys and prefixes from the text of an audit event, and from its fact if it has one.
pub fn hide_keys(text: &mut String, audit: Option<&mut Audit>) {
    let hidden = match audit {
        Some(audit) => hide(audit),
        None => cairn_wire::prose_fallback::audit(text).as_mut().and_then(hide),
    };
    if let Some(hidden) = hidden {
        *text = hidden;
    }
}

/// Where the options begin that select objects of a backup.
fn selection(words: &[String]) -> Option<usize> {
    let verb = words.iter().position(|word| word == "restore")?;
    let selects = |word: &String| matches!(word.split('=').next(), Some("--key" | "--prefix"));
    words[verb..].iter().position(selects).map(|index| verb + index)
}

/// Returns the new text if there was something to hide.
fn hide(audit: &mut Audit) -> Option<String> {
    match &mut audit.request {
        AuditRequest::Command { words } if words.iter().any(|word| word == "backup") && selection(words).is_some() => {
            words.truncate(selection(words)?);
            words.push(HIDDEN.to_owned());
            audit.outcome.clear();
        }
        // Options may stand between the words of a command, and its outcome may name a file.
        AuditRequest::Command { words } => {
            let s3 = words.iter().position(|word| word == "s3")?;
            let noun = s3 + words[s3..].iter().position(|word| word == "object")?;
            words.truncate(noun + 2);
            words.push(HIDDEN.to_owned());
            audit.outcome.clear();
        }
        // The API takes keys only in the query.
        AuditRequest::Http { target, .. } => {
            let (path, _) = target.split_once('?').filter(|(path, _)| path.contains("/s3/buckets/"))?;
            *target = format!("{path}?{HIDDEN}");
        }
        AuditRequest::Login => return None,
    }
    Some(audit.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_names_objects_is_hidden() {
        for (text, shown) in [
            (
                "a: GET /api/v1/s3/buckets/b/object?key=k was refused",
                "a: GET /api/v1/s3/buckets/b/object?(hidden) was refused",
            ),
            ("a: cairn s3 -o json object share b k", "a: cairn s3 -o json object share (hidden)"),
            ("a: cairn s3 object share b 'k /api/v1/s3/buckets/?'", "a: cairn s3 object share (hidden)"),
            ("a: DELETE /api/v1/s3/buckets/b was refused?", "a: DELETE /api/v1/s3/buckets/b was refused?"),
            ("a: cairn backup restore bucket/b --prefix=p", "a: cairn backup restore bucket/b (hidden)"),
            ("a: cairn s3 bucket delete b", "a: cairn s3 bucket delete b"),
        ] {
            let mut text = text.to_owned();
            hide_keys(&mut text, None);
            assert_eq!(text, shown);
        }
    }

    #[test]
    fn keys_are_hidden_in_the_fact_whatever_the_text_says() {
        let words = Vec::from(["s3", "object", "share", "b", "key"].map(str::to_owned));
        let mut audit = Audit::new("a", "for b: c", AuditRequest::Command { words }).with_outcome("failed: key");
        let mut text = audit.to_string();
        hide_keys(&mut text, Some(&mut audit));
        assert_eq!(text, "a for b: c: cairn s3 object share (hidden)");
        assert_eq!(audit.to_string(), text);
    }
}
