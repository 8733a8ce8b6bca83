//! Rewrites a policy so that it decides for a bucket's new name as it did for the old one.
//!
//! A wildcard can stand for any part of the name, so replacing text is not enough. Each pattern is matched against the
//! old name, and whatever can remain of the pattern is appended to the new name.

use super::{ARN, Effect, OneOrMany, Policy, PolicyError};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The two names of a bucket.
#[derive(Clone, Copy)]
pub struct Rename<'a> {
    /// The name for which the policy was written.
    pub old: &'a str,
    /// The name that the bucket gets.
    pub new: &'a str,
}

pub struct Renamed {
    /// The JSON document with the new names.
    pub text: String,
    /// A variable stood for a part of the name. That cannot be rewritten, so the policy may allow less than before.
    pub is_stricter: bool,
}

/// What a pattern asks of the text that follows the name of a bucket.
#[derive(PartialEq, Eq)]
struct Remainders<'a> {
    patterns: BTreeSet<&'a str>,
    has_variable_in_name: bool,
}

impl<'a> Remainders<'a> {
    fn of(pattern: &'a str, name: &str) -> Self {
        let mut patterns = BTreeSet::from([pattern]);
        let mut has_variable_in_name = false;
        for character in name.chars() {
            for pattern in std::mem::take(&mut patterns) {
                if pattern.starts_with('*') {
                    patterns.insert(pattern);
                }
                let after_stars = pattern.trim_start_matches('*');
                has_variable_in_name |= after_stars.starts_with("${");
                patterns.extend(after_stars.strip_prefix([character, '?']));
            }
        }
        // Only a slash can follow the name.
        patterns.retain(|pattern| pattern.is_empty() || pattern.starts_with(['/', '*', '?']));
        if patterns.contains("*") {
            patterns = BTreeSet::from(["*"]);
        }
        Self { patterns, has_variable_in_name }
    }
}

fn one_or_many(value: &mut Value) -> &mut [Value] {
    match value {
        Value::Array(values) => values,
        value => std::slice::from_mut(value),
    }
}

fn strings(value: &mut Value) -> Vec<String> {
    one_or_many(value).iter().map(super::text_of).collect()
}

