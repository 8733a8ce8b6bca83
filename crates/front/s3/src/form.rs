//! The fields of an HTML form upload. `s3s` verifies the form and its policy, but does not pass all fields on.

use crate::call::header;
use crate::error::Result;
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use memchr::memmem;

/// The largest file in a form. `s3s` holds it in memory.
pub const FILE_SIZE_MAX: usize = 64 << 20;

/// The fields before the file, as the headers of the equivalent PUT.
#[derive(Clone, Debug, Default)]
pub struct Form {
    pub headers: HeaderMap,
    pub file_name: String,
}

/// The value of `name="value"` in a `Content-Disposition` header.
fn quoted<'a>(disposition: &'a str, name: &str) -> Option<&'a str> {
    disposition.split_once(&format!("; {name}=\""))?.1.split('"').next()
}

impl Form {
    pub fn parse(headers: &HeaderMap, body: &[u8]) -> Result<Self> {
        let malformed = || fail!(MalformedPOSTRequest, "the body is not well-formed multipart/form-data");
        let kind = header(headers, "content-type").and_then(|kind| kind.split_once("boundary=")?.1.split(';').next());
        let boundary = format!("--{}\r\n", kind.ok_or_else(malformed)?.trim_matches('"'));
        // With exactly one boundary and no preamble, `s3s` cannot have seen other fields than these.
        let is_unambiguous =
            header(headers, "content-type").is_some_and(|it| it.to_lowercase().matches("boundary=").count() == 1);
        let start = body.strip_prefix(b"\r\n").unwrap_or(body).strip_prefix(boundary.as_bytes());
        let (mut rest, mut form) = (start.filter(|_| is_unambiguous).ok_or_else(malformed)?, Self::default());
        let separator = format!("\r\n{boundary}");
        loop {
            let head_len = memmem::find(rest, b"\r\n\r\n").ok_or_else(malformed)?;
            let head = std::str::from_utf8(&rest[..head_len]).map_err(|_| malformed())?;
            let mut dispositions = head.lines().filter(|line| line.to_lowercase().starts_with("content-disposition:"));
            let disposition = dispositions.next().filter(|_| dispositions.next().is_none()).ok_or_else(malformed)?;
            let name = quoted(disposition, "name").ok_or_else(malformed)?.to_ascii_lowercase();
            if name == "file" {
                form.file_name = quoted(disposition, "filename").unwrap_or_default().to_owned();
                return Ok(form);
            }
            rest = &rest[head_len + 4..];
            let no_file = || fail!(InvalidArgument, "the form has no field named `file`");
            let len = memmem::find(rest, separator.as_bytes()).ok_or_else(no_file)?;
            let name = HeaderName::try_from(if name == "acl" { "x-amz-acl" } else { &name });
            if let (Ok(name), Ok(value)) = (name, HeaderValue::from_bytes(&rest[..len]))
                && form.headers.try_insert(name, value).map_err(|_| malformed())?.is_some()
            {
                return Err(fail!(InvalidArgument, "the form has a field twice"));
            }
            rest = &rest[len + separator.len()..];
        }
    }
}
