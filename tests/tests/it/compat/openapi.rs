//! The REST API still accepts every request of each release, and its responses have all that they had.
//!
//! Both OpenAPI documents become facts about each operation, with the schemas expanded in place.

use super::assert_none;
use super::release::V0_2_0;
use super::snapshot::{EXISTS, Facts, REQUIRES, assert_verdicts, being_recorded, breaks};
use cairn_tests::process::{self, HANGS};
use serde_json::{Value, json};
use std::process::Command;

const LOWER_BOUNDS: [&str; 3] = ["minimum", "minLength", "minItems"];
const UPPER_BOUNDS: [&str; 3] = ["maximum", "maxLength", "maxItems"];
/// Other keywords that narrow what a request may contain.
const RESTRICTIONS: [&str; 4] = ["multipleOf", "pattern", "exclusiveMinimum", "exclusiveMaximum"];

#[derive(Clone, Copy, PartialEq)]
enum Direction {
    Request,
    Response,
}

struct Reader<'a> {
    document: &'a Value,
    /// The references that are being expanded. A schema may contain itself.
    expanding: Vec<&'a str>,
    facts: Facts,
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

/// The types that a schema states itself.
fn types(schema: &Value) -> Vec<&str> {
    items(&schema["type"]).chain([&schema["type"]]).filter_map(Value::as_str).collect()
}

impl<'a> Reader<'a> {
    fn operation(&mut self, subject: &str, operation: &'a Value) {
        self.facts.insert(format!("{subject}{EXISTS}"));
        self.facts.insert(format!("{subject}: is {} in {}", operation["operationId"], operation["tags"][0]));
        let security = operation.get("security").unwrap_or(&self.document["security"]);
        if items(security).all(|scheme| *scheme == json!({})) {
            self.facts.insert(format!("{subject}: needs no login"));
        }
        for (name, _) in items(security).flat_map(members) {
            let scheme = &self.document["components"]["securitySchemes"][name];
            let place = ["type", "scheme", "in", "name"].map(|key| scheme[key].as_str().unwrap_or("-"));
            self.facts.insert(format!("{subject}: accepts a login by {}", place.join(" ")));
        }
        for parameter in items(&operation["parameters"]) {
            let name = format!("{} {}", text(&parameter["in"]), text(&parameter["name"]));
            self.facts.extend((parameter["required"] == true).then(|| format!("{subject}{REQUIRES}{name}")));
            self.value(&format!("{subject} {name}"), &parameter["schema"], Direction::Request);
        }
        let body = &operation["requestBody"];
        self.facts.extend((body["required"] == true).then(|| format!("{subject}{REQUIRES}a body")));
        for (media, content) in members(&body["content"]) {
            self.value(&format!("{subject} {media} $"), &content["schema"], Direction::Request);
        }
        for (status, response) in members(&operation["responses"]) {
            self.facts.insert(format!("{subject}: answers {status}"));
            for (media, content) in members(&response["content"]) {
                self.value(&format!("{subject} {status} {media} $"), &content["schema"], Direction::Response);
            }
        }
    }

    /// Adds the facts of a parameter, a body or a field.
    fn value(&mut self, subject: &str, schema: &'a Value, direction: Direction) {
        self.facts.insert(format!("{subject}{EXISTS}"));
        let mut kinds = self.schema(subject, schema, direction);
        kinds.sort_unstable();
        kinds.dedup();
        if direction == Direction::Request {
            self.facts.extend(kinds.iter().map(|kind| format!("{subject}: accepts the type {kind}")));
        } else {
            self.facts.extend((!kinds.contains(&"null")).then(|| format!("{subject}: is never null")));
            kinds.retain(|kind| *kind != "null");
            self.facts.insert(format!("{subject}: is {}", kinds.join(" or ")));
        }
    }

