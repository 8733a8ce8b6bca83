//! Who a person is, and in which groups, from claims in the forms that providers send.

use super::claims::Claims;
use cairn_admin::access::sso::{self, Sso};
use cairn_admin::{Error, Result};
use serde_json::Value;

/// Claims that a person may have typed in, each with the claims by which a provider vouches for it.
const ADDRESSES: [(&str, &[&str]); 2] =
    [("email", &["email_verified", "xms_edov"]), ("phone_number", &["phone_number_verified"])];

/// A person whom the provider has described.
#[derive(Debug)]
pub(super) struct Identity {
    pub subject: String,
    pub name: String,
    pub groups: Vec<String>,
}

impl Identity {
    /// `claims` are [`verified`]. A person whose groups did not arrive is refused, with the reason.
    pub fn read(claims: &Claims, settings: &Sso) -> Result<Self> {
        let subject = text(claims, "sub").ok_or_else(|| Error::Forbidden("the provider named nobody".to_owned()))?;
        let name = text(claims, &settings.name_claim).or_else(|| text(claims, "email")).unwrap_or(subject);
        match claim(claims, &settings.groups_claim) {
            Some(found) => Ok(Self { subject: subject.to_owned(), name: name.to_owned(), groups: groups(found) }),
            None => {
                let why = why_absent(claims, &settings.groups_claim);
                Err(Error::Forbidden(format!("{} has no role: {why}", sso::plain_name(name))))
            }
        }
    }
}

/// The claims of one response without the addresses for which that same response does not vouch.
pub(super) fn verified(mut claims: Claims) -> Claims {
    // Some providers put booleans in quotes.
    let is_true = |value: &Value| value.as_bool() == Some(true) || matches!(value.as_str(), Some("true" | "1"));
    for (address, proofs) in ADDRESSES {
        if !proofs.iter().find_map(|proof| claims.get(*proof)).is_some_and(is_true) {
            claims.remove(address);
        }
    }
    claims
}

/// The claim with this name, or else the one that its dots lead to. A name on the way may have dots itself, as a URL
/// or the id of a Keycloak client has.
pub(super) fn claim<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    let inner = |(at, _): (usize, &str)| claim(claims.get(&name[..at])?.as_object()?, &name[at + 1..]);
    claims.get(name).or_else(|| name.match_indices('.').find_map(inner))
}

/// A claim that is text, unless it is empty.
pub(super) fn text<'a>(claims: &'a Claims, name: &str) -> Option<&'a str> {
    claim(claims, name)?.as_str().filter(|it| !it.is_empty())
}

/// True if the provider says that it has left the groups out, as Entra ID does with more than 200.
pub(super) fn has_too_many_groups(claims: &Claims, name: &str) -> bool {
    claims.get("_claim_names").is_some_and(|names| names.get(name).is_some())
        || (name == "groups" && claims.contains_key("hasgroups"))
}

fn groups(claim: &Value) -> Vec<String> {
    match claim {
        Value::String(one) => vec![one.clone()],
        Value::Array(all) => all.iter().filter_map(|it| it.as_str().map(str::to_owned)).collect(),
        // Zitadel maps each role to the organizations in which the person has it.
        Value::Object(all) => {
            let is_held = |holders: &Value| holders.as_object().is_some_and(|it| !it.is_empty());
            all.iter().filter(|(_, holders)| is_held(holders)).map(|(role, _)| role.clone()).collect()
        }
        _ => Vec::new(),
    }
}

fn why_absent(claims: &Claims, name: &str) -> String {
    if has_too_many_groups(claims, name) {
        let remedy = "have it send only the groups that are assigned to the application, or use its roles";
        return format!("the provider left the groups out because there are too many; {remedy}");
    }
    if ADDRESSES.iter().any(|(address, _)| *address == name) {
        return format!("the provider sent no `{name}` that it has verified");
    }
    let names: Vec<String> = claims.keys().cloned().collect();
    format!("the provider sent no claim `{name}`, only {}", sso::listed(&names))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The name and the groups, or the refusal.
    fn read(groups_claim: &str, claims: Value) -> String {
        let change = json!({"issuer": "i", "client_id": "c", "groups_claim": groups_claim, "admin_groups": ["a"]});
        let provider = serde_json::from_value::<sso::SsoChange>(change).unwrap().apply(None).unwrap();
        let mut claims = claims.as_object().unwrap().clone();
        claims.insert("sub".to_owned(), "id".into());
        match Identity::read(&verified(claims), &provider.settings) {
            Ok(Identity { name, groups, .. }) => format!("{name}: {}", groups.join("|")),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn groups_are_found_where_providers_put_them() {
        let zitadel = "urn:zitadel:iam:org:project:roles";
        let claims = json!({
            "preferred_username": "ann", "groups": ["/it/storage", 7, "b"], "realm_access": {"roles": ["c"]},
            "https://example.com/groups": "d,e", "resource_access": {"cairn.example.com": {"roles": ["f"]}},
            "urn:zitadel:iam:org:project:roles": {"admins": {"22": "example.com"}, "former": {}}, "hd": "example.com",
        });
        for (name, expected) in [
            ("groups", "/it/storage|b"),
            ("realm_access.roles", "c"),
            ("https://example.com/groups", "d,e"),
            ("resource_access.cairn.example.com.roles", "f"),
            (zitadel, "admins"),
            ("hd", "example.com"),
            ("realm_access", ""),
        ] {
            assert_eq!(read(name, claims.clone()), format!("ann: {expected}"));
        }
    }

    #[test]
    fn an_address_counts_only_if_it_is_verified() {
        let with = |name: &str, proof: Value| json!({"email": "boss@example.com", "groups": ["g"], name: proof});
        for claims in [with("email_verified", json!(true)), with("xms_edov", json!("true"))] {
            assert_eq!(read("email", claims), "boss@example.com: boss@example.com");
        }
        let denied = json!({"email": "boss@example.com", "groups": ["g"], "email_verified": false, "xms_edov": true});
        for claims in [denied, with("email_verified", json!("false")), with("other", json!(true))] {
            assert_eq!(read("groups", claims.clone()), "id: g");
            assert_eq!(read("email", claims), "sso:id has no role: the provider sent no `email` that it has verified");
        }
    }

    #[test]
    fn a_refusal_says_why_no_groups_arrived() {
        for claims in [json!({"_claim_names": {"groups": "src1"}}), json!({"hasgroups": true})] {
            assert!(read("groups", claims).contains("left the groups out"));
        }
        let refusal = read("groups", json!({"roles": ["a"]}));
        assert!(refusal.ends_with("sent no claim `groups`, only `roles`, `sub`"), "{refusal}");
    }
}
