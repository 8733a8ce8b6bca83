//! Reads HTML form uploads as they arrive: first the fields, and then the file, which is never held whole.

use crate::error::{Failure, Result};
use bytes::{Bytes, BytesMut};
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use memchr::memmem;

/// The most bytes before the file.
pub const FIELDS_SIZE_MAX: usize = 64 << 10;
const FIELDS_MAX: usize = 256;
const BOUNDARY_SIZE_MAX: usize = 256;

/// Reads the fields before the file.
pub struct FormReader {
    separator: Vec<u8>,
    unread: BytesMut,
    received: usize,
    next: Next,
    fields: HeaderMap,
}

enum Next {
    Head,
    /// The value of this field; without a name, text that is ignored.
    Value(Option<HeaderName>),
}

/// Finds the end of the file.
pub struct File {
    separator: Vec<u8>,
    /// What may be the start of the separator.
    held: BytesMut,
    /// Once the file has ended, the number of bytes that followed it.
    pub ignored: Option<usize>,
}

pub fn malformed() -> Failure {
    fail!(MalformedPOSTRequest, "the body is not well-formed multipart/form-data")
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

impl FormReader {
    pub fn new(content_type: &str) -> Result<Self> {
        let boundary = parameter(content_type, "boundary").filter(|it| it.len() <= BOUNDARY_SIZE_MAX);
        let separator = format!("\r\n--{}", boundary.ok_or_else(malformed)?.trim()).into_bytes();
        Ok(Self { separator, unread: "\r\n".into(), received: 0, next: Next::Value(None), fields: HeaderMap::new() })
    }

    /// Takes the bytes of `input`. When the file begins, returns the fields, and leaves the rest in `input`.
    pub fn decode(&mut self, input: &mut Bytes) -> Result<Option<(HeaderMap, File)>> {
        let mut searched = self.unread.len();
        self.received += input.len();
        self.unread.extend_from_slice(&std::mem::take(input));
        loop {
            let end: &[u8] = match self.next {
                Next::Head if self.unread.starts_with(b"--") => {
                    return Err(fail!(InvalidArgument, "the form has no field named `file`"));
                }
                Next::Head => b"\r\n\r\n",
                Next::Value(_) => &self.separator,
            };
            let from = std::mem::take(&mut searched).saturating_sub(end.len());
            let size = memmem::find(&self.unread[from..], end).map(|at| from + at);
            let beyond = size.map_or(0, |size| self.unread.len() - size - end.len());
            if self.received - beyond > FIELDS_SIZE_MAX || self.fields.len() > FIELDS_MAX {
                return Err(fail!(MaxPostPreDataLengthExceededError, "the fields before the file are too large"));
            }
            let Some(size) = size else { return Ok(None) };
            let text = &self.unread.split_to(size + end.len())[..size];
            match std::mem::replace(&mut self.next, Next::Head) {
                Next::Value(None) => {}
                Next::Value(Some(name)) => self.add_field(&name, text)?,
                Next::Head if self.begin_field(text)? => {
                    *input = self.unread.split().freeze();
                    let file = File { separator: self.separator.clone(), held: BytesMut::new(), ignored: None };
                    return Ok(Some((std::mem::take(&mut self.fields), file)));
                }
                Next::Head => {}
            }
        }
    }

    /// Returns true if it is the file.
    fn begin_field(&mut self, head: &[u8]) -> Result<bool> {
        let head = text_of(head);
        let disposition = head.lines().find(|line| line.to_ascii_lowercase().starts_with("content-disposition:"));
        let disposition = disposition.ok_or_else(malformed)?;
        let name = parameter(disposition, "name").ok_or_else(malformed)?;
        if name.eq_ignore_ascii_case("file") {
            return self.insert_file_name(parameter(disposition, "filename").unwrap_or_default()).map(|()| true);
        }
        // A name that no header can have means nothing to S3.
        self.next = Next::Value(HeaderName::try_from(name).ok());
        Ok(false)
    }

    fn add_field(&mut self, name: &HeaderName, value: &[u8]) -> Result {
        // Line breaks are harmless in XML and in fields that are ignored, and invalid elsewhere.
        let is_text = name == "tagging" || name.as_str().starts_with("x-ignore-");
        let value = text_of(value).replace(|it: char| is_text && it.is_ascii_control(), " ");
        let value = HeaderValue::from_bytes(value.as_bytes());
        let value = value.map_err(|_| fail!(InvalidArgument, "the field {name} has a control character"))?;
        match self.fields.insert(name, value) {
            Some(_) => Err(fail!(InvalidArgument, "the form has the field {name} twice")),
            None => Ok(()),
        }
    }

    /// Replaces `${filename}` in the key. The policy applies to the result.
    fn insert_file_name(&mut self, file_name: &str) -> Result {
        let invalid = || fail!(InvalidArgument, "the form needs a field `key` with 1 to 1024 bytes of text");
        let key = crate::call::header(&self.fields, "key").filter(|key| (1..=1024).contains(&key.len()));
        let file_name = file_name.rsplit(['/', '\\']).next().filter(|name| name.len() <= 1024).ok_or_else(invalid)?;
        let key = key.ok_or_else(invalid)?.replace("${filename}", file_name);
        self.fields.insert("key", HeaderValue::from_bytes(key.as_bytes()).map_err(|_| invalid())?);
        Ok(())
    }
}

/// A browser sends a form in the encoding of its page. What is not UTF-8 is taken as Latin-1.
fn text_of(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap_or_else(|_| bytes.iter().copied().map(char::from).collect())
}

impl File {
    /// Takes the next bytes of the form, and returns those that certainly belong to the file.
    pub fn decode(&mut self, input: &[u8]) -> Bytes {
        if let Some(ignored) = &mut self.ignored {
            *ignored += input.len();
            return Bytes::new();
        }
        self.held.extend_from_slice(input);
        let end = memmem::find(&self.held, &self.separator);
        self.ignored = end.map(|end| self.held.len() - end);
        self.held.split_to(end.unwrap_or(self.held.len().saturating_sub(self.separator.len()))).freeze()
    }
}

/// The fields and the file of a valid form that arrives `step` bytes at a time. For tests and the fuzzer.
pub fn read_in_steps(content_type: &str, body: &[u8], step: usize) -> Option<(HeaderMap, Vec<u8>)> {
    let mut reader = FormReader::new(content_type).ok()?;
    let mut inputs = body.chunks(step);
    loop {
        let mut input = Bytes::copy_from_slice(inputs.next()?);
        if let Some((fields, mut file)) = reader.decode(&mut input).ok()? {
            let content = [&input[..]].into_iter().chain(inputs).flat_map(|bytes| file.decode(bytes)).collect();
            return file.ignored.map(|_| (fields, content));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_cannot_hide_behind_a_boundary_without_a_line_break() {
        let part = |name: &str| format!("--b\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n");
        let [key, ignored, file, acl] = ["key", "x-ignore-a", "file", "acl"].map(part);
        let body = format!("{key}é\r\n{ignored}{file}first\r\n{acl}public-read\r\n{file}second\r\n--\r\n--b--\r\n");
        let kind = "multipart/form-data; boundary=\"b\"";
        let body = body.as_bytes();
        for step in 1..=body.len() {
            let (fields, file) = read_in_steps(kind, body, step).unwrap();
            assert_eq!(fields["acl"], "public-read", "the policy sees it");
            assert_eq!((fields["key"].as_bytes(), &file[..]), ("é".as_bytes(), &b"second\r\n--"[..]));
            assert_eq!(read_in_steps(kind, &body[..body.len() - 5], step), None, "a truncated file is refused");
        }
    }
}
