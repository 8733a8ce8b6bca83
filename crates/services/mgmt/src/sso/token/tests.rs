//! Each algorithm and each refusal. Node.js signed the tokens of `samples.json`, so they do not depend on `ring`.

use super::*;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cairn_types::Timestamp;
use ring::hmac;
use serde_json::json;

pub const SECRET: &str = "s3:cr t";
const NOW: Timestamp = Timestamp::from_secs(1000);

pub fn samples() -> Value {
    serde_json::from_str(include_str!("samples.json")).unwrap()
}

fn sample(name: &str) -> String {
    samples()["tokens"][name].as_str().unwrap().to_owned()
}

fn verifier_with(keys: Value) -> Verifier {
    let algorithms = "HS256 HS384 HS512 RS256 RS384 RS512 PS256 PS384 PS512 ES256 ES384 ES512 EdDSA none";
    Verifier {
        issuer: "https://id.example".to_owned(),
        client_id: "cairn".to_owned(),
        client_secret: Some(SECRET.to_owned()),
        algorithms: algorithms.split(' ').map(str::to_owned).collect(),
        keys: serde_json::from_value(json!({ "keys": keys })).unwrap(),
    }
}

fn verifier() -> Verifier {
    verifier_with(samples()["keys"].clone())
}

/// `object` with the members of `changes`.
pub fn with(mut object: Value, changes: Value) -> Value {
    object.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    object
}

fn sign_with(secret: &str, header: &str, claims: &str) -> String {
    let message = format!("{}.{}", BASE64_URL_SAFE_NO_PAD.encode(header), BASE64_URL_SAFE_NO_PAD.encode(claims));
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), message.as_bytes());
    format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode(tag))
}

