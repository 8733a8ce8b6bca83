//! Policies of buckets and of access keys. A policy with anything that is not evaluated here is refused, so no `Deny`
//! is ever skipped.

mod rename;

pub use rename::{Rename, Renamed};

use crate::catalog::User;
use cairn_types::{Network, Timestamp, UniqueFields};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// The largest policy of a bucket.
pub const SIZE_MAX: usize = 20 << 10;
pub(crate) const ARN: &str = "arn:aws:s3:::";
/// Condition keys, in lower case.
const KEYS: [&str; 11] = [
    "aws:currenttime",
    "aws:epochtime",
    "aws:referer",
    "aws:securetransport",
    "aws:sourceip",
    "aws:useragent",
    "aws:userid",
    "aws:username",
    "s3:delimiter",
    "s3:max-keys",
    "s3:prefix",
];
const KEY_PREFIXES: [&str; 3] = ["s3:x-amz-", "s3:existingobjecttag/", "s3:requestobjecttag/"];

/// Matches `text` against a pattern in which `*` is any text and `?` any character.
pub fn matches(pattern: &str, text: &str) -> bool {
    let mut pattern = pattern.chars();
    let mut text = text.chars();
    let mut last_star = None;
    loop {
        let before = text.clone();
        match (pattern.next(), text.next()) {
            (Some('*'), _) => {
                text = before;
                last_star = Some((pattern.clone(), text.clone()));
            }
            (None, None) => return true,
            (Some(wanted), Some(found)) if wanted == found || wanted == '?' => {}
            _ => {
                let Some((after_star, rest)) = &mut last_star else { return false };
                if rest.next().is_none() {
                    return false;
                }
                pattern = after_star.clone();
                text = rest.clone();
            }
        }
    }
}

#[derive(Deserialize)]
#[serde(untagged)]
enum OneOrMany<T> {
    Many(Vec<T>),
    One(T),
}

impl<T> OneOrMany<T> {
    fn iter(&self) -> std::slice::Iter<'_, T> {
        match self {
            Self::Many(all) => all.iter(),
            Self::One(one) => std::slice::from_ref(one).iter(),
        }
    }
}

/// What a statement does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub enum Effect {
    Allow,
    Deny,
}

#[derive(Deserialize)]
enum Principal {
    #[serde(rename = "*")]
    Everyone,
    #[serde(rename = "AWS", alias = "CanonicalUser")]
    Users(OneOrMany<String>),
}

impl Principal {
    fn includes(&self, user: Option<&User>) -> bool {
        let Self::Users(names) = self else { return true };
        names.iter().any(|name| name == "*" || user.is_some_and(|user| user_id(name) == user.id))
    }
}

/// Principals are ids and not names, so that a new user with the name of a deleted one inherits nothing.
fn user_id(principal: &str) -> &str {
    match principal.strip_prefix("arn:aws:iam::").and_then(|it| it.split_once(':')) {
        Some((account, "root")) => account,
        Some((_, resource)) => resource.strip_prefix("user/").unwrap_or(principal),
        None => principal,
    }
}

