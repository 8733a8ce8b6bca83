//! Signs requests with Signature V4, for the benchmark and the tests. The body is not signed.

use crate::REGION;
use crate::digests::hex;
use crate::request::syntax::compact_date;
use crate::signatures::v4::signing_key;
use sha2::{Digest, Sha256};

/// A key pair.
#[derive(Clone)]
pub struct Signer {
    /// The access key.
    pub access_key: String,
    /// The secret key.
    pub secret_key: String,
}

impl Signer {
    /// Returns `headers` with those of the signature added. `target` is the path and query, percent-encoded as the
    /// canonical request has them, and the names of `headers` are in lower case.
    pub fn sign(
        &self,
        method: &str,
        host: &str,
        target: &str,
        headers: &[(&str, &str)],
        now_ms: u64,
    ) -> Vec<(String, String)> {
        let time = compact_date(now_ms);
        let mut all = [headers, &[("host", host), ("x-amz-date", &time)]].concat();
        let payload = headers.iter().find(|(name, _)| *name == "x-amz-content-sha256").map(|(_, value)| *value);
        all.extend(payload.is_none().then_some(("x-amz-content-sha256", "UNSIGNED-PAYLOAD")));
        all.sort_unstable();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let mut pairs: Vec<_> = query.split_terminator('&').map(|it| it.split_once('=').unwrap_or((it, ""))).collect();
        pairs.sort_unstable();
        let query = pairs.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&");
        let collapsed = |value: &str| value.split_ascii_whitespace().collect::<Vec<_>>().join(" ");
        let lines: String = all.iter().map(|(name, value)| [*name, ":", &collapsed(value), "\n"].concat()).collect();
        let names = all.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
        let canonical = [method, path, &query, &lines, &names, payload.unwrap_or("UNSIGNED-PAYLOAD")].join("\n");
        let scope = format!("{}/{REGION}/s3/aws4_request", &time[..8]);
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hex(&Sha256::digest(canonical)));
        let signature = hex(ring::hmac::sign(&signing_key(&self.secret_key, &scope), text.as_bytes()).as_ref());
        let credential = format!("Credential={}/{scope}", self.access_key);
        let authorization = format!("AWS4-HMAC-SHA256 {credential}, SignedHeaders={names}, Signature={signature}");
        all.push(("authorization", &authorization));
        all.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }
}
