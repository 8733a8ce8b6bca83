//! Signs requests with Signature V4, for links, the benchmark and the tests. The body is not signed.

use crate::REGION;
use crate::digests::hex;
use crate::request::syntax::compact_date;
use crate::signatures::v4::{ALGORITHM, IN_QUERY, signing_key};
use percent_encoding::utf8_percent_encode;
use sha2::{Digest, Sha256};

/// Signs requests with one access key.
#[derive(Clone)]
pub struct Signer {
    pub access_key: String,
    pub secret_key: String,
}

fn scope_of(time: &str) -> String {
    format!("{}/{REGION}/s3/aws4_request", &time[..8])
}

impl Signer {
    fn signature(&self, time: &str, canonical: &str) -> String {
        let scope = scope_of(time);
        let text = format!("{ALGORITHM}\n{time}\n{scope}\n{}", hex(&Sha256::digest(canonical)));
        hex(ring::hmac::sign(&signing_key(&self.secret_key, &scope), text.as_bytes()).as_ref())
    }

    /// The query of a presigned URL for GET. `path` is percent-encoded, and `parameters` are not.
    pub fn presign(&self, host: &str, path: &str, parameters: &[(&str, &str)], seconds: u64, now_ms: u64) -> String {
        let time = compact_date(now_ms);
        let seconds = seconds.to_string();
        let credential = format!("{}/{}", self.access_key, scope_of(&time));
        let mut all = vec![
            ("X-Amz-Algorithm", ALGORITHM),
            ("X-Amz-Credential", &credential),
            ("X-Amz-Date", &time),
            ("X-Amz-Expires", &seconds),
            ("X-Amz-SignedHeaders", "host"),
        ];
        all.extend_from_slice(parameters);
        all.sort_unstable();
        let pairs = all.iter().map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, IN_QUERY)));
        let query = pairs.collect::<Vec<_>>().join("&");
        let signature = self.signature(&time, &format!("GET\n{path}\n{query}\nhost:{host}\n\nhost\nUNSIGNED-PAYLOAD"));
        format!("{query}&X-Amz-Signature={signature}")
    }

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
        let scope = scope_of(&time);
        let signature = self.signature(&time, &canonical);
        let credential = format!("Credential={}/{scope}", self.access_key);
        let authorization = format!("AWS4-HMAC-SHA256 {credential}, SignedHeaders={names}, Signature={signature}");
        all.push(("authorization", &authorization));
        all.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }
}
