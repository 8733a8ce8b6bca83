//! What a route declares beside its handler: who may use it, and what the audit log says about it.
//!
//! The declaration is an extension of the operation, as in `extensions(("x-cairn" = json!(Rules::NONE.scoped())))`.
//! So the OpenAPI document has it too, and the console takes the wording of audit events from there. A route that
//! declares nothing is closed to members and to tag-limited tokens, and no value of its body is recorded.

use crate::routes::{self, BASE};
use axum::extract::MatchedPath;
use axum::http::Method;
use axum::http::request::Parts;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The name of the extension.
pub(super) const EXTENSION: &str = "x-cairn";

/// The rules by method and path.
static DECLARED: LazyLock<BTreeMap<String, Rules>> = LazyLock::new(|| {
    let mut all = BTreeMap::from([routes::metrics::root_rules()]);
    for (path, item) in routes::declarations().paths.paths {
        let get = item.get;
        let put = item.put;
        let post = item.post;
        let delete = item.delete;
        let patch = item.patch;
        for (method, operation) in [("GET", get), ("PUT", put), ("POST", post), ("DELETE", delete), ("PATCH", patch)] {
            let declared = operation.and_then(|it| it.extensions?.remove(EXTENSION));
            all.extend(declared.map(|it| (format!("{method} {path}"), Rules::read(&it))));
        }
    }
    all
});

/// The rules of one route.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Rules {
    #[serde(skip_serializing_if = "is_default")]
    pub login: Login,
    /// The handler checks the tag of a token itself. A tag-limited token reaches no other route.
    #[serde(skip_serializing_if = "is_default")]
    pub is_scoped: bool,
    /// Of the limited callers, only those of a project reach it.
    #[serde(skip_serializing_if = "is_default")]
    pub is_for_customers: bool,
    /// It reads the keys or the templates that a token may use.
    #[serde(skip_serializing_if = "is_default")]
    pub reads_grants: bool,
    /// A member of the multi-cluster may use it. The bridge carries only short texts.
    #[serde(skip_serializing_if = "is_default")]
    pub is_for_members: bool,
    /// Where `?multi_cluster=true` finds the volume, unless it is `{volume}` in the path of a route for members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<Subject>,
    /// Its body is too large to hold, and the handler reads it as it arrives.
    #[serde(skip_serializing_if = "is_default")]
    pub is_upload: bool,
    /// The fields of the body whose values are recorded. Any other field may hold a secret, so only its name is.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub recorded: Vec<String>,
    /// The query parameter that makes a request a dry run, which is not audited as a change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dry_run: Option<String>,
    /// The verb and the object with which the console words its audit event, where the path would give poor ones.
    /// `$1` stands for the first name in the path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deed: Option<[String; 2]>,
}

/// What a route has to do with the caller's login.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Login {
    /// It needs one, and a change needs the role operator at least.
    #[default]
    Needed,
    NotNeeded,
    /// It makes one from a password. A failure is recorded.
    Begins,
    /// It ends the caller's own, which any role may do. That is not recorded.
    Ends,
    /// It changes the caller's own, which any role may do.
    Changes,
}

