//! The action and the objects of an audited request, in words that are the same for the API and the command line.

use super::subject::COMMENT;
use super::{Audit, AuditRequest};
use serde_json::Value;

/// The actions, each with the other verbs that stand for it.
#[rustfmt::skip]
const ACTIONS: [&str; 40] = [
    "create add make invite", "set change update", "delete remove rm purge uninvite", "read", "login", "attach",
    "cancel", "clone", "detach", "drain", "evict", "expel", "export", "failback", "failover", "flatten", "forget",
    "grow", "import imports", "join", "move", "protect", "rename", "resize", "restore restores undelete", "resume", "retry",
    "revoke", "rollback", "rotate", "run", "seal", "start", "stop", "switchover", "sync", "test", "unprotect",
    "upgrade", "verify",
];
/// The options of `cairn` itself that take a value.
const GLOBAL_OPTIONS: [&str; 6] = ["-c", "-o", "--cluster", "--output", "--mds-addr", "--msm"];

/// What a search can ask about a request, besides its user and its time.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Terms {
    pub action: &'static str,
    /// The names and the values that it gives, sorted.
    pub objects: Vec<String>,
}

impl Terms {
    pub fn of(audit: &Audit) -> Self {
        let mut terms = match &audit.request {
            AuditRequest::Command { words } => of_command(words),
            AuditRequest::Http { method, target, body, volume } => {
                let mut terms = of_request(method, target, body, volume.as_deref());
                terms.objects.extend(volume.clone());
                terms
            }
            AuditRequest::Login => Self { action: "login", objects: Vec::new() },
        };
        // `VOLUME@SNAPSHOT` names both.
        let pairs = terms.objects.iter().filter_map(|name| name.split_once('@'));
        let parts: Vec<String> = pairs.flat_map(|(volume, snapshot)| [volume, snapshot].map(str::to_owned)).collect();
        terms.objects.extend(parts);
        terms.objects.retain(|name| !["", "true", "false", "(hidden)", COMMENT].contains(&name.as_str()));
        terms.objects.sort();
        terms.objects.dedup();
        terms
    }
}

/// The names of all actions.
pub(super) fn actions() -> impl Iterator<Item = &'static str> {
    ACTIONS.into_iter().filter_map(|verbs| verbs.split(' ').next())
}

/// The action that a verb stands for. The verb may share its word with a noun, as in `lun-add`.
pub(super) fn action_of(word: &str) -> Option<&'static str> {
    let named = |part: &str| ACTIONS.into_iter().find(|verbs| verbs.split(' ').any(|verb| verb == part));
    word.split('-').find_map(named)?.split(' ').next()
}

fn of_command(words: &[String]) -> Terms {
    let mut plain = Vec::new();
    let mut objects = Vec::new();
    let mut words = words.iter().map(String::as_str).map(unquote);
    while let Some(word) = words.next() {
        if GLOBAL_OPTIONS.contains(&word.as_str()) {
            words.next();
        } else if word.starts_with('-') {
            objects.extend(word.split_once('=').map(|(_, value)| value.to_owned()));
        } else {
            plain.push(word);
        }
    }
    // One or two nouns precede the verb, and the first may look like a verb, as in `export create`.
    let verb = [1, 2, 0].into_iter().find_map(|index: usize| Some((index, action_of(plain.get(index)?)?)));
    let (index, action) = verb.unwrap_or((0, "set"));
    // After a verb that is no action, or after one of `cairn` itself, a name such as `test-env` passes for the verb.
    let is_short = plain.first().is_some_and(|word| ["clone", "set-attr"].contains(&word.as_str()));
    let index = if is_short { 0 } else { index.min(1) };
    objects.extend(plain.into_iter().skip(index + 1));
    Terms { action, objects }
}

fn unquote(word: &str) -> String {
    let quoted = word.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
    quoted.map_or_else(|| word.to_owned(), |text| text.replace(r"'\''", "'"))
}

