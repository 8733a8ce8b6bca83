//! What a provider of single sign-on sends. An input has three lines: a key set, a token's header, and its claims.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed, unsealed};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use cairn_mgmt::sso::token::{Verifier, user_info};
use cairn_types::Timestamp;
use ring::hmac;

pub const TARGET: Target = Target {
    name: "id_token",
    covers: "the keys, ID tokens and user info of single sign-on; no token signed without the key may pass",
    entry: "cairn_mgmt::sso::token::Verifier::id_token",
    shape: Shape::Text,
    bound: Bound { base: 64 << 10, factor: 512, why: "a tree of JSON values; a response has at most 1 MiB" },
    run,
    seal: unsealed,
    seeds,
};

fn run(bytes: &[u8]) {
    let mut lines = bytes.splitn(3, |byte| *byte == b'\n');
    let [keys, header, claims] = [(); 3].map(|()| lines.next().unwrap_or_default());
    let message = format!("{}.{}", BASE64_URL_SAFE_NO_PAD.encode(header), BASE64_URL_SAFE_NO_PAD.encode(claims));
    let [genuine, forged] = ["secret", "guess"].map(|secret| {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), message.as_bytes());
        format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode(tag))
    });
    measured(bytes.len(), || {
        let _ = user_info(claims, "ann");
        let Ok(keys) = serde_json::from_slice(keys) else { return };
        let verifier = Verifier {
            issuer: "https://id.example".to_owned(),
            client_id: "cairn".to_owned(),
            client_secret: Some("secret".to_owned()),
            algorithms: ["HS256", "RS256", "PS256", "ES256", "ES384", "EdDSA", "none"].map(str::to_owned).into(),
            keys,
        };
        let _ = verifier.id_token(&genuine, "n", Timestamp::EPOCH);
        let _ = verifier.id_token(&String::from_utf8_lossy(header), "n", Timestamp::EPOCH);
        assert!(verifier.id_token(&forged, "n", Timestamp::EPOCH).is_err(), "a forged token was accepted");
        assert!(verifier.signed_user_info(&forged, "ann").is_err(), "forged user info was accepted");
    });
}

fn seeds() -> Seeds {
    let keys = concat!(
        r#"{"keys":[{"kty":"RSA","kid":"a","use":"sig","n":"AMEB","e":"AQAB"},"#,
        r#"{"kty":"EC","kid":"a","alg":"ES256","crv":"P-256","x":"AQ","y":"Ag"},"#,
        r#"{"kty":"OKP","kid":"a","crv":"Ed25519","x":"AQ"}]}"#,
    );
    let claims = concat!(
        r#"{"iss":"https://id.example","aud":["cairn","other"],"azp":"cairn","sub":"ann","nonce":"n","iat":1.5,"#,
        r#""exp":"2026-01-02T03:04:05.6+01:00","email_verified":"true","groups":["staff"]}"#,
    );
    let input = |algorithm| format!("{keys}\n{{\"alg\":\"{algorithm}\",\"kid\":\"a\",\"typ\":\"JWT\"}}\n{claims}");
    ["HS256", "RS256", "ES256", "EdDSA"].map(|name| seed(&name.to_lowercase(), input(name).into())).into()
}