/// Where a request names the volumes that it is about.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    InPath,
    /// A field of the body, with a name or a list of names.
    InField(String),
    /// The volume of a new LUN or namespace, which is moved here.
    Lun,
    Namespace,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Rules {
    /// Those of a route that declares nothing.
    pub const NONE: Self = Self {
        login: Login::Needed,
        is_scoped: false,
        is_for_customers: false,
        reads_grants: false,
        is_for_members: false,
        subject: None,
        is_upload: false,
        recorded: Vec::new(),
        dry_run: None,
        deed: None,
    };

    pub fn login(self, login: Login) -> Self {
        Self { login, ..self }
    }

    pub fn scoped(self) -> Self {
        Self { is_scoped: true, ..self }
    }

    pub fn for_customers(self) -> Self {
        Self { is_for_customers: true, ..self }
    }

    pub fn reading_grants(self) -> Self {
        Self { reads_grants: true, ..self }
    }

    pub fn for_members(self) -> Self {
        Self { is_for_members: true, ..self }
    }

    pub fn subject(self, subject: Subject) -> Self {
        Self { subject: Some(subject), ..self }
    }

    pub fn upload(self) -> Self {
        Self { is_upload: true, ..self }
    }

    /// Adds fields, separated by spaces, to [`Rules::recorded`].
    pub fn records(mut self, fields: &str) -> Self {
        self.recorded.extend(fields.split_whitespace().map(str::to_owned));
        self
    }

    pub fn dry_run(self, parameter: &str) -> Self {
        Self { dry_run: Some(parameter.to_owned()), ..self }
    }

    /// True for a query with which the route changes nothing: its parameter is `true`, or a size, and appears once.
    pub fn is_dry_run(&self, query: &str) -> bool {
        let Some(parameter) = &self.dry_run else { return false };
        let mut given = url::form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| **name == **parameter);
        match (given.next(), given.next()) {
            (Some((_, value)), None) => value == "true" || value.parse::<u64>().is_ok(),
            _ => false,
        }
    }

    pub fn deed(self, verb: &str, object: &str) -> Self {
        Self { deed: Some([verb, object].map(str::to_owned)), ..self }
    }

    /// The rules of the route that a request has matched.
    pub fn of(parts: &Parts) -> &'static Self {
        Self::at(&parts.method, parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str))
    }

    /// The rules of a route, whose path begins with [`BASE`].
    pub fn at(method: &Method, path: &str) -> &'static Self {
        static NONE: Rules = Rules::NONE;
        let method = if method == Method::HEAD { "GET" } else { method.as_str() };
        DECLARED.get(&format!("{method} {path}")).unwrap_or(&NONE)
    }

    /// The rules in an operation of the OpenAPI document.
    pub fn in_document(operation: &Value) -> Self {
        operation.get(EXTENSION).map(Self::read).unwrap_or_default()
    }

    fn read(extension: &Value) -> Self {
        Self::deserialize(extension).expect("a route declares its rules with this type")
    }
}

/// The path of the route that a request has matched, without [`BASE`].
pub fn route_of(parts: &Parts) -> String {
    let matched = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
    matched.strip_prefix(BASE).unwrap_or(matched).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fields of a schema, and of those that it refers to or combines.
    fn fields(document: &Value, schema: &Value) -> Vec<String> {
        let referred = schema["$ref"].as_str().and_then(|it| document.pointer(&it[1..]));
        let parts = ["allOf", "oneOf", "anyOf"].into_iter().filter_map(|it| schema[it].as_array()).flatten();
        let own = schema["properties"].as_object().into_iter().flat_map(|all| all.keys().cloned());
        parts.chain(referred).flat_map(|part| fields(document, part)).chain(own).collect()
    }

    #[test]
    fn a_route_records_only_fields_of_its_body_and_no_secret() {
        let document = routes::openapi();
        for (path, operations) in document["paths"].as_object().unwrap() {
            for operation in operations.as_object().unwrap().values() {
                let known = fields(&document, &operation["requestBody"]["content"]["application/json"]["schema"]);
                for name in Rules::in_document(operation).recorded {
                    let is_secret = ["password", "secret", "token", "url"].iter().any(|word| name.contains(word));
                    assert!(known.contains(&name) && (!is_secret || name == "no_secret"), "{path}: {name}");
                }
            }
        }
    }

    #[test]
    fn each_dry_run_of_a_change_is_declared_and_nothing_else_counts_as_one() {
        let document = routes::openapi();
        for (path, operations) in document["paths"].as_object().unwrap() {
            for (_, operation) in operations.as_object().unwrap().iter().filter(|(method, _)| *method != "get") {
                let mut names = operation["parameters"].as_array().into_iter().flatten().map(|it| it["name"].as_str());
                let parameter = names.find_map(|name| name.filter(|name| name.starts_with("dry_run")));
                assert_eq!(Rules::in_document(operation).dry_run.as_deref(), parameter, "{path}");
            }
        }
        let rules = Rules::NONE.dry_run("dry_run");
        assert!(rules.is_dry_run("name=a&dry_run=true") && !Rules::NONE.is_dry_run("dry_run=true"));
        for query in ["", "dry_run=false", "dry_run=", "name=dry_run%3Dtrue", "dry_run=true&dry_run=false"] {
            assert!(!rules.is_dry_run(query), "{query}");
        }
    }

    #[test]
    fn the_guard_finds_what_a_route_declares_and_nothing_for_another() {
        assert!(Rules::at(&Method::HEAD, "/api/v1/volumes").is_scoped && Rules::at(&Method::GET, "/metrics").is_scoped);
        assert!(Rules::at(&Method::POST, "/api/v1/volume-imports").is_upload);
        assert_eq!(serde_json::json!(Rules::at(&Method::GET, "/api/v1/users")), serde_json::json!({}));
    }
}
