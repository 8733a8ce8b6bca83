//! What the error document of an S3 service means. Backups read it too.

use ureq::http::StatusCode;

const MESSAGE_CHARS_MAX: usize = 200;
/// Codes that come with a client error, and that pass.
const TRANSIENT: [&str; 7] = [
    "BadDigest",
    "IncompleteBody",
    "NoSuchBucket",
    "OperationAborted",
    "RequestTimeTooSkewed",
    "RequestTimeout",
    "SlowDown",
];
/// Each service has its own code for a full bucket. One of these is in it or in its message, in some case.
const FULL: [&str; 5] = ["quota", "storagefull", "insufficientstorage", "cap exceeded", "storage limit"];

pub struct ErrorAnswer {
    /// Empty if the answer has no document.
    pub code: String,
    /// The code with its message, or else the status.
    pub text: String,
    /// The same request may succeed later: the service is unwell, or the bucket is full.
    pub is_transient: bool,
}

impl ErrorAnswer {
    pub fn parse(status: StatusCode, document: &str) -> Self {
        let shown = |name| -> String {
            element(document, name).chars().filter(|c| !c.is_control()).take(MESSAGE_CHARS_MAX).collect()
        };
        let code = shown("Code");
        let text =
            if code.is_empty() { format!("HTTP status {status}") } else { format!("{code} ({})", shown("Message")) };
        let is_transient = status.is_server_error()
            || matches!(status, StatusCode::NOT_FOUND | StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS)
            || TRANSIENT.contains(&code.as_str())
            || FULL.iter().any(|word| text.to_lowercase().contains(word));
        Self { code, text, is_transient }
    }
}

/// The text of the first element with this name, still escaped.
pub(crate) fn element<'a>(document: &'a str, name: &str) -> &'a str {
    let rest = document.split_once(&format!("<{name}>")).map_or("", |(_, rest)| rest);
    rest.split('<').next().unwrap_or_default()
}
