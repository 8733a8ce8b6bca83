//! HTML form uploads. `s3s` verifies a form and its policy, but does not pass all fields on. So the form is parsed
//! here, and `s3s` gets a rewritten one, in which it cannot see other fields than the gateway does.

use crate::digests::hex;
use crate::error::Result;
use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use memchr::memmem;

/// The largest file in a form. It is held in memory.
pub const FILE_SIZE_MAX: usize = 64 << 20;
/// The most bytes before the file.
pub const FIELDS_SIZE_MAX: usize = 64 << 10;
const FIELDS_MAX: usize = 256;

/// The fields before the file, and the file.
#[derive(Clone, Debug, Default)]
pub struct Form {
    pub fields: HeaderMap,
    pub file: Bytes,
}

/// The value of the parameter `name` in a header such as `Content-Disposition`.
fn parameter<'a>(header: &'a str, name: &str) -> Option<&'a str> {
    let mut rest = header.split_once(';')?.1;
    loop {
        let (key, after) = rest.split_once('=')?;
        let (value, after) = match after.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => after.split_once(';').unwrap_or((after, "")),
        };
        if key.trim_start_matches([';', ' ']).eq_ignore_ascii_case(name) {
            return Some(value);
        }
        rest = after;
    }
}

impl Form {
    pub fn parse(content_type: &str, body: &Bytes) -> Result<Self> {
        let malformed = || fail!(MalformedPOSTRequest, "the body is not well-formed multipart/form-data");
        let separator = format!("\r\n--{}", parameter(content_type, "boundary").ok_or_else(malformed)?.trim());
        let start = body.strip_prefix(b"\r\n").unwrap_or(body).strip_prefix(&separator.as_bytes()[2..]);
        let (mut rest, mut fields) = (start.ok_or_else(malformed)?, HeaderMap::new());
        loop {
            if rest.starts_with(b"--") {
                return Err(fail!(InvalidArgument, "the form has no field named `file`"));
            }
            if body.len() - rest.len() > FIELDS_SIZE_MAX || fields.len() > FIELDS_MAX {
                return Err(fail!(MaxPostPreDataLengthExceededError, "the fields before the file are too large"));
            }
            let head_len =
                memmem::find(rest, b"\r\n\r\n").filter(|len| *len <= FIELDS_SIZE_MAX).ok_or_else(malformed)?;
            let head = std::str::from_utf8(&rest[..head_len]).map_err(|_| malformed())?;
            let disposition = head.lines().find(|line| line.to_ascii_lowercase().starts_with("content-disposition:"));
            let disposition = disposition.ok_or_else(malformed)?;
            let name = parameter(disposition, "name").ok_or_else(malformed)?;
            rest = &rest[head_len + 4..];
            let value = &rest[..memmem::find(rest, separator.as_bytes()).ok_or_else(malformed)?];
            rest = &rest[value.len() + separator.len()..];
            if name.eq_ignore_ascii_case("file") {
                let form = Self { fields, file: body.slice_ref(value) };
                return form.with_file_name(parameter(disposition, "filename").unwrap_or_default());
            }
            // A name that no header can have means nothing to S3.
            let Ok(name) = HeaderName::try_from(name) else { continue };
            // Line breaks are harmless in XML and in fields that are ignored, and invalid elsewhere.
            let is_text = name == "tagging" || name.as_str().starts_with("x-ignore-");
            let value: Vec<u8> =
                value.iter().map(|it| if is_text && it.is_ascii_control() { b' ' } else { *it }).collect();
            let value = HeaderValue::try_from(value);
            let value = value.map_err(|_| fail!(InvalidArgument, "the field {name} has a control character"))?;
            if fields.insert(&name, value).is_some() {
                return Err(fail!(InvalidArgument, "the form has the field {name} twice"));
            }
        }
    }

    /// Replaces `${filename}` in the key. The policy applies to the result.
    fn with_file_name(mut self, file_name: &str) -> Result<Self> {
        let invalid = || fail!(InvalidArgument, "the form needs a field `key` with 1 to 1024 bytes of text");
        let key = crate::call::header(&self.fields, "key").filter(|key| (1..=1024).contains(&key.len()));
        let file_name = file_name.rsplit(['/', '\\']).next().filter(|name| name.len() <= 1024).ok_or_else(invalid)?;
        let key = key.ok_or_else(invalid)?.replace("${filename}", file_name);
        self.fields.insert("key", HeaderValue::try_from(key).map_err(|_| invalid())?);
        Ok(self)
    }

    /// The content type and the body of an equivalent form with a boundary that the client does not know.
    pub fn rewritten(&self) -> (String, [Bytes; 3]) {
        let boundary = hex(&cairn_env_real::random_bytes::<16>());
        let head = |name: &str| format!("--{boundary}\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n");
        let mut start = Vec::new();
        for (name, value) in &self.fields {
            start.extend([head(name.as_str()).as_bytes(), value.as_bytes(), b"\r\n"].concat());
        }
        start.extend(head("file").as_bytes());
        let end = format!("\r\n--{boundary}--\r\n");
        (format!("multipart/form-data; boundary={boundary}"), [start.into(), self.file.clone(), end.into()])
    }

    /// The headers of the equivalent PUT.
    pub fn into_headers(mut self) -> HeaderMap {
        if let Some(acl) = self.fields.remove("acl") {
            self.fields.insert("x-amz-acl", acl);
        }
        self.fields
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_cannot_hide_behind_a_boundary_without_a_line_break() {
        let part = |name: &str| format!("--b\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n");
        let [key, ignored, file, acl] = ["key", "x-ignore-a", "file", "acl"].map(part);
        let body = format!("{key}k\r\n{ignored}{file}first\r\n{acl}public-read\r\n{file}second\r\n--b--\r\n");
        let form = Form::parse("multipart/form-data; boundary=\"b\"", &body.into()).unwrap();
        let (_, [fields, file, _]) = form.rewritten();
        assert!(String::from_utf8_lossy(&fields).contains("name=\"acl\"\r\n\r\npublic-read"), "the policy sees it");
        assert_eq!(file, "second");
    }
}