impl Rename<'_> {
    /// Rewrites the policy of the bucket.
    ///
    /// # Errors
    /// Says why `text` is no valid policy.
    pub fn apply(self, text: &str) -> Result<Renamed, PolicyError> {
        if self.old == self.new {
            return Ok(Renamed { text: text.to_owned(), is_stricter: false });
        }
        Policy::parse(text)?;
        let mut document: Value =
            serde_json::from_str(text).map_err(|error| PolicyError::Malformed(error.to_string()))?;
        let statements =
            document.get_mut("Statement").ok_or_else(|| PolicyError::Malformed("it has no statement".to_owned()))?;
        let mut is_stricter = false;
        for statement in one_or_many(statements) {
            let effect = if statement["Effect"] == "Deny" { Effect::Deny } else { Effect::Allow };
            for (element, restricting_effect) in [("Resource", Effect::Deny), ("NotResource", Effect::Allow)] {
                if let Some(resources) = statement.get_mut(element).filter(|value| !value.is_null()) {
                    is_stricter |= self.rewrite_resources(resources, effect == restricting_effect);
                }
            }
            self.extend_copy_sources(statement, effect);
        }
        // This keeps the layout of the author, where it gives the same result.
        let replaced = text.replace(&format!("{ARN}{}", self.old), &format!("{ARN}{}", self.new));
        let is_same = serde_json::from_str::<Value>(&replaced).is_ok_and(|parsed| parsed == document);
        Ok(Renamed { text: if is_same { replaced } else { document.to_string() }, is_stricter })
    }

    /// True if the policy of an access key withholds something under the old name, and perhaps not under the new one.
    pub fn escapes(self, policy: &Policy) -> bool {
        let restrictions = policy.0.iter().filter_map(|statement| match statement.effect {
            Effect::Deny => statement.resource.as_ref(),
            Effect::Allow => statement.not_resource.as_ref(),
        });
        restrictions.flat_map(OneOrMany::iter).any(|pattern| {
            let before = Remainders::of(pattern, &format!("{ARN}{}", self.old));
            let after = Remainders::of(pattern, &format!("{ARN}{}", self.new));
            !before.patterns.is_subset(&after.patterns) || (before.has_variable_in_name && self.old != self.new)
        })
    }

    /// Returns true if it had to choose the stricter reading.
    fn rewrite_resources(self, resources: &mut Value, match_restricts: bool) -> bool {
        let old_arn = format!("{ARN}{}", self.old);
        let new_arn = format!("{ARN}{}", self.new);
        let mut rewritten = Vec::new();
        let mut is_stricter = false;
        for pattern in strings(resources) {
            let before = Remainders::of(&pattern, &old_arn);
            is_stricter |= before.has_variable_in_name;
            if before.has_variable_in_name && match_restricts {
                rewritten.push("*".to_owned());
            } else if !before.has_variable_in_name && before == Remainders::of(&pattern, &new_arn) {
                rewritten.push(pattern);
            } else {
                rewritten.extend(before.patterns.iter().map(|rest| format!("{new_arn}{rest}")));
            }
        }
        *resources = match &rewritten[..] {
            [only] if resources.is_string() => json!(only),
            all => json!(all),
        };
        is_stricter
    }

    /// What may not be copied out of the old bucket may not be copied out of the new one either.
    fn extend_copy_sources(self, statement: &mut Value, effect: Effect) {
        let Some(conditions) = statement.get_mut("Condition").and_then(Value::as_object_mut) else { return };
        for (operator, keys) in conditions {
            let match_restricts = operator.contains("Not") == (effect == Effect::Allow);
            for (key, values) in keys.as_object_mut().into_iter().flatten() {
                if match_restricts && operator.starts_with("String") && key.eq_ignore_ascii_case("s3:x-amz-copy-source")
                {
                    self.add_sources(values);
                }
            }
        }
    }

    fn add_sources(self, values: &mut Value) {
        let mut sources = strings(values);
        for pattern in sources.clone() {
            for start in ["", "/"] {
                let before = Remainders::of(&pattern, &format!("{start}{}", self.old));
                sources.extend(before.patterns.iter().map(|rest| format!("{start}{}{rest}", self.new)));
            }
        }
        *values = json!(sources);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{Question, Waived};

    const RENAME: Rename<'static> = Rename { old: "pay", new: "copy" };

    fn document(effect: &str, element: &str, pattern: &str) -> String {
        json!({"Statement": {"Effect": effect, "Principal": "*", "Action": "*", element: format!("{ARN}{pattern}")}})
            .to_string()
    }

    fn decide(text: &str, resource: &str) -> Option<Effect> {
        let value_of = &|_: &str| Some("copy/secret/a".to_owned());
        let question = Question { user: None, action: "GetObject", resource, value_of, waived: Waived::Nothing };
        Policy::parse(text).unwrap().decide(&question)
    }

    #[test]
    fn every_form_of_a_resource_decides_as_it_did() {
        let names = ["pay", "pay*", "p*", "*ay", "p?y", "???", "????", "*", "*a*", "**y", "pay?", "copy", "c*", "pay2"];
        for name in names {
            for rest in ["", "/*", "/secret/*", "*.txt", "secret/a"] {
                for element in ["Resource", "NotResource"] {
                    let before = document("Deny", element, &format!("{name}{rest}"));
                    let after = RENAME.apply(&before).unwrap().text;
                    for key in ["", "/a", "/secret/a", "/b.txt", "/pay/secret/a", "/copy", "/day"] {
                        let expected = decide(&before, &format!("pay{key}"));
                        assert_eq!(decide(&after, &format!("copy{key}")), expected, "{key}: {before} {after}");
                    }
                }
            }
        }
    }

    #[test]
    fn escapes_of_json_hide_no_name() {
        let escaped = document("Deny", "Resource", "pay/*").replace("pay/", r"p\u0061y\/");
        assert_eq!(decide(&RENAME.apply(&escaped).unwrap().text, "copy/a"), Some(Effect::Deny));
    }

    #[test]
    fn a_variable_in_the_name_gets_the_stricter_reading() {
        let renamed = RENAME.apply(&document("Allow", "NotResource", "${aws:username}/*")).unwrap();
        assert!(renamed.is_stricter);
        assert_eq!(decide(&renamed.text, "copy/a"), None);
        let in_key = RENAME.apply(&document("Deny", "Resource", "pay/${aws:username}/*")).unwrap();
        assert_eq!(in_key.text, document("Deny", "Resource", "copy/${aws:username}/*"));
    }

    #[test]
    fn a_denied_source_of_copies_follows_the_name() {
        let before = r#"{"Statement": {"Effect": "Deny", "Principal": "*", "Action": "*", "Resource": "*",
            "Condition": {"StringLike": {"s3:x-amz-copy-source": "pay/secret/*"}}}}"#;
        assert_eq!(decide(before, "copy/a"), None);
        assert_eq!(decide(&RENAME.apply(before).unwrap().text, "copy/a"), Some(Effect::Deny));
    }

    #[test]
    fn a_restriction_that_names_only_the_old_bucket_is_found() {
        let escapes =
            |effect, element, pattern| RENAME.escapes(&Policy::parse(&document(effect, element, pattern)).unwrap());
        assert!(escapes("Deny", "Resource", "pa*"));
        assert!(escapes("Allow", "NotResource", "pay/secret/*"));
        assert!(!escapes("Deny", "Resource", "*/secret/*"));
        assert!(!escapes("Allow", "Resource", "pay/*"));
    }
}