/// Whether a pattern matches one of Amazon's actions on buckets and objects, implemented here or not.
fn is_action(pattern: &str) -> bool {
    const SINGLE: &str = "AbortMultipartUpload BypassGovernanceRetention CreateBucket ListAllMyBuckets ListBucket \
        ListBucketMultipartUploads ListBucketVersions ListMultipartUploadParts ObjectOwnerOverrideToBucketOwner \
        ReplicateDelete ReplicateObject ReplicateTags RestoreObject";
    const READ_AND_WRITTEN: &str = "AccelerateConfiguration AnalyticsConfiguration Bucket BucketAcl BucketCORS \
        BucketLocation BucketLogging BucketNotification BucketObjectLockConfiguration BucketOwnershipControls \
        BucketPolicy BucketPolicyStatus BucketPublicAccessBlock BucketRequestPayment BucketTagging BucketVersioning \
        BucketWebsite EncryptionConfiguration IntelligentTieringConfiguration InventoryConfiguration \
        LifecycleConfiguration MetricsConfiguration Object ObjectAcl ObjectAttributes ObjectLegalHold ObjectRetention \
        ObjectTagging ObjectTorrent ObjectVersion ObjectVersionAcl ObjectVersionAttributes ObjectVersionForReplication \
        ObjectVersionTagging ObjectVersionTorrent ReplicationConfiguration";
    let pattern = pattern.to_lowercase();
    let is = |verb: &str, rest: &str| matches(&pattern, &format!("s3:{verb}{rest}").to_lowercase());
    SINGLE.split(' ').any(|name| is("", name))
        || READ_AND_WRITTEN.split(' ').any(|rest| ["Get", "Put", "Delete"].iter().any(|verb| is(verb, rest)))
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Statement {
    #[serde(rename = "Sid")]
    _id: Option<String>,
    effect: Effect,
    principal: Option<Principal>,
    not_principal: Option<Principal>,
    action: Option<OneOrMany<String>>,
    not_action: Option<OneOrMany<String>>,
    resource: Option<OneOrMany<String>>,
    not_resource: Option<OneOrMany<String>>,
    #[serde(default)]
    condition: BTreeMap<String, BTreeMap<String, OneOrMany<Value>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Document {
    #[serde(rename = "Version")]
    _version: Option<String>,
    #[serde(rename = "Id")]
    _id: Option<String>,
    statement: OneOrMany<Value>,
}

/// A policy whose statements have all been validated.
pub struct Policy(Vec<Statement>);

/// What is asked for.
pub struct Question<'a> {
    /// None for an anonymous request.
    pub user: Option<&'a User>,
    /// The action's name without the `s3:` prefix.
    pub action: &'a str,
    /// Has the form `BUCKET` or `BUCKET/KEY`.
    pub resource: &'a str,
    /// The value of a condition key.
    pub value_of: &'a dyn Fn(&str) -> Option<String>,
    /// The conditions that count in the asker's favor.
    pub waived: Waived,
}

/// Conditions on a write that the present request cannot show.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Waived {
    /// All conditions are evaluated.
    #[default]
    Nothing,
    /// Those on the settings of a new object. They were checked when its upload was created.
    Settings,
    /// Also those on where its data comes from. This asks whether any write would be allowed.
    SettingsAndSource,
}

impl Waived {
    fn includes(self, key: &str) -> bool {
        let key = key.to_ascii_lowercase();
        if key.starts_with("s3:x-amz-copy-source") || key == "s3:x-amz-content-sha256" {
            return self == Self::SettingsAndSource;
        }
        self != Self::Nothing && (key.starts_with("s3:x-amz-") || key.starts_with("s3:requestobjecttag/"))
    }
}

fn is_in_network(wanted: &str, found: &str) -> bool {
    Network::parse(wanted).zip(found.parse().ok()).is_some_and(|(network, ip)| network.contains(ip))
}

fn order(wanted: &str, found: &str) -> Option<std::cmp::Ordering> {
    found.parse::<f64>().ok()?.partial_cmp(&wanted.parse().ok()?)
}

/// Seconds since 1970, from that number or from a date with or without a time.
fn seconds(text: &str) -> Option<i64> {
    // Four digits would be a year.
    let number = text.parse().ok().filter(|_| text.len() > 4);
    number.or_else(|| Some(Timestamp::parse(text)?.as_secs().cast_signed()))
}

fn date_order(wanted: &str, found: &str) -> Option<std::cmp::Ordering> {
    Some(seconds(found)?.cmp(&seconds(wanted)?))
}

/// Neither a name nor an id can contain a wildcard.
fn substitute(text: &str, name: &str, id: &str) -> String {
    text.replace("${aws:username}", name).replace("${aws:userid}", id)
}

/// A text with its variables replaced. For an anonymous request they have no value, and the text matches nothing.
fn expand(text: &str, user: Option<&User>) -> Option<String> {
    if text.contains("${") { user.map(|user| substitute(text, &user.name, &user.id)) } else { Some(text.to_owned()) }
}

fn is_in_bucket(resource: &str, bucket: &str) -> bool {
    matches(resource.trim_start_matches(ARN).split('/').next().unwrap_or_default(), bucket)
}

