//! The access log: a line of JSON for each request, in a file on the gateway's host. No request waits for it.

use super::{Exchange, lock};
use crate::call::{Peer, header};
use cairn_env_real::clock::monotonic;
use cairn_service::{Backoff, Duty};
use cairn_types::{Instant, Timestamp};
use hyper::http::request::Parts;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;

/// Lines that wait for the disk; further ones are dropped and counted, so that a full disk stops no customer.
const BUFFER_SIZE_MAX: usize = 16 << 20;
const FILE_SIZE_MAX: u64 = 256 << 20;
const OLD_FILES_MAX: u32 = 3;
const FIELD_SIZE_MAX: usize = 1024;
const WRITE_PAUSE: Duration = Duration::from_millis(200);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// What remains needs no escape in JSON or on a terminal.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'"').add(b'\\').add(b'%');
/// Any other parameter may hold a signature, a token or a customer's key.
const LOGGED_PARAMETERS: [&str; 6] = ["delimiter", "list-type", "partNumber", "prefix", "uploadId", "versionId"];
const SUBRESOURCE_SIZE_MAX: usize = 24;
const VERSION_ID_SIZE_MAX: usize = 64;
/// What precedes a parameter of a query, as it is and after one or two encodings.
const SEPARATORS: [&str; 7] = ["?", "&", "&amp;", "%3f", "%26", "%253f", "%2526"];

#[derive(Default)]
struct Buffer {
    text: String,
    /// Also counts the lines that are being written.
    unwritten_size: usize,
    lost_lines: u64,
}

pub struct AccessLog {
    path: PathBuf,
    buffer: Mutex<Buffer>,
    has_lines: Notify,
    /// Held while the file is written.
    writing: Mutex<()>,
    duty: Duty,
}

/// A line whose request is in progress.
pub struct Entry {
    log: Arc<AccessLog>,
    begun: Instant,
    fields: String,
    key: String,
    pub(super) form_key: OnceLock<String>,
    pub(super) access_key: OnceLock<String>,
    pub(super) deletions: OnceLock<Deletions>,
}

/// The objects that one request deletes. They are noted first, so that a client cannot hide them by leaving early.
pub struct Deletions(Vec<Deletion>);

struct Deletion {
    key: String,
    version_id: String,
    outcome: OnceLock<String>,
}

impl Deletions {
    pub(super) fn new<'a>(objects: impl Iterator<Item = (&'a str, Option<&'a str>)>) -> Self {
        let deletion = |(key, version_id): (&str, Option<&str>)| Deletion {
            key: cut(key, FIELD_SIZE_MAX),
            version_id: cut(version_id.unwrap_or_default(), VERSION_ID_SIZE_MAX),
            outcome: OnceLock::new(),
        };
        Self(objects.map(deletion).collect())
    }

    /// `outcome` is `Deleted` or an error code.
    pub fn note(&self, position: usize, outcome: &str) {
        self.0[position].outcome.get_or_init(|| outcome.to_owned());
    }

    fn to_field(&self) -> String {
        let object = |Deletion { key, version_id, outcome }: &Deletion| {
            let outcome = outcome.get().map_or("", String::as_str);
            format!("{{\"key\":\"{key}\",\"version_id\":\"{version_id}\",\"outcome\":\"{outcome}\"}}")
        };
        format!(",\"objects\":[{}]", self.0.iter().map(object).collect::<Vec<_>>().join(","))
    }
}

fn cut(text: &str, size_max: usize) -> String {
    let end = text.len().min(size_max);
    format!("{}{}", percent_encode(&text.as_bytes()[..end], ESCAPED), if end < text.len() { "..." } else { "" })
}

