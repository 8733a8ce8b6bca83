//! `Idempotency-Key`: a repeated POST gets the response of the first one, on any instance.
//!
//! Requests and responses may hold secrets. The record's key, the request's fingerprint and the encryption of the
//! response are all derived from the caller's own secret, which the cluster does not store.

use super::problem::{ApiResult, Problem};
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use cairn_admin::access::{hex, unhex};
use cairn_env_real::clock;
use cairn_macros::boxed;
use cairn_service::{Batch, Error, Record, Store};
use cairn_types::Timestamp;
use ring::{aead, hmac};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const PREFIX: &str = "idempotency/";
const KEY_SIZE_MAX: usize = 255;
const RETENTION: Duration = Duration::from_secs(24 * 3600);
/// Twice this, as hexadecimal digits, must fit into one transaction.
const RESPONSE_SIZE_MAX: usize = 400 << 10;

#[derive(Serialize, Deserialize)]
struct RequestRecord {
    fingerprint: String,
    expires_ns: Timestamp,
    /// Absent while the request runs; the record is ephemeral until then.
    response: Option<SealedResponse>,
}

#[derive(Serialize, Deserialize)]
struct SealedResponse {
    status: u16,
    nonce: String,
    body: String,
}

impl Record for RequestRecord {}

/// A POST with an `Idempotency-Key`.
pub struct Idempotency {
    key: String,
    fingerprint: String,
    cipher: aead::LessSafeKey,
}

/// What is known about a key.
pub enum Claim {
    /// It is new; this batch claims it.
    New(Batch),
    /// Its request was answered with this response, which was stored at this revision.
    Done(Response, u64),
}

impl Idempotency {
    pub fn of(secret: &str, parts: &Parts, body: &[u8]) -> ApiResult<Option<Self>> {
        let Some(key) = parts.headers.get("idempotency-key").filter(|_| parts.method == Method::POST) else {
            return Ok(None);
        };
        if !(1..=KEY_SIZE_MAX).contains(&key.len()) {
            return Err(Problem::invalid(format!("an Idempotency-Key has 1 to {KEY_SIZE_MAX} bytes")));
        }
        Ok(Some(Self::new(secret, key.as_bytes(), parts.uri.path_and_query().map_or("", |it| it.as_str()), body)))
    }

    fn new(secret: &str, key: &[u8], target: &str, body: &[u8]) -> Self {
        let mac = |key: &[u8], data: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), data);
        let root = mac(secret.as_bytes(), key);
        let derive = |label: &[u8]| mac(root.as_ref(), label);
        let cipher = aead::UnboundKey::new(&aead::CHACHA20_POLY1305, derive(b"response").as_ref());
        Self {
            key: format!("{PREFIX}{}", hex(derive(b"key").as_ref())),
            fingerprint: hex(derive(&[b"request ", target.as_bytes(), b" ", body].concat()).as_ref()),
            cipher: aead::LessSafeKey::new(cipher.expect("a SHA-256 hash has the length of a key")),
        }
    }

    pub fn in_progress() -> Problem {
        let detail = "a request with this Idempotency-Key is still running; try again";
        Problem::new(StatusCode::CONFLICT, "in_progress", detail).retry_after(1)
    }

    #[boxed]
    pub async fn claim(&self, store: &Store, batch: Batch) -> ApiResult<Claim> {
        let stored = store.get::<RequestRecord>(&self.key).await?;
        let revision = stored.as_ref().map_or(0, |stored| stored.revision);
        let Some(record) = stored.map(|stored| stored.value).filter(|record| record.expires_ns > clock::wall()) else {
            return Ok(Claim::New(batch.expect(&self.key, revision).put_ephemeral(&self.key, &self.record(None))));
        };
        if record.fingerprint != self.fingerprint {
            let detail = "this Idempotency-Key was used for a different request";
            return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "idempotency_key_reused", detail));
        }
        let response = self.open(&record.response.ok_or_else(Self::in_progress)?);
        Ok(Claim::Done(response.ok_or_else(|| Problem::internal("a stored response is damaged"))?, revision))
    }

    /// Frees the key for another attempt.
    pub fn release(&self, batch: Batch) -> Batch {
        batch.delete(&self.key)
    }

    /// Stores a successful response. After an error the request may be tried again with the same key.
    #[boxed]
    pub async fn store(&self, batch: Batch, response: Response) -> (Batch, Response) {
        if !response.status().is_success() {
            return (self.release(batch), response);
        }
        let (parts, body) = response.into_parts();
        let Ok(body) = axum::body::to_bytes(body, RESPONSE_SIZE_MAX).await else {
            let problem = Problem::internal("the request was carried out, but its response is too large to be stored");
            return (self.release(batch), problem.into_response());
        };
        let record = self.record(Some(self.seal(parts.status, body.to_vec())));
        (batch.put(&self.key, &record), Response::from_parts(parts, body.into()))
    }

    fn record(&self, response: Option<SealedResponse>) -> RequestRecord {
        RequestRecord { fingerprint: self.fingerprint.clone(), expires_ns: clock::wall() + RETENTION, response }
    }

    fn seal(&self, status: StatusCode, mut body: Vec<u8>) -> SealedResponse {
        let nonce = cairn_env_real::random_bytes();
        self.cipher
            .seal_in_place_append_tag(aead::Nonce::assume_unique_for_key(nonce), aead::Aad::empty(), &mut body)
            .expect("the body is far below the limit of the cipher");
        SealedResponse { status: status.as_u16(), nonce: hex(&nonce), body: hex(&body) }
    }

    fn open(&self, sealed: &SealedResponse) -> Option<Response> {
        let nonce = aead::Nonce::try_assume_unique_for_key(&unhex(&sealed.nonce)?).ok()?;
        let body = self.cipher.open_in_place(nonce, aead::Aad::empty(), &mut unhex(&sealed.body)?).ok()?.to_vec();
        let mut response = Response::builder().status(sealed.status).header("idempotent-replayed", "true");
        if !body.is_empty() {
            response = response.header(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        response.body(Body::from(body)).ok()
    }
}

/// Deletes the records that are older than a day.
pub async fn delete_expired(store: &Store) -> Result<(), Error> {
    const PAGE_SIZE: u32 = 128;
    let mut after = String::new();
    loop {
        let (page, end) = store.page::<RequestRecord>(PREFIX, &after, PAGE_SIZE).await?;
        let expired: Vec<_> = page.iter().filter(|record| record.value.expires_ns <= clock::wall()).collect();
        if !expired.is_empty() {
            let batch =
                expired.iter().fold(Batch::new(), |batch, it| batch.expect(&it.key, it.revision).delete(&it.key));
            match store.commit(batch).await {
                Ok(_) | Err(Error::Conflict { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        match page.last() {
            Some(last) if !end => after.clone_from(&last.key),
            _ => return Ok(()),
        }
    }
}
