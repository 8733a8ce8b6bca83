//! Bounds the chunks of an `aws-chunked` body, because `s3s` holds each chunk in memory. Some clients send a whole
//! object as one unsigned chunk; such a chunk is split. A signed chunk cannot be split, so its size is limited.

use bytes::Bytes;
use std::collections::VecDeque;

const SIGNED_CHUNK_MAX: u64 = 16 << 20;
const LINE_MAX: usize = 1024;
const TOO_LARGE: &str = "a signed chunk exceeds the length limit";
const MALFORMED: &str = "a chunk is malformed";

enum State {
    /// The line with the size of a chunk.
    Line(Vec<u8>),
    /// So many bytes of data are left.
    Data(u64),
    /// What is left of the line break after the data.
    End(&'static [u8]),
    Trailers,
}

pub struct Chunks {
    is_signed: bool,
    state: State,
}

impl Chunks {
    pub fn new(is_signed: bool) -> Self {
        Self { is_signed, state: State::Line(Vec::new()) }
    }

    /// Takes the next bytes of the body, and appends those that replace them to `out`.
    pub fn push(&mut self, mut bytes: Bytes, out: &mut VecDeque<Bytes>) -> Result<(), &'static str> {
        while let Some(&first) = bytes.first() {
            match &mut self.state {
                State::Line(line) => {
                    let end = memchr::memchr(b'\n', &bytes).map(|at| at + 1);
                    if line.len() + end.unwrap_or(bytes.len()) > LINE_MAX {
                        return Err(MALFORMED);
                    }
                    line.extend_from_slice(&bytes.split_to(end.unwrap_or(bytes.len())));
                    if end.is_some() {
                        let line = std::mem::take(line);
                        self.begin_chunk(line, out)?;
                    }
                }
                State::Data(left) => {
                    let data = bytes.split_to((*left).min(bytes.len() as u64) as usize);
                    *left -= data.len() as u64;
                    if *left == 0 {
                        self.state = State::End(b"\r\n");
                    }
                    if self.is_signed {
                        out.push_back(data);
                    } else {
                        out.extend([format!("{:x}\r\n", data.len()).into(), data, Bytes::from_static(b"\r\n")]);
                    }
                }
                State::End(rest) => {
                    let rest = rest.strip_prefix(&[first]).ok_or(MALFORMED)?;
                    self.state = if rest.is_empty() { State::Line(Vec::new()) } else { State::End(rest) };
                    let byte = bytes.split_to(1);
                    out.extend(self.is_signed.then_some(byte));
                }
                State::Trailers => out.push_back(std::mem::take(&mut bytes)),
            }
        }
        Ok(())
    }

    fn begin_chunk(&mut self, line: Vec<u8>, out: &mut VecDeque<Bytes>) -> Result<(), &'static str> {
        let digits = line.split(|byte| b";\r".contains(byte)).next().unwrap_or_default();
        // `s3s` reads only the first eight digits.
        let is_plain =
            |digits: &&[u8]| digits.iter().all(u8::is_ascii_hexdigit) && (!self.is_signed || digits.len() <= 8);
        let size =
            Some(digits).filter(is_plain).and_then(|it| u64::from_str_radix(std::str::from_utf8(it).ok()?, 16).ok());
        let size = size.ok_or(MALFORMED)?;
        if self.is_signed && size > SIGNED_CHUNK_MAX {
            return Err(TOO_LARGE);
        }
        self.state = if size == 0 { State::Trailers } else { State::Data(size) };
        out.extend((self.is_signed || size == 0).then(|| line.into()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pass(is_signed: bool, body: &'static str, step: usize) -> Result<String, &'static str> {
        let (mut chunks, mut out) = (Chunks::new(is_signed), VecDeque::new());
        body.as_bytes().chunks(step).try_for_each(|bytes| chunks.push(Bytes::from_static(bytes), &mut out))?;
        Ok(String::from_utf8(Vec::from(out).concat()).unwrap())
    }

    #[test]
    fn an_unsigned_chunk_is_passed_on_as_it_arrives() {
        assert_eq!(pass(false, "7\r\nabcdefg\r\n0\r\nt:v\r\n", 6).unwrap(), "3\r\nabc\r\n4\r\ndefg\r\n0\r\nt:v\r\n");
        assert_eq!(pass(false, "140000000\r\nab", 99).unwrap(), "2\r\nab\r\n");
        assert_eq!(pass(false, "1\r\nab\r\n", 99), Err(MALFORMED));
    }

    #[test]
    fn signed_chunks_are_unchanged_and_limited() {
        let body = "3;chunk-signature=a\r\nabc\r\n0;chunk-signature=b\r\n\r\n";
        (1..body.len()).for_each(|step| assert_eq!(pass(true, body, step).unwrap(), body));
        assert_eq!(pass(true, "1000001;chunk-signature=a\r\n", 99), Err(TOO_LARGE));
    }
}