fn of_request(method: &str, target: &str, body: &str, volume: Option<&str>) -> Terms {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let segments: Vec<&str> = path.strip_prefix("/api/v1/").unwrap_or(path).split('/').collect();
    let last = segments.last().copied().unwrap_or_default();
    let verb = action_of(last).filter(|_| matches!(method, "POST" | "GET"));
    let action = verb.unwrap_or(match (method, last) {
        ("PUT", "protection") => "protect",
        ("DELETE", "protection") => "unprotect",
        ("POST", _) => "create",
        ("DELETE", _) => "delete",
        ("GET" | "HEAD", _) => "read",
        _ => "set",
    });
    let names = &segments[..segments.len() - usize::from(verb.is_some())];
    let mut objects: Vec<String> = names.iter().copied().skip(1).map(decode).collect();
    objects.extend(url::form_urlencoded::parse(query.as_bytes()).map(|(_, value)| value.into_owned()));
    let fields: serde_json::Map<String, Value> = serde_json::from_str(body).unwrap_or_default();
    if let ["volumes", named, "snapshots", rest @ ..] = names {
        let volume = volume.map_or_else(|| decode(named), str::to_owned);
        let snapshot = rest.first().copied().map(decode).or_else(|| Some(fields.get("name")?.as_str()?.to_owned()));
        objects.extend(snapshot.map(|snapshot| format!("{volume}@{snapshot}")));
    }
    for value in fields.values() {
        match value {
            Value::String(text) => objects.push(text.clone()),
            Value::Array(items) => objects.extend(items.iter().filter_map(Value::as_str).map(str::to_owned)),
            Value::Object(entries) => objects.extend(entries.keys().cloned()),
            _ => {}
        }
    }
    Terms { action, objects }
}

/// Decodes a segment of a path, in which the separators of a query stand for themselves.
fn decode(segment: &str) -> String {
    let query = format!("={}", segment.replace('+', "%2B").replace('&', "%26"));
    url::form_urlencoded::parse(query.as_bytes()).map(|(_, value)| value.into_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(request: AuditRequest) -> String {
        let Terms { action, objects } = Terms::of(&Audit::new("ann", "", request));
        format!("{action}: {}", objects.join(", "))
    }

    #[test]
    fn a_command_yields_its_action_and_its_names() {
        for (line, expected) in [
            (r"-c|one|volume|delete|'it'\''s mine'|-y", "delete: it's mine"),
            ("volume|create|delete|1G", "create: 1G, delete"),
            ("export|create|vm1", "create: vm1"),
            ("s3|bucket|set-public-access|b|allowed", "set: allowed, b, set-public-access"),
            ("iscsi|lun-add|'--target=db'", "create: db"),
            ("volume|clone|a@s|b", "clone: a, a@s, b, s"),
            ("rm-cs|1025", "delete: 1025"),
            ("volume|delete|7|#|vm1", "delete: 7, vm1"),
            ("s3|object|undelete|b|k", "restore: b, k, undelete"),
            ("node|tls|on", "set: on, tls"),
        ] {
            let words = line.split('|').map(str::to_owned).collect();
            assert_eq!(shown(AuditRequest::Command { words }), expected);
        }
    }

    #[test]
    fn a_request_yields_its_action_and_its_names() {
        for (method, path, body, volume, expected) in [
            ("DELETE", "volumes/7?trash=true", "", Some("vm1"), "delete: 7, vm1"),
            ("DELETE", "volumes/7/snapshots/s", "", Some("a"), "delete: 7, a, a@s, s, snapshots"),
            ("POST", "volumes/a/snapshots", r#"{"name":"s"}"#, None, "create: a, a@s, s, snapshots"),
            ("DELETE", "tokens/0f", r#"{"(name)":"ci"}"#, None, "delete: 0f, ci"),
            ("POST", "s3/buckets/b/undelete?key=k", "", None, "restore: b, buckets, k"),
            ("DELETE", "volumes/export", "", None, "delete: export"),
            ("POST", "volumes/a%20b+c/rollback", r#"{"snapshot":"s"}"#, None, "rollback: a b+c, s"),
            ("POST", "users", r#"{"name":"bob","password":"(hidden)"}"#, None, "create: bob"),
            ("POST", "volume-imports?name=vm2", "", None, "import: vm2"),
            ("POST", "replications/failover", r#"{"volumes":["a","b"]}"#, None, "failover: a, b"),
            ("PATCH", "config", r#"{"values":{"mds.events.kept":5}}"#, None, "set: mds.events.kept"),
        ] {
            let target = format!("/api/v1/{path}");
            let volume = volume.map(str::to_owned);
            let request = AuditRequest::Http { method: method.to_owned(), target, body: body.to_owned(), volume };
            assert_eq!(shown(request), expected);
        }
    }
}