/// A client that encodes a signed URL twice sends its query as part of another field.
fn field(text: &str) -> String {
    let lowercase = text.to_ascii_lowercase();
    let is_parameter = |at: &usize| SEPARATORS.iter().any(|separator| lowercase[..*at].ends_with(separator));
    let names = ["signature=", "signature%", "x-amz-"].into_iter().flat_map(|start| lowercase.match_indices(start));
    let secret = names.map(|(at, _)| at).filter(is_parameter).min();
    cut(text, secret.unwrap_or(FIELD_SIZE_MAX).min(FIELD_SIZE_MAX))
}

fn public_query(query: &str) -> String {
    let mut kept = Vec::new();
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        if LOGGED_PARAMETERS.contains(&&*name) {
            kept.push(format!("{name}={value}"));
        } else if value.is_empty() && name.len() <= SUBRESOURCE_SIZE_MAX {
            kept.push(name.into_owned());
        }
    }
    kept.join("&")
}

fn time() -> String {
    Timestamp::from_millis(cairn_objects::clock::present_ms()).to_rfc3339()
}

impl Entry {
    pub(super) fn finish(self, exchange: &Exchange) {
        let signer = exchange.payer.get().and_then(|payer| payer.signer.as_ref());
        self.log.push(&format!(
            "{{{},\"key\":\"{}\"{},\"user\":\"{}\",\"access_key\":\"{}\",\"status\":{},\"throttled\":{},\
             \"received_bytes\":{},\"sent_bytes\":{},\"duration_ms\":{},\"request_id\":\"{:016X}\"}}\n",
            self.fields,
            field(self.form_key.get().unwrap_or(&self.key)),
            self.deletions.get().map(Deletions::to_field).unwrap_or_default(),
            signer.map_or("", |user| &user.name),
            cut(self.access_key.get().map_or("", String::as_str), FIELD_SIZE_MAX),
            exchange.status.get().map_or(0, |status| status.as_u16()),
            exchange.is_throttled(),
            exchange.received.load(Relaxed),
            exchange.sent.load(Relaxed),
            monotonic().saturating_since(self.begun).as_millis(),
            exchange.id,
        ));
    }
}

impl AccessLog {
    /// The file is created with the first line.
    pub fn new(path: PathBuf) -> Arc<Self> {
        let duty = Duty::new("s3-access-log", "could not write the access log", Backoff::fixed(WRITE_PAUSE));
        Arc::new(Self { path, buffer: Mutex::default(), has_lines: Notify::new(), writing: Mutex::default(), duty })
    }

    pub fn begin(self: &Arc<Self>, request: &Parts, peer: Peer, bucket: &str, key: &str) -> Entry {
        let mut fields = format!("\"time\":\"{}\",\"client\":\"{}\"", time(), peer.ip);
        let header = |name| header(&request.headers, name).unwrap_or_default();
        for (name, text) in [
            ("forwarded_for", header("x-forwarded-for")),
            ("user_agent", header("user-agent")),
            ("method", request.method.as_str()),
            ("query", &public_query(request.uri.query().unwrap_or_default())),
            ("copy_source", header("x-amz-copy-source")),
            ("bucket", bucket),
        ] {
            fields += &format!(",\"{name}\":\"{}\"", field(text));
        }
        Entry {
            log: Arc::clone(self),
            begun: monotonic(),
            fields,
            key: key.to_owned(),
            form_key: OnceLock::new(),
            access_key: OnceLock::new(),
            deletions: OnceLock::new(),
        }
    }

    fn push(&self, line: &str) {
        let mut buffer = lock(&self.buffer);
        if buffer.unwritten_size < BUFFER_SIZE_MAX {
            buffer.text += line;
            buffer.unwritten_size += line.len();
        } else {
            buffer.lost_lines += 1;
        }
        self.has_lines.notify_one();
    }