    /// Adds the facts of a schema and of those that it refers to or combines. Returns their types.
    fn schema(&mut self, subject: &str, schema: &'a Value, direction: Direction) -> Vec<&'a str> {
        let mut kinds = types(schema);
        if let Some(reference) = schema["$ref"].as_str().filter(|it| !self.expanding.contains(it)) {
            self.expanding.push(reference);
            kinds.extend(self.schema(subject, self.document.pointer(&reference[1..]).expect(reference), direction));
            self.expanding.pop();
        }
        for part in ["allOf", "oneOf", "anyOf"].into_iter().flat_map(|keyword| items(&schema[keyword])) {
            // The variants of a tagged union have fields and demands of their own.
            let tag = part["properties"]["type"]["enum"][0].as_str().filter(|_| schema.get("allOf").is_none());
            let variant = tag.map_or_else(|| subject.to_owned(), |tag| format!("{subject}<{tag}>"));
            self.facts.insert(format!("{variant}{EXISTS}"));
            kinds.extend(self.schema(&variant, part, direction));
        }
        for (name, property) in members(&schema["properties"]) {
            self.value(&format!("{subject}.{name}"), property, direction);
        }
        for (keyword, suffix) in [("items", "[]"), ("additionalProperties", ".*")] {
            if schema[keyword].is_object() {
                self.value(&format!("{subject}{suffix}"), &schema[keyword], direction);
            }
        }
        self.facts.extend(items(&schema["enum"]).map(|value| format!("{subject}: may be {value}")));
        let required = items(&schema["required"]).map(text);
        match direction {
            Direction::Response => self.facts.extend(required.map(|name| format!("{subject}: always has {name}"))),
            Direction::Request => {
                self.facts.extend(required.map(|name| format!("{subject}{REQUIRES}{name}")));
                self.restrictions(subject, schema);
            }
        }
        kinds
    }

    fn restrictions(&mut self, subject: &str, schema: &Value) {
        for keyword in LOWER_BOUNDS.iter().chain(&UPPER_BOUNDS).chain(&RESTRICTIONS) {
            self.facts.extend(schema.get(keyword).map(|limit| format!("{subject}{REQUIRES}{keyword} {limit}")));
        }
        self.facts.extend(schema.get("enum").map(|_| format!("{subject}{REQUIRES}a listed value")));
        let default = schema.get("default").filter(|value| !value.is_null());
        self.facts.extend(default.map(|value| format!("{subject}: defaults to {value}")));
    }
}

fn facts_of(document: &str) -> Facts {
    let document: Value = document.parse().expect("the document is JSON");
    let mut reader = Reader { document: &document, expanding: Vec::new(), facts: Facts::new() };
    for (path, operations) in members(&document["paths"]) {
        for (method, operation) in members(operations) {
            reader.operation(&format!("{} {path}", method.to_uppercase()), operation);
        }
    }
    reader.facts
}

/// Removes the bounds of `new` that allow at least what those of `old` allowed.
fn without_wider_bounds(old: &Facts, mut new: Facts) -> Facts {
    new.retain(|fact| {
        let Some((bound, Ok(limit))) = fact.rsplit_once(' ').map(|(it, limit)| (it, limit.parse::<f64>())) else {
            return true;
        };
        let is = |keywords: [&str; 3]| keywords.iter().any(|it| bound.ends_with(&format!("{REQUIRES}{it}")));
        let prefix = format!("{bound} ");
        let before = old.range(prefix.clone()..).next().and_then(|it| it.strip_prefix(&prefix)?.parse::<f64>().ok());
        !before.is_some_and(|before| is(LOWER_BOUNDS) && limit < before || is(UPPER_BOUNDS) && limit > before)
    });
    new
}

#[test]
fn the_api_keeps_every_request_and_response_of_each_release() {
    let mut cairn = Command::new(process::binary());
    let document = process::run(cairn.args(["mgmt", "--print-openapi"]), HANGS).must_succeed("--print-openapi");
    if let Some(release) = being_recorded() {
        return std::fs::write(release.file("openapi.json"), document).expect("write the document");
    }
    let found = facts_of(&document);
    for release in V0_2_0.and_later() {
        let old = facts_of(&std::fs::read_to_string(release.file("openapi.json")).expect("read the document"));
        assert!(old.len() > 10_000, "the document has only {} facts", old.len());
        let problems = breaks(&old, &without_wider_bounds(&old, found.clone()));
        assert_none(&format!("this breaks clients of the API of release {}", release.version), problems);
    }
}

const SAMPLE: &str = r##"{"paths": {"/volumes": {"post": {
    "operationId": "create", "tags": ["volumes"], "security": [{}],
    "parameters": [{"in": "query", "name": "limit", "required": false, "schema": {"type": "integer", "maximum": 10}}],
    "requestBody": {"content": {"application/json": {"schema": {"$ref": "#/components/schemas/New"}}}},
    "responses": {"201": {"content": {"application/json": {"schema": {"$ref": "#/components/schemas/Volume"}}}}}
}}}, "components": {"schemas": {
    "New": {"required": ["name"], "properties": {
        "name": {"type": "string"}, "tier": {"type": ["integer", "null"], "default": 3}, "mode": {"enum": ["a", "b"]}}},
    "Volume": {"required": ["id"], "properties": {
        "id": {"type": "number"}, "parent": {"oneOf": [{"type": "null"}, {"$ref": "#/components/schemas/Volume"}]}}}
}}}"##;

#[test]
fn optional_input_and_any_output_may_be_added_to_the_api_and_nothing_may_change() {
    let allowed = [
        (r#""paths": {"#, r#""paths": {"/new": {"put": {"requestBody": {"required": true}}}, "#),
        (r#""tier":"#, r#""new": {"required": ["part"]}, "tier":"#),
        (r#"["id"], "properties": {"#, r#"["id", "new"], "properties": {"new": {}, "#),
        (r#"["name"]"#, "[]"),
        (r#""b""#, r#""b", "c""#),
        (r#""maximum": 10"#, r#""maximum": 20"#),
        ("New", "Renamed"),
    ];
    let broken = [
        ("/volumes", "/disks"),
        ("post", "put"),
        ("create", "make"),
        ("201", "200"),
        ("[{}]", r#"[{"token": []}]"#),
        ("limit", "count"),
        ("false", "true"),
        (r#""maximum": 10"#, r#""maximum": 9"#),
        (r#""requestBody": {"#, r#""requestBody": {"required": true, "#),
        (r#"["name"]"#, r#"["name", "tier"]"#),
        (r#""string""#, r#""string", "maxLength": 9"#),
        (r#"["integer", "null"]"#, r#""integer""#),
        (r#""default": 3"#, r#""default": 2"#),
        (r#", "b""#, ""),
        (r#"["id"]"#, "[]"),
        ("parent", "origin"),
        (r#""number""#, r#""string""#),
        (r#""number""#, r#"["number", "null"]"#),
    ];
    let old = facts_of(SAMPLE);
    assert_verdicts(SAMPLE, |document| without_wider_bounds(&old, facts_of(document)), &allowed, &broken);
}