pub fn sign(claims: &str) -> String {
    sign_with(SECRET, r#"{"alg":"HS256"}"#, claims)
}

fn claims() -> Value {
    json!({"iss": "https://id.example", "aud": "cairn", "sub": "ann", "iat": 1, "exp": 2000, "nonce": "n"})
}

fn verdict(verifier: &Verifier, token: &str) -> Result<(), TokenError> {
    verifier.id_token(token, "n", NOW).map(drop)
}

fn with_claims(changes: Value) -> Result<(), TokenError> {
    verdict(&verifier(), &sign(&with(claims(), changes).to_string()))
}

fn with_header(changes: Value) -> Result<(), TokenError> {
    let header = with(json!({"alg": "HS256"}), changes);
    verdict(&verifier(), &sign_with(SECRET, &header.to_string(), &claims().to_string()))
}

/// Verifies a sample against its key alone, after `changes` to the key.
fn with_key(name: &str, id: &str, changes: Value) -> Result<(), TokenError> {
    let key = samples()["keys"].as_array().unwrap().iter().find(|key| key["kid"] == id).unwrap().clone();
    verdict(&verifier_with(json!([with(key, changes)])), &sample(name))
}

#[test]
fn each_algorithm_accepts_its_signature_and_no_other() {
    let samples = samples();
    let verifier = verifier();
    let forged = BASE64_URL_SAFE_NO_PAD.encode(with(claims(), json!({"sub": "eve"})).to_string());
    assert_eq!(samples["tokens"].as_object().unwrap().len(), 13);
    for (name, token) in samples["tokens"].as_object().unwrap() {
        let token = token.as_str().unwrap();
        assert_eq!(verifier.id_token(token, "n", NOW).map(Value::Object), Ok(claims()), "{name}");
        let [header, payload, signature] = token.split('.').collect::<Vec<_>>()[..] else { panic!("{name}") };
        let short = &signature[..8];
        for bad in [[header, &forged, signature], [header, payload, ""], [header, payload, short]] {
            assert_eq!(verdict(&verifier, &bad.join(".")), Err(TokenError::Signature), "{name}");
        }
    }
}

#[test]
fn an_algorithm_must_be_supported_and_announced_by_the_provider() {
    for name in ["none", "None", "ES512", "A128GCM", "hs256"] {
        assert_eq!(with_header(json!({ "alg": name })), Err(TokenError::Algorithm(name.to_owned())));
    }
    let only_rsa = Verifier { algorithms: vec!["RS256".to_owned()], ..verifier() };
    assert_eq!(verdict(&only_rsa, &sample("RS256")), Ok(()));
    assert_eq!(verdict(&only_rsa, &sample("HS256")), Err(TokenError::Algorithm("HS256".to_owned())));
}

#[test]
fn the_key_of_an_hmac_is_the_clients_secret_and_never_a_published_one() {
    let published = json!([{"kty": "oct", "kid": "k", "k": BASE64_URL_SAFE_NO_PAD.encode("public")}]);
    let token = sign_with("public", r#"{"alg":"HS256","kid":"k"}"#, &claims().to_string());
    assert_eq!(verdict(&verifier_with(published.clone()), &token), Err(TokenError::Signature));
    let public_client = Verifier { client_secret: None, ..verifier_with(published) };
    assert_eq!(verdict(&public_client, &token), Err(TokenError::NoSecret));
}

#[test]
fn a_key_must_match_in_id_type_use_algorithm_and_curve() {
    assert_eq!(with_key("RS256", "rsa", json!({"use": "sig", "alg": "RS256"})), Ok(()));
    let others = json!([{"kid": "new"}, {"kid": null}, {"kty": "EC"}, {"use": "enc"}, {"alg": "PS256"}, {"alg": 1}]);
    for changes in others.as_array().unwrap() {
        assert_eq!(with_key("RS256", "rsa", changes.clone()), Err(TokenError::NoKey), "{changes}");
    }
    assert_eq!(with_key("ES256", "p256", json!({"crv": "P-384"})), Err(TokenError::KeyParameter("crv")));
    assert_eq!(with_key("EdDSA", "ed", json!({"crv": "X25519"})), Err(TokenError::KeyParameter("crv")));
    assert_eq!(with_key("ES384", "p384", json!({"y": null})), Err(TokenError::KeyParameter("y")));
    assert_eq!(with_key("RS256", "rsa", json!({"n": "?"})), Err(TokenError::KeyParameter("n")));
}

#[test]
fn a_token_without_a_key_id_needs_exactly_one_eligible_key() {
    let keys = samples()["keys"].clone();
    let token = sample("RS256");
    let (message, bytes) = token.rsplit_once('.').unwrap();
    let bytes = &decode(bytes).unwrap();
    let signature = Signature { algorithm: "RS256", key_id: None, message: message.as_bytes(), bytes };
    assert_eq!(verifier_with(json!([keys[0], keys[2]])).keys.verify(&signature, None), Ok(()));
    assert_eq!(verifier().keys.verify(&signature, None), Err(TokenError::AmbiguousKey));
    assert_eq!(verdict(&verifier_with(json!([keys[0], keys[0]])), &token), Err(TokenError::AmbiguousKey));
}

#[test]
fn unusable_keys_and_sloppy_encodings_are_tolerated() {
    let keys = json!([7, "key", null, [], {}, {"kty": "AKP", "kid": "rsa"}, samples()["keys"][0]]);
    assert_eq!(verdict(&verifier_with(keys), &sample("RS256")), Ok(()));
    let modulus = [vec![0], decode(samples()["keys"][0]["n"].as_str().unwrap()).unwrap()].concat();
    assert_eq!(with_key("RS256", "rsa", json!({"n": BASE64_URL_SAFE_NO_PAD.encode(modulus), "e": "AAEAAQ"})), Ok(()));
    assert_eq!(decode("AR"), Some(vec![1]));
}

#[test]
fn a_header_may_not_ask_for_another_kind_of_token() {
    for name in ["JWT", "jose", "Application/JWT"] {
        assert_eq!(with_header(json!({ "typ": name })), Ok(()));
    }
    for name in ["at+jwt", "logout+jwt", "text/jwt", "application/jwt;a=b", ""] {
        assert_eq!(with_header(json!({ "typ": name })), Err(TokenError::Header("typ")));
    }
    assert_eq!(with_header(json!({"cty": "JWT"})), Err(TokenError::Header("cty")));
    assert_eq!(with_header(json!({"crit": []})), Err(TokenError::Header("crit")));
}

#[test]
fn malformed_tokens_are_refused() {
    let verifier = verifier();
    let good = sample("HS256");
    for token in ["", "a.b", &format!("{good}."), "a.b.c.d.e"] {
        assert_eq!(verdict(&verifier, token), Err(TokenError::Parts));
    }
    assert_eq!(verdict(&verifier, &format!("{good}=")), Err(TokenError::Malformed("signature")));
    for header in ["{}", "?", r#"{"alg":"none","alg":"HS256"}"#, r#"{"alg":"HS256","kid":1}"#] {
        let token = sign_with(SECRET, header, &claims().to_string());
        assert_eq!(verdict(&verifier, &token), Err(TokenError::Malformed("header")), "{header}");
    }
    assert_eq!(verdict(&verifier, &sign("[]")), Err(TokenError::Malformed("claims")));
    let twice = claims().to_string().replace('{', r#"{"sub":"eve","#);
    assert_eq!(verdict(&verifier, &sign(&twice)), Err(missing("sub")));
}

#[test]
fn a_token_must_be_from_the_issuer_for_this_client_and_this_login() {
    let other = "https://id.example/";
    assert_eq!(with_claims(json!({ "iss": other })), Err(TokenError::Issuer(other.to_owned())));
    for audience in [json!("other"), json!(["other"]), json!([]), json!(null)] {
        assert_eq!(with_claims(json!({ "aud": audience })), Err(TokenError::Audience));
    }
    assert_eq!(with_claims(json!({"aud": ["other", "cairn"]})), Ok(()));
    assert_eq!(with_claims(json!({"aud": ["other", "cairn"], "azp": "cairn"})), Ok(()));
    assert_eq!(with_claims(json!({"aud": ["other", "cairn"], "azp": "other"})), Err(TokenError::Audience));
    assert_eq!(with_claims(json!({"nonce": "m"})), Err(TokenError::Nonce));

    let short = sign(&with(claims(), json!({"iss": "accounts.google.com"})).to_string());
    assert_eq!(verdict(&verifier(), &short), Err(TokenError::Issuer("accounts.google.com".to_owned())));
    assert_eq!(verdict(&Verifier { issuer: "https://accounts.google.com".to_owned(), ..verifier() }, &short), Ok(()));
}

#[test]
fn a_token_expires_at_its_time_in_either_notation() {
    for time in [json!(1001), json!(1000.5), json!("1970-01-01T00:16:41Z")] {
        assert_eq!(with_claims(json!({"exp": time, "iat": time})), Ok(()));
    }
    assert_eq!(with_claims(json!({"exp": 1000})), Err(TokenError::Expired(0)));
    assert_eq!(with_claims(json!({"exp": "1970-01-01T01:16:30+01:00"})), Err(TokenError::Expired(10)));
}

#[test]
fn verified_claims_must_have_their_types_and_no_other_can_fail_a_login() {
    for name in ["iss", "sub", "exp", "iat", "nonce"] {
        assert_eq!(with_claims(json!({ name: null })), Err(missing(name)));
    }
    let wrong = json!({"sub": 7, "aud": ["cairn", 7], "exp": 1e300, "iat": "today", "azp": ["other"], "nonce": 1});
    for (name, value) in wrong.as_object().unwrap() {
        assert_eq!(with_claims(json!({ name: value })), Err(missing(name)));
    }
    let lenient = json!({"email_verified": "true", "updated_at": "2026-01-02T03:04:05.678Z", "azp": null, "other": 7});
    assert_eq!(with_claims(lenient), Ok(()));
    let unused = json!({
        "at_hash": 1, "amr": "pwd", "acr": 1, "auth_time": "now", "email": [], "email_verified": "yes",
        "address": "here", "updated_at": true, "locale": {}, "phone_number": 5,
    });
    assert_eq!(with_claims(unused.clone()), Ok(()));
    assert!(user_info(with(unused, json!({"sub": "ann", "aud": 7})).to_string().as_bytes(), "ann").is_ok());
}

#[test]
fn user_info_must_be_about_the_same_person() {
    assert_eq!(user_info(br#"{"sub":"ann","exp":"never"}"#, "ann").unwrap()["exp"], "never");
    assert_eq!(user_info(br#"{"sub":"eve"}"#, "ann"), Err(TokenError::Subject));
    assert_eq!(user_info(b"{}", "ann"), Err(missing("sub")));
}

#[test]
fn signed_user_info_needs_rs256_and_no_other_audience() {
    let samples = samples();
    let verifier = verifier();
    let [good, shared] = ["good", "shared"].map(|name| samples["user_info"][name].as_str().unwrap());
    assert_eq!(verifier.signed_user_info(good, "ann").unwrap()["groups"], json!(["staff"]));
    assert_eq!(verifier.signed_user_info(good, "eve"), Err(TokenError::Subject));
    assert_eq!(verifier.signed_user_info(shared, "ann"), Err(TokenError::Audience));
    assert_eq!(verifier.signed_user_info(&sample("HS256"), "ann"), Err(TokenError::Algorithm("HS256".to_owned())));
}
