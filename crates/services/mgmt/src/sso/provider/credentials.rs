//! The forms in which a client presents its secret at the token endpoint.
//!
//! A provider's metadata says neither which form this client is registered for, nor whether it decodes Basic
//! credentials. So they are tried in turn.

use super::Refusal;
use axum::http::{Response, StatusCode};
use base64::prelude::{BASE64_STANDARD, Engine};
use url::form_urlencoded;

#[derive(PartialEq)]
pub(super) enum Credentials<'a> {
    /// The `Authorization` header of `client_secret_basic`.
    Header(String),
    /// The form fields of `client_secret_post`, or of a public client.
    Fields(Vec<(&'static str, &'a str)>),
}

impl<'a> Credentials<'a> {
    /// At least one form, the standard one first.
    pub fn forms(client_id: &'a str, secret: Option<&'a str>, offers_basic: bool) -> Vec<Self> {
        let Some(secret) = secret else { return vec![Self::Fields(vec![("client_id", client_id)])] };
        let mut forms = Vec::new();
        if offers_basic {
            // RFC 6749, section 2.3.1, has both parts form-encoded first, unlike plain HTTP.
            let encoded = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
            forms.push(Self::basic(&encoded(client_id), &encoded(secret)));
            forms.push(Self::basic(client_id, secret));
            forms.dedup();
        }
        forms.push(Self::Fields(vec![("client_id", client_id), ("client_secret", secret)]));
        forms
    }

    fn basic(user: &str, password: &str) -> Self {
        Self::Header(format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))))
    }
}

/// Whether a response may be a refusal of the credentials. Not every provider says `invalid_client`.
pub(super) fn may_be_refused(response: &Response<Vec<u8>>) -> bool {
    let statuses = [StatusCode::BAD_REQUEST, StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN];
    let refusal = serde_json::from_slice::<Refusal>(response.body());
    statuses.contains(&response.status()) && !refusal.is_ok_and(|refusal| refusal.error == "invalid_grant")
}