/// Whether a condition admits only certain users or networks. The widest networks are those that Amazon accepts.
fn restricts(name: &str, key: &str, values: &OneOrMany<Value>) -> bool {
    let is_narrow = |network: Network| network.host_bits() <= if network.ip().is_ipv4() { 24 } else { 96 };
    values.iter().map(text_of).all(|value| match (name, key.to_ascii_lowercase().as_str()) {
        ("IpAddress", "aws:sourceip") => Network::parse(&value).is_some_and(is_narrow),
        ("StringEquals" | "StringLike", "aws:userid" | "aws:username") => !value.contains(['*', '?', '$']),
        _ => false,
    })
}

type Test = fn(&str, &str) -> bool;

/// The test of an operator, and whether it is negated.
fn operator(name: &str) -> Option<(Test, bool)> {
    let name = name.strip_suffix("IfExists").unwrap_or(name);
    let test: Test = match name {
        "StringEquals" | "StringNotEquals" => |wanted, found| wanted == found,
        "StringEqualsIgnoreCase" | "StringNotEqualsIgnoreCase" | "Bool" | "Null" => str::eq_ignore_ascii_case,
        "StringLike" | "StringNotLike" => matches,
        "IpAddress" | "NotIpAddress" => is_in_network,
        "NumericEquals" | "NumericNotEquals" => |wanted, found| order(wanted, found).is_some_and(|it| it.is_eq()),
        "NumericLessThan" => |wanted, found| order(wanted, found).is_some_and(|it| it.is_lt()),
        "NumericLessThanEquals" => |wanted, found| order(wanted, found).is_some_and(|it| it.is_le()),
        "NumericGreaterThan" => |wanted, found| order(wanted, found).is_some_and(|it| it.is_gt()),
        "NumericGreaterThanEquals" => |wanted, found| order(wanted, found).is_some_and(|it| it.is_ge()),
        "DateEquals" | "DateNotEquals" => |wanted, found| date_order(wanted, found).is_some_and(|it| it.is_eq()),
        "DateLessThan" => |wanted, found| date_order(wanted, found).is_some_and(|it| it.is_lt()),
        "DateLessThanEquals" => |wanted, found| date_order(wanted, found).is_some_and(|it| it.is_le()),
        "DateGreaterThan" => |wanted, found| date_order(wanted, found).is_some_and(|it| it.is_gt()),
        "DateGreaterThanEquals" => |wanted, found| date_order(wanted, found).is_some_and(|it| it.is_ge()),
        _ => return None,
    };
    Some((test, name.contains("Not")))
}

fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn holds(name: &str, wanted: &OneOrMany<Value>, found: Option<String>, user: Option<&User>) -> bool {
    let Some((test, is_negated)) = operator(name) else { return false };
    match if name == "Null" { Some(found.is_none().to_string()) } else { found } {
        Some(found) => {
            wanted.iter().filter_map(|it| expand(&text_of(it), user)).any(|it| test(&it, &found)) != is_negated
        }
        None => is_negated || name.ends_with("IfExists"),
    }
}

/// Whether the positive form of an element matches, or else its negative form does not.
fn selects<T>(positive: &Option<T>, negative: &Option<T>, test: impl Fn(&T) -> bool) -> bool {
    positive.as_ref().map_or_else(|| !negative.as_ref().is_some_and(&test), &test)
}

