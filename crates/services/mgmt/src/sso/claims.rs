//! The claims of an ID token or of the user info, with the types of those that a verification needs.

use super::token::TokenError;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::{Map, Value};
use std::collections::BTreeSet;

pub type Claims = Map<String, Value>;

/// Where claims come from.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Source {
    IdToken,
    UserInfo,
}

/// Reads a JSON object. A claim that is verified must have its type and appear once. Null claims are left out.
pub(super) fn parse(json: &[u8], source: Source) -> Result<Claims, TokenError> {
    let Members(members) = serde_json::from_slice(json).map_err(|_| TokenError::Malformed("claims"))?;
    let mut claims = Claims::new();
    let mut seen = BTreeSet::new();
    for (name, value) in members {
        if let Some(has_type) = type_of(&name, source)
            && !(seen.insert(name.clone()) && (value.is_null() || has_type(&value)))
        {
            return Err(TokenError::Claim(name));
        }
        if !value.is_null() {
            claims.insert(name, value);
        }
    }
    Ok(claims)
}

/// Seconds since 1970. Some providers write a time as in RFC 3339.
pub(super) fn seconds(time: &Value) -> Option<f64> {
    match time {
        Value::String(text) => Some(cairn_types::Timestamp::parse(text)?.as_nanos() as f64 / 1e9),
        // The bound is the year 262,142, beyond which a number is no date.
        number => number.as_f64().filter(|seconds| seconds.abs() < 8.21e12),
    }
}

/// The test for the type of a claim that is verified (OpenID Connect Core, section 2). No other can fail a login.
fn type_of(name: &str, source: Source) -> Option<fn(&Value) -> bool> {
    fn is_texts(value: &Value) -> bool {
        value.as_array().is_some_and(|all| all.iter().all(Value::is_string))
    }
    let is_token = source == Source::IdToken;
    Some(match name {
        "sub" => Value::is_string,
        "iss" | "nonce" | "azp" if is_token => Value::is_string,
        "aud" if is_token => |value| value.is_string() || is_texts(value),
        "exp" | "iat" if is_token => |value| seconds(value).is_some(),
        _ => return None,
    })
}

/// The members of an object, including those that repeat a name.
struct Members(Vec<(String, Value)>);

impl<'de> Deserialize<'de> for Members {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Members {
    type Value = Self;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}
