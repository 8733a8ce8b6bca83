//! Audit events and jobs name files and objects, and more users may read them than may list a directory or a bucket.

use crate::access::Role;
use cairn_wire::mds::ClusterEvent;
use cairn_wire::mds::facts::{Audit, AuditRequest};

const HIDDEN: &str = "(hidden)";

/// Removes from an event, and from its fact, the names that `role` may not see.
pub fn hide_from(role: Role, event: &mut ClusterEvent, mut audit: Option<&mut Audit>) {
    if role < Role::Admin && super::is_audit(event) {
        hide_keys(&mut event.text, audit.as_deref_mut());
    }
    if role < Role::Operator && super::is_audit(event) {
        hide_files(&mut event.text, audit);
    }
}

/// Removes the keys and prefixes from the text of an audit event, and from its fact if it has one.
pub fn hide_keys(text: &mut String, audit: Option<&mut Audit>) {
    rewrite(text, audit, hide);
}

/// The same for the names of files and directories.
pub fn hide_files(text: &mut String, audit: Option<&mut Audit>) {
    rewrite(text, audit, |audit| hide_paths(audit).or_else(|| hide_lost_files(audit)));
}

/// Removes the names of files and objects from the subject of a job of this kind, and from its error and its step.
pub fn hide_in_job<'a>(kind: &str, subject: &mut String, details: impl IntoIterator<Item = &'a mut String>) {
    if kind == "restore-files" || (kind == "restore" && subject.starts_with('/')) {
        HIDDEN.clone_into(subject);
        details.into_iter().for_each(|text| HIDDEN.clone_into(text));
    } else if ["backup", "restore", "verify", "prune"].contains(&kind) {
        hide_quoted(subject);
        details.into_iter().for_each(hide_quoted);
    }
}

/// Messages put the names of files and objects in quotes. A name may contain quotes, so all between them goes.
pub fn hide_quoted(text: &mut String) {
    if let Some((before, rest)) = text.split_once('"') {
        *text = format!("{before}{HIDDEN}{}", rest.rsplit_once('"').map_or("", |(_, after)| after));
    }
}

fn rewrite(text: &mut String, audit: Option<&mut Audit>, change: fn(&mut Audit) -> Option<String>) {
    let hidden = match audit {
        Some(audit) => change(audit),
        None => cairn_wire::prose_fallback::audit(text).as_mut().and_then(change),
    };
    if let Some(hidden) = hidden {
        *text = hidden;
    }
}

/// The number of words that name a command on files. Options and their values may stand between them.
fn file_command_length(words: &[String]) -> Option<usize> {
    let find = |names: &[&str], from: usize| {
        words[from..].iter().position(|word| names.contains(&word.as_str())).map(|index| from + index + 1)
    };
    let noun = find(&["backup", "clone", "damage", "directory", "file", "set-attr", "volume"], 0)?;
    match words[noun - 1].as_str() {
        "volume" => None,
        "backup" => find(&["restore"], noun).filter(|verb| words[*verb..].iter().any(|word| is_path_option(word))),
        "directory" | "file" => find(&["clone", "create", "delete", "restore", "set"], noun).or(Some(noun)),
        _ => Some(noun),
    }
}

fn is_path_option(word: &str) -> bool {
    word.contains('/') || word.starts_with("--path")
}

/// Returns the new text if there was something to hide.
fn hide_paths(audit: &mut Audit) -> Option<String> {
    match &mut audit.request {
        AuditRequest::Command { words } => {
            words.truncate(file_command_length(words)?);
            words.push(HIDDEN.to_owned());
        }
        AuditRequest::Http { target, body, .. } => {
            let path = target.split('?').next().unwrap_or_default();
            let is_about_files = match path.split_once("/api/v1/")?.1.split('/').next()? {
                "damage" | "directories" | "directory-snapshots" | "files" => true,
                "backup-targets" => path.ends_with("/restore") || path.ends_with("/entries"),
                _ => false,
            };
            *target = is_about_files.then(|| path.to_owned())?;
            HIDDEN.clone_into(body);
        }
        AuditRequest::Login => return None,
    }
    audit.outcome.clear();
    Some(audit.to_string())
}