impl Statement {
    fn validate(&self) -> Result<(), String> {
        let pairs = [
            ("Principal", self.principal.is_some(), self.not_principal.is_some()),
            ("Action", self.action.is_some(), self.not_action.is_some()),
            ("Resource", self.resource.is_some(), self.not_resource.is_some()),
        ];
        if let Some((name, ..)) = pairs.iter().find(|(_, positive, negative)| positive == negative) {
            return Err(format!("a statement needs either {name} or Not{name}"));
        }
        if self.effect == Effect::Allow && self.not_principal.is_some() {
            return Err("NotPrincipal is allowed only with Deny".into());
        }
        let mut actions = self.action.iter().chain(&self.not_action).flat_map(OneOrMany::iter);
        if let Some(action) = actions.find(|it| *it != "*" && !it.to_ascii_lowercase().starts_with("s3:")) {
            return Err(format!("`{action}` is not an action of S3"));
        }
        let mut resources = self.resource.iter().chain(&self.not_resource).flat_map(OneOrMany::iter);
        if let Some(resource) = resources.find(|it| *it != "*" && !it.starts_with(ARN)) {
            return Err(format!("`{resource}` is not a resource of S3"));
        }
        for (name, keys) in &self.condition {
            operator(name).ok_or_else(|| format!("the condition operator `{name}` is not supported"))?;
            for (key, values) in keys {
                let lower = key.to_ascii_lowercase();
                if !KEYS.contains(&lower.as_str()) && !KEY_PREFIXES.iter().any(|prefix| lower.starts_with(prefix)) {
                    return Err(format!("the condition key `{key}` is not supported"));
                }
                if name.starts_with("Date") && values.iter().any(|value| seconds(&text_of(value)).is_none()) {
                    return Err(format!("`{key}` is not compared with a valid date"));
                }
                if name.contains("IpAddress") && values.iter().any(|value| Network::parse(&text_of(value)).is_none()) {
                    return Err(format!("`{key}` is not compared with a valid network"));
                }
            }
        }
        Ok(())
    }

    fn conditions(&self) -> impl Iterator<Item = (&str, &str, &OneOrMany<Value>)> {
        self.condition.iter().flat_map(|(name, keys)| keys.iter().map(move |(key, values)| (&**name, &**key, values)))
    }

    fn applies(&self, question: &Question<'_>) -> bool {
        let action = format!("s3:{}", question.action.to_lowercase());
        let resource = format!("{ARN}{}", question.resource);
        let is_met = |name: &str, key: &str, wanted: &OneOrMany<Value>| {
            if question.waived.includes(key) {
                return self.effect == Effect::Allow;
            }
            holds(name, wanted, (question.value_of)(key), question.user)
        };
        selects(&self.principal, &self.not_principal, |it| it.includes(question.user))
            && selects(&self.action, &self.not_action, |it| it.iter().any(|it| matches(&it.to_lowercase(), &action)))
            && selects(&self.resource, &self.not_resource, |it| {
                it.iter().filter_map(|it| expand(it, question.user)).any(|it| matches(&it, &resource))
            })
            && self.conditions().all(|(name, key, wanted)| is_met(name, key, wanted))
    }
}

/// Why a policy is refused.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    #[error("{0}")]
    Malformed(String),
    #[error("`{0}` is not an action of S3")]
    UnknownAction(String),
    #[error("`{0}` is not in this bucket")]
    ForeignResource(String),
    #[error("`{0}` does not have the id of a user; a name is not enough")]
    UnknownUser(String),
}

impl Policy {
    /// Reads the policy of a bucket.
    pub fn parse(text: &str) -> Result<Self, PolicyError> {
        Self::read(text, false).map_err(PolicyError::Malformed)
    }

    /// As [`Policy::parse`], for one that is about to be stored. A stored one must open whatever it has.
    pub fn parse_new(text: &str) -> Result<Self, PolicyError> {
        serde_json::from_str::<UniqueFields>(text).map_err(|error| PolicyError::Malformed(error.to_string()))?;
        Self::parse(text)
    }

    /// Reads the policy of an access key, which names no principal.
    pub fn parse_for_key(text: &str) -> Result<Self, PolicyError> {
        Self::read(text, true).map_err(PolicyError::Malformed)
    }

    fn read(text: &str, is_for_key: bool) -> Result<Self, String> {
        let document: Document = serde_json::from_str(text).map_err(|error| error.to_string())?;
        let parse = |value: &Value| {
            if substitute(&value.to_string(), "", "").contains("${") {
                return Err("the only policy variables are aws:username and aws:userid".to_owned());
            }
            let mut statement = Statement::deserialize(value).map_err(|error| error.to_string())?;
            if is_for_key && statement.principal.replace(Principal::Everyone).is_some() {
                return Err("the policy of a key names no principal".to_owned());
            }
            statement.validate().map(|()| statement)
        };
        document.statement.iter().map(parse).collect::<Result<_, _>>().map(Self)
    }

    fn allowing(&self) -> impl Iterator<Item = &Statement> {
        self.0.iter().filter(|statement| statement.effect == Effect::Allow)
    }

