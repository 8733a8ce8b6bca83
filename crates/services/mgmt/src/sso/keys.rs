//! The keys that sign a provider's tokens: JSON Web Keys (RFC 7517) and their algorithms (RFC 7518, RFC 8037).

use super::token::{TokenError, decode};
use ring::hmac;
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde::Deserialize;
use serde_json::Value;

/// How the signatures of an `alg` are checked.
#[derive(Clone, Copy)]
enum Algorithm {
    Hmac(hmac::Algorithm),
    Rsa(&'static RsaParameters),
    Ecdsa { curve: &'static str, parameters: &'static dyn VerificationAlgorithm },
    Ed25519,
}

impl Algorithm {
    fn named(name: &str) -> Option<Self> {
        Some(match name {
            "HS256" => Self::Hmac(hmac::HMAC_SHA256),
            "HS384" => Self::Hmac(hmac::HMAC_SHA384),
            "HS512" => Self::Hmac(hmac::HMAC_SHA512),
            // The provider chooses the size of its key, and old ones have 1024 bits.
            "RS256" => Self::Rsa(&signature::RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY),
            "RS384" => Self::Rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            "RS512" => Self::Rsa(&signature::RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY),
            "PS256" => Self::Rsa(&signature::RSA_PSS_2048_8192_SHA256),
            "PS384" => Self::Rsa(&signature::RSA_PSS_2048_8192_SHA384),
            "PS512" => Self::Rsa(&signature::RSA_PSS_2048_8192_SHA512),
            "ES256" => Self::Ecdsa { curve: "P-256", parameters: &signature::ECDSA_P256_SHA256_FIXED },
            "ES384" => Self::Ecdsa { curve: "P-384", parameters: &signature::ECDSA_P384_SHA384_FIXED },
            "EdDSA" => Self::Ed25519,
            _ => return None,
        })
    }
}

/// The keys that a provider publishes.
#[derive(Deserialize)]
pub struct KeySet {
    /// Untyped, because an entry that cannot be used must not spoil the others (RFC 7517, section 5).
    /// Authentik leaves the list out if it signs with the client's secret.
    #[serde(default)]
    keys: Vec<Value>,
}

/// A signature and what the token's header says about it. None of this can be trusted yet.
pub(super) struct Signature<'a> {
    pub algorithm: &'a str,
    pub key_id: Option<&'a str>,
    pub message: &'a [u8],
    pub bytes: &'a [u8],
}

impl KeySet {
    /// Checks a signature. The key of an HMAC is the client's secret, and never a published one.
    pub(super) fn verify(&self, signed: &Signature<'_>, client_secret: Option<&str>) -> Result<(), TokenError> {
        let Signature { algorithm, message, bytes, .. } = *signed;
        let verdict = match Algorithm::named(algorithm).ok_or_else(|| TokenError::Algorithm(algorithm.to_owned()))? {
            Algorithm::Hmac(hash) => {
                let secret = client_secret.ok_or(TokenError::NoSecret)?;
                hmac::verify(&hmac::Key::new(hash, secret.as_bytes()), message, bytes)
            }
            Algorithm::Rsa(parameters) => {
                let key = self.select("RSA", signed)?;
                RsaPublicKeyComponents { n: integer(key, "n")?, e: integer(key, "e")? }
                    .verify(parameters, message, bytes)
            }
            Algorithm::Ecdsa { curve, parameters } => {
                let key = on_curve(self.select("EC", signed)?, curve)?;
                // The uncompressed form of a point (SEC 1, section 2.3.3).
                let point = [vec![4], parameter(key, "x")?, parameter(key, "y")?].concat();
                UnparsedPublicKey::new(parameters, point).verify(message, bytes)
            }
            Algorithm::Ed25519 => {
                let key = on_curve(self.select("OKP", signed)?, "Ed25519")?;
                UnparsedPublicKey::new(&signature::ED25519, parameter(key, "x")?).verify(message, bytes)
            }
        };
        verdict.map_err(|_| TokenError::Signature)
    }

    /// The only key that may have made the signature (OpenID Connect Core, section 10.1).
    fn select(&self, key_type: &str, signed: &Signature<'_>) -> Result<&Value, TokenError> {
        let mut eligible = self.keys.iter().filter(|key| {
            let allows = |name: &str, value: &str| key[name].is_null() || key[name] == value;
            let is_named = match signed.key_id {
                Some(id) => key["kid"] == id,
                None => key["kid"].is_null() || key["kid"].is_string(),
            };
            is_named && key["kty"] == key_type && allows("use", "sig") && allows("alg", signed.algorithm)
        });
        match (eligible.next(), eligible.next()) {
            (Some(key), None) => Ok(key),
            (Some(_), Some(_)) => Err(TokenError::AmbiguousKey),
            (None, _) => Err(TokenError::NoKey),
        }
    }
}

fn on_curve<'a>(key: &'a Value, curve: &str) -> Result<&'a Value, TokenError> {
    if key["crv"] == curve { Ok(key) } else { Err(TokenError::KeyParameter("crv")) }
}

fn parameter(key: &Value, name: &'static str) -> Result<Vec<u8>, TokenError> {
    key[name].as_str().and_then(decode).ok_or(TokenError::KeyParameter(name))
}

/// Some providers put a zero before a number, which `ring` refuses.
fn integer(key: &Value, name: &'static str) -> Result<Vec<u8>, TokenError> {
    Ok(parameter(key, name)?.into_iter().skip_while(|byte| *byte == 0).collect())
}