    /// Writes lines until it is dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            self.has_lines.notified().await;
            while !self.flush().await {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            tokio::time::sleep(WRITE_PAUSE).await;
        }
    }

    /// Returns false if lines are left.
    pub async fn flush(self: &Arc<Self>) -> bool {
        let _step = self.duty.begin_step();
        let log = Arc::clone(self);
        let outcome = tokio::task::spawn_blocking(move || log.write_buffer(FILE_SIZE_MAX)).await;
        let outcome = outcome.map_err(io::Error::other).flatten();
        self.duty.note(&self.path.to_string_lossy(), &outcome);
        outcome.is_ok()
    }

    fn write_buffer(&self, file_size_max: u64) -> io::Result<()> {
        let _writing = lock(&self.writing);
        let text = std::mem::take(&mut lock(&self.buffer).text);
        if text.is_empty() {
            return Ok(());
        }
        let outcome = append(&self.path, &text, file_size_max);
        let mut buffer = lock(&self.buffer);
        if outcome.is_ok() {
            buffer.unwritten_size -= text.len();
            let lost_lines = std::mem::take(&mut buffer.lost_lines);
            drop(buffer);
            if lost_lines > 0 {
                self.push(&format!("{{\"time\":\"{}\",\"lost_lines\":{lost_lines}}}\n", time()));
            }
        } else {
            buffer.text = text + &buffer.text;
        }
        outcome
    }
}

/// Opens the file each time, so that another program may move it away.
fn append(path: &Path, text: &str, file_size_max: u64) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() && metadata.len() >= file_size_max => rotate(path)?,
        Ok(_) => {}
        Err(_) => path.parent().map_or(Ok(()), fs::create_dir_all)?,
    }
    let mut file = File::options().create(true).append(true).mode(0o600).open(path)?;
    let size = file.metadata()?.len();
    // A full disk must not leave half a line.
    file.write_all(text.as_bytes()).inspect_err(|_| drop(file.set_len(size)))
}

fn rotate(path: &Path) -> io::Result<()> {
    let old = |number: u32| path.with_added_extension(number.to_string());
    for number in (1..OLD_FILES_MAX).rev().filter(|number| old(*number).exists()) {
        fs::rename(old(number), old(number + 1))?;
    }
    fs::rename(path, old(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_field_holds_a_secret_or_breaks_its_line() {
        let query = "acl&X-Amz-Signature=s&Signature=s&x-amz-server-side-encryption-customer-key=s&versionId=7&token=s";
        assert_eq!(public_query(query), "acl&versionId=7");
        assert_eq!(field("key?Expires=1&Signature=s"), "key?Expires=1&...");
        assert_eq!(field("x-amz-key%3FX-Amz-Signature%3Ds"), "x-amz-key%253F...");
        assert_eq!(field("tax-amz-signature=2026.csv"), "tax-amz-signature=2026.csv");
        assert_eq!(field("a\"\\\n%ö"), "a%22%5C%0A%25%C3%B6");
    }

    #[test]
    fn lines_wait_for_their_disk_and_old_files_are_bounded() {
        let dir = std::env::temp_dir().join(cairn_types::hex::encode(&cairn_env_real::random_bytes::<8>()));
        let log = AccessLog::new(dir.join("access.log"));
        fs::write(&dir, "in the way").unwrap();
        let lines = ["first\n".to_owned(), "x".repeat(BUFFER_SIZE_MAX)];
        for line in &lines {
            log.push(line);
            log.write_buffer(1).unwrap_err();
        }
        log.push("lost\n");
        fs::remove_file(&dir).unwrap();
        log.write_buffer(1).unwrap();
        assert!(fs::read_to_string(&log.path).unwrap() == lines.concat());
        log.write_buffer(1).unwrap();
        assert!(fs::read_to_string(&log.path).unwrap().ends_with("\"lost_lines\":1}\n"));
        for number in 0..6 {
            log.push(&number.to_string());
            log.write_buffer(1).unwrap();
        }
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 4);
        assert_eq!(fs::read_to_string(dir.join("access.log.3")).unwrap(), "2");
        fs::remove_dir_all(dir).unwrap();
    }
}