    fn public_statements(&self) -> impl Iterator<Item = &Statement> {
        self.allowing().filter(|statement| {
            statement.principal.as_ref().is_some_and(|it| it.includes(None))
                && !statement.conditions().any(|(name, key, values)| restricts(name, key, values))
        })
    }

    /// Whether it allows something to everyone, without a condition that names users or networks.
    pub fn is_public(&self) -> bool {
        self.public_statements().next().is_some()
    }

    /// The same for one action, without `s3:`, on any resource. A `Deny` may leave some open, so it does not count.
    pub fn opens(&self, action: &str) -> bool {
        let action = format!("s3:{}", action.to_lowercase());
        let names_it = |all: &OneOrMany<String>| all.iter().any(|it| matches(&it.to_lowercase(), &action));
        self.public_statements().any(|statement| selects(&statement.action, &statement.not_action, names_it))
    }

    /// Whether a statement allows something on this bucket or in it.
    pub fn reaches(&self, bucket: &str, user: Option<&User>) -> bool {
        let resources = self.allowing().flat_map(|statement| &statement.resource).flat_map(OneOrMany::iter);
        resources.filter_map(|it| expand(it, user)).any(|it| is_in_bucket(&it, bucket))
    }

    /// Refuses an action or a value that no request can match.
    pub(crate) fn check_terms(&self) -> Result<(), PolicyError> {
        for (name, key, values) in self.0.iter().flat_map(Statement::conditions) {
            let (is_valid, wanted): (fn(&str) -> bool, _) = match name.strip_suffix("IfExists").unwrap_or(name) {
                "Bool" | "Null" => (|text| text.to_lowercase().parse::<bool>().is_ok(), "true or false"),
                name if name.starts_with("Numeric") => {
                    (|text| text.parse().is_ok_and(f64::is_finite), "a plain number")
                }
                _ => continue,
            };
            if let Some(value) = values.iter().map(text_of).find(|value| !is_valid(value)) {
                return Err(PolicyError::Malformed(format!("`{key}` is compared with `{value}`; write {wanted}")));
            }
        }
        let mut actions = self.0.iter().flat_map(|it| it.action.iter().chain(&it.not_action)).flat_map(OneOrMany::iter);
        actions.find(|it| !is_action(it)).map_or(Ok(()), |action| Err(PolicyError::UnknownAction(action.clone())))
    }

    /// Refuses a new policy that names an unknown action or user, or another bucket. Such a `Deny` would deny nothing.
    pub fn check_names(&self, bucket: &str, users: &[User]) -> Result<(), PolicyError> {
        self.check_terms()?;
        for statement in &self.0 {
            let mut resources = statement.resource.iter().flat_map(OneOrMany::iter);
            if let Some(resource) = resources.find(|it| !is_in_bucket(it, bucket)) {
                return Err(PolicyError::ForeignResource(resource.clone()));
            }
            for principal in statement.principal.iter().chain(&statement.not_principal) {
                let Principal::Users(names) = principal else { continue };
                let is_known = |name: &str| name == "*" || users.iter().any(|user| user.id == user_id(name));
                if let Some(name) = names.iter().find(|name| !is_known(name)) {
                    return Err(PolicyError::UnknownUser(name.clone()));
                }
            }
        }
        Ok(())
    }

    /// The ids that a `Deny` names, and that none of `users` has.
    pub fn unknown_denied(&self, users: &[User]) -> Vec<&str> {
        let mut ids = Vec::new();
        for statement in self.0.iter().filter(|statement| statement.effect == Effect::Deny) {
            if let Some(Principal::Users(names)) = &statement.principal {
                ids.extend(names.iter().map(|name| user_id(name)));
            }
            for (_, _, values) in statement.conditions().filter(|(_, key, _)| key.eq_ignore_ascii_case("aws:userid")) {
                ids.extend(values.iter().filter_map(Value::as_str));
            }
        }
        ids.retain(|id| !id.contains(['*', '?', '$']) && users.iter().all(|user| user.id != *id));
        ids
    }