/// The refusal to remove a server, a disk or a host names the files that would be lost.
fn hide_lost_files(audit: &mut Audit) -> Option<String> {
    let mut outcome = audit.outcome.clone();
    let is_removal = match &audit.request {
        AuditRequest::Command { words } => {
            outcome += &words[typed_length(words)..].concat();
            let has = |names: &[&str]| words.iter().any(|word| names.contains(&word.as_str()));
            has(&["rm-cs", "replace-cs"])
                || has(&["cs", "disk", "node"]) && has(&["delete", "remove", "replace", "join"])
        }
        AuditRequest::Http { target, .. } => target.contains("/v1/servers/") || target.contains("/v1/hosts/"),
        AuditRequest::Login => false,
    };
    if !is_removal || !outcome.contains('/') {
        return None;
    }
    if let AuditRequest::Command { words } = &mut audit.request {
        words.truncate(typed_length(words));
    }
    audit.outcome.clear();
    Some(audit.to_string())
}

/// In an event without a fact, the outcome of a command follows in its words.
fn typed_length(words: &[String]) -> usize {
    words.iter().position(|word| word == "was" || word == "failed").unwrap_or(words.len())
}

fn is_job_command(words: &[String]) -> bool {
    let has = |name: &str| words.iter().any(|word| word == name);
    (has("backup") || has("job")) && !has("s3")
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
        // The error of a job that the command has waited for.
        AuditRequest::Command { words } if is_job_command(words) && audit.outcome.contains('"') => {
            hide_quoted(&mut audit.outcome);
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
    fn only_what_names_files_is_hidden() {
        for (text, shown) in [
            ("cairn directory snapshot restore /hr monday x", "cairn directory snapshot restore (hidden)"),
            ("cairn -c a backup -o json restore /hr --path x failed: x", "cairn -c a backup -o json restore (hidden)"),
            ("cairn backup restore dir-7/1 --path=x", "cairn backup restore (hidden)"),
            ("cairn clone x y", "cairn clone (hidden)"),
            ("cairn set-attr x tier=1", "cairn set-attr (hidden)"),
            ("cairn file set x tier=1", "cairn file set (hidden)"),
            (r#"POST /api/v1/files/clones {"source":"/x"}"#, "POST /api/v1/files/clones (hidden)"),
            ("DELETE /api/v1/directories?path=/x was refused: x", "DELETE /api/v1/directories (hidden)"),
            (r#"POST /api/v1/backup-targets/t/restore {"path":"x"}"#, "POST /api/v1/backup-targets/t/restore (hidden)"),
            ("cairn node delete a was refused or failed: /hr/x would be lost", "cairn node delete a"),
            ("DELETE /api/v1/hosts/a was refused with status 409: /hr/x would be lost", "DELETE /api/v1/hosts/a"),
            ("cairn disk delete /dev/sdb", "cairn disk delete /dev/sdb"),
            ("cairn volume clone a@b file", "cairn volume clone a@b file"),
            ("cairn backup restore vm1", "cairn backup restore vm1"),
            ("DELETE /api/v1/volumes/files?force=true", "DELETE /api/v1/volumes/files?force=true"),
        ] {
            let mut text = format!("a: {text}");
            hide_files(&mut text, None);
            assert_eq!(text, format!("a: {shown}"));
        }
    }

    #[test]
    fn a_job_names_no_file() {
        for (kind, subject, shown) in [
            ("restore-files", "/hr/x", [HIDDEN, HIDDEN]),
            ("restore", "/hr/x from dir-7/1", [HIDDEN, HIDDEN]),
            ("backup", "/hr to t", ["/hr to t", "read (hidden): lost"]),
            ("import", "vm1", ["vm1", r#"read "a\"x": lost"#]),
        ] {
            let mut subject = subject.to_owned();
            let mut error = r#"read "a\"x": lost"#.to_owned();
            hide_in_job(kind, &mut subject, [&mut error]);
            assert_eq!([subject, error], shown);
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
