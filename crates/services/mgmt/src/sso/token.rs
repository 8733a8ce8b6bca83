//! Verifies what a provider says about a person: ID tokens and the user info. The time arrives as an argument.

use super::claims::{self, Claims, Source};
pub use super::keys::KeySet;
use super::keys::Signature;
use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use cairn_types::Timestamp;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::Value;

#[cfg(test)]
pub(super) mod tests;

/// Why a token or the user info is refused.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum TokenError {
    #[error("it is not a signed JSON Web Token of three parts")]
    Parts,
    #[error("its {0} cannot be decoded")]
    Malformed(&'static str),
    #[error("the `{0}` in its header is not supported")]
    Header(&'static str),
    #[error("the algorithm `{0}` is not allowed")]
    Algorithm(String),
    #[error("it is signed with a client secret, and this client has none")]
    NoSecret,
    #[error("the provider publishes no key for its signature")]
    NoKey,
    #[error("several keys of the provider match its header")]
    AmbiguousKey,
    #[error("the provider's key has no usable `{0}`")]
    KeyParameter(&'static str),
    #[error("its signature is wrong")]
    Signature,
    #[error("the claim `{0}` is missing, repeated or of the wrong type")]
    Claim(String),
    #[error("it names another issuer, {0}")]
    Issuer(String),
    #[error("it was issued to another client")]
    Audience,
    #[error("it expired {0} s ago; check the clocks")]
    Expired(u64),
    #[error("it belongs to another login")]
    Nonce,
    #[error("it describes another person")]
    Subject,
}

/// What a client knows about its provider and itself.
pub struct Verifier {
    /// Compared byte by byte.
    pub issuer: String,
    /// The audience that a token must name.
    pub client_id: String,
    /// None for a public client.
    pub client_secret: Option<String>,
    /// The algorithms with which the provider says that it signs ID tokens.
    pub algorithms: Vec<String>,
    /// The keys that the provider publishes.
    pub keys: KeySet,
}

/// RFC 7515, section 4.1. Keys that a header carries or points to are ignored.
#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    typ: Option<String>,
    cty: Option<Value>,
    crit: Option<Value>,
}

impl Verifier {
    /// The claims of an ID token from the token endpoint (OpenID Connect Core, section 3.1.3.7).
    ///
    /// `at_hash` is not compared, since the access token arrives in the same response. Any `iat` is accepted, since the
    /// nonce shows that the token is fresh.
    ///
    /// # Errors
    /// When the token is not from the provider, for this client and this login, or has expired.
    pub fn id_token(&self, token: &str, nonce: &str, now: Timestamp) -> Result<Claims, TokenError> {
        let claims = self.signed_claims(token, Source::IdToken)?;
        // Some providers name further audiences. The token is still ours if no other party asked for it.
        if claims.get("azp").is_some_and(|party| *party != self.client_id) {
            return Err(TokenError::Audience);
        }
        let time = |name: &str| claims.get(name).and_then(claims::seconds).ok_or_else(|| missing(name));
        time("iat")?;
        let overdue_seconds = now.as_nanos() as f64 / 1e9 - time("exp")?;
        if overdue_seconds >= 0.0 {
            return Err(TokenError::Expired(overdue_seconds as u64));
        }
        // Comparing digests takes a time that says nothing about the nonce.
        if digest(&SHA256, text(&claims, "nonce")?.as_bytes()).as_ref() != digest(&SHA256, nonce.as_bytes()).as_ref() {
            return Err(TokenError::Nonce);
        }
        text(&claims, "sub")?;
        Ok(claims)
    }

    /// The claims of signed user info (section 5.3.2), which is for this client alone.
    ///
    /// # Errors
    /// When it is not from the provider, for this client and about `subject`.
    pub fn signed_user_info(&self, token: &str, subject: &str) -> Result<Claims, TokenError> {
        let claims = self.signed_claims(token, Source::UserInfo)?;
        if audiences(&claims).iter().any(|audience| *audience != self.client_id) {
            return Err(TokenError::Audience);
        }
        about(claims, subject)
    }

    /// Checks the header, the signature, the issuer, and that this client is among the audiences.
    fn signed_claims(&self, token: &str, source: Source) -> Result<Claims, TokenError> {
        let [header, payload, signature] = token.splitn(4, '.').collect::<Vec<_>>()[..] else {
            return Err(TokenError::Parts);
        };
        let message = &token.as_bytes()[..header.len() + 1 + payload.len()];
        let Header { alg, kid, .. } = Header::parse(header)?;
        let is_allowed = match source {
            Source::IdToken => self.algorithms.contains(&alg),
            Source::UserInfo => alg == "RS256",
        };
        if !is_allowed {
            return Err(TokenError::Algorithm(alg));
        }
        let bytes = &decode(signature).ok_or(TokenError::Malformed("signature"))?;
        let signature = Signature { algorithm: &alg, key_id: kid.as_deref(), message, bytes };
        self.keys.verify(&signature, self.client_secret.as_deref())?;

        let claims = claims::parse(&decode(payload).ok_or(TokenError::Malformed("claims"))?, source)?;
        let issuer = text(&claims, "iss")?;
        // Google documents both spellings.
        let is_google = issuer == "accounts.google.com" && self.issuer == "https://accounts.google.com";
        if issuer != self.issuer && !is_google {
            return Err(TokenError::Issuer(issuer.to_owned()));
        }
        if !audiences(&claims).iter().any(|audience| *audience == self.client_id) {
            return Err(TokenError::Audience);
        }
        Ok(claims)
    }
}

/// The claims of user info in plain JSON.
///
/// # Errors
/// When it is malformed, or not about `subject`.
pub fn user_info(json: &[u8], subject: &str) -> Result<Claims, TokenError> {
    about(claims::parse(json, Source::UserInfo)?, subject)
}

impl Header {
    fn parse(encoded: &str) -> Result<Self, TokenError> {
        let header = decode(encoded).and_then(|json| serde_json::from_slice::<Self>(&json).ok());
        let header = header.ok_or(TokenError::Malformed("header"))?;
        // Another type, such as `at+jwt`, marks a token that the same keys have signed for another purpose.
        let media_type = header.typ.as_deref().unwrap_or("jwt").to_ascii_lowercase();
        if !matches!(media_type.strip_prefix("application/").unwrap_or(&media_type), "jwt" | "jose") {
            return Err(TokenError::Header("typ"));
        }
        match header {
            Self { cty: Some(_), .. } => Err(TokenError::Header("cty")),
            Self { crit: Some(_), .. } => Err(TokenError::Header("crit")),
            _ => Ok(header),
        }
    }
}

/// Decodes base64url without padding. Some providers leave bits set after the last byte.
pub(super) fn decode(text: &str) -> Option<Vec<u8>> {
    const ENGINE: GeneralPurpose =
        GeneralPurpose::new(&base64::alphabet::URL_SAFE, NO_PAD.with_decode_allow_trailing_bits(true));
    ENGINE.decode(text).ok()
}

fn about(claims: Claims, subject: &str) -> Result<Claims, TokenError> {
    if text(&claims, "sub")? == subject { Ok(claims) } else { Err(TokenError::Subject) }
}

fn audiences(claims: &Claims) -> &[Value] {
    match claims.get("aud") {
        Some(Value::Array(all)) => all,
        Some(one) => std::slice::from_ref(one),
        None => &[],
    }
}

fn text<'a>(claims: &'a Claims, name: &str) -> Result<&'a str, TokenError> {
    claims.get(name).and_then(Value::as_str).ok_or_else(|| missing(name))
}

fn missing(name: &str) -> TokenError {
    TokenError::Claim(name.to_owned())
}