    /// `Deny` if any statement denies, else `Allow` if any allows.
    pub fn decide(&self, question: &Question<'_>) -> Option<Effect> {
        self.0.iter().filter(|statement| statement.applies(question)).map(|statement| statement.effect).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_match_any_text_or_character() {
        for (pattern, text) in [("*", ""), ("a*c", "abcbc"), ("a?c", "aéc"), ("*a*b", "xaxaxb"), ("a**", "a")] {
            assert!(matches(pattern, text), "{pattern} {text}");
        }
        for (pattern, text) in [("", "a"), ("a*c", "abcb"), ("a?", "a"), ("b/*", "bb/k")] {
            assert!(!matches(pattern, text), "{pattern} {text}");
        }
    }

    #[test]
    fn a_deny_wins_where_its_condition_holds() {
        let policy = Policy::parse(
            r#"{"Statement": [
                {"Effect": "Allow", "Principal": "*", "Action": "s3:Get*", "Resource": "arn:aws:s3:::b/*"},
                {"Effect": "Deny", "Principal": {"AWS": ["*"]}, "Action": "*", "NotResource": "arn:aws:s3:::b/open",
                 "Condition": {"NotIpAddress": {"aws:SourceIp": "10.1.0.0/16"}}}]}"#,
        )
        .unwrap();
        let decide = |action, resource, ip: &str| {
            policy.decide(&Question {
                user: None,
                action,
                resource,
                value_of: &|_| Some(ip.to_owned()),
                waived: Waived::Nothing,
            })
        };
        assert_eq!(decide("GetObject", "b/k", "10.1.2.3"), Some(Effect::Allow));
        assert_eq!(decide("PutObject", "b/k", "10.1.2.3"), None);
        assert_eq!(decide("GetObject", "b/k", "10.2.2.3"), Some(Effect::Deny));
        assert_eq!(decide("GetObject", "b/open", "::1"), Some(Effect::Allow));
    }

    #[test]
    fn a_policy_opens_the_actions_that_it_allows_to_everyone() {
        let opens = |rest: &str| {
            let text = format!(r#"{{"Statement": {{"Effect": "Allow", "Resource": "*", {rest}}}}}"#);
            ["GetObject", "PutObject"].map(|action| Policy::parse(&text).unwrap().opens(action))
        };
        assert_eq!(opens(r#""Principal": "*", "Action": "s3:get*""#), [true, false]);
        assert_eq!(opens(r#""Principal": {"AWS": "*"}, "NotAction": "s3:GetObject""#), [false, true]);
        assert_eq!(opens(r#""Principal": {"AWS": "ann"}, "Action": "*""#), [false, false]);
        let local = r#""Principal": "*", "Action": "*", "Condition": {"IpAddress": {"aws:SourceIp": "10.1.0.0/16"}}"#;
        assert_eq!(opens(local), [false, false]);
    }

    #[test]
    fn a_new_policy_must_name_what_exists() {
        let check = |principal: &str, action: &str, resource: &str| {
            let statement = serde_json::json!({
                "Effect": "Deny", "Principal": {"AWS": principal},
                "Action": action, "Resource": format!("{ARN}{resource}")
            });
            Policy::parse(&format!(r#"{{"Statement": {statement}}}"#)).unwrap().check_names("b", &[]).is_ok()
        };
        assert!(check("*", "s3:DeleteObjectVersion", "b/*") && check("*", "s3:List*", "*"));
        assert!(!check("*", "s3:DeleteObjects", "b/*") && !check("*", "*", "c/*") && !check("ann", "*", "b"));
    }

    #[test]
    fn what_cannot_be_evaluated_is_refused() {
        for rest in [
            r#""Resource": "arn:aws:s3:::b/${aws:PrincipalTag/team}""#,
            r#""Resource": "*", "Condition": {"DateLessThan": {"aws:CurrentTime": "2030"}}"#,
            r#""Resource": "*", "Condition": {"StringEquals": {"aws:SourceVpc": "a"}}"#,
            r#""Resource": "*", "Conditions": {}"#,
            r#""Sid": "no resource""#,
        ] {
            let text = format!(r#"{{"Statement": {{"Effect": "Deny", "Principal": "*", "Action": "*", {rest}}}}}"#);
            assert!(Policy::parse(&text).is_err(), "{rest}");
        }
    }
}
