//! Decodes an `aws-chunked` body. Data is passed on as it arrives, before the signature of its chunk is verified, so a
//! chunk may have any size. Nothing may be done with it until [`Chunks::finish`] has succeeded.

use crate::error::{Failure, Result};
use crate::signatures::v4::Chain;
use bytes::Bytes;
use sha2::{Digest, Sha256};

const LINE_MAX: usize = 1024;
const TRAILER_LINES_MAX: usize = 16;

/// Names in lower case, and values.
pub type Trailers = Vec<(String, String)>;

#[derive(Clone, Copy, Default)]
enum State {
    #[default]
    Size,
    /// So many bytes of data are left. A line break follows them.
    Data(u64),
    /// So many lines were read after the last chunk.
    Trailers(usize),
}

/// The default decodes unsigned chunks.
#[derive(Default)]
pub struct Chunks {
    chain: Option<Chain>,
    state: State,
    line: Vec<u8>,
    /// Of the current chunk, or of the trailers.
    signature: String,
    hash: Sha256,
    trailers: Trailers,
}

fn malformed() -> Failure {
    fail!(IncompleteBody, "a chunk of the body is malformed or missing")
}

impl Chunks {
    pub(crate) fn signed(chain: Chain) -> Self {
        Self { chain: Some(chain), ..Self::default() }
    }

    /// Takes bytes from `input` until it can return data, or until none are left.
    pub fn decode(&mut self, input: &mut Bytes) -> Result<Option<Bytes>> {
        while !input.is_empty() {
            if let State::Data(left @ 1..) = self.state {
                let data = input.split_to(left.min(input.len() as u64) as usize);
                self.state = State::Data(left - data.len() as u64);
                if self.chain.is_some() {
                    self.hash.update(&data);
                }
                return Ok(Some(data));
            }
            let text = input.split_to(memchr::memchr(b'\n', input).map_or(input.len(), |at| at + 1));
            if self.line.len() + text.len() > LINE_MAX {
                return Err(malformed());
            }
            self.line.extend_from_slice(&text);
            if text.ends_with(b"\n") {
                self.end_line()?;
            }
        }
        Ok(None)
    }

    fn end_line(&mut self) -> Result {
        let line = String::from_utf8(std::mem::take(&mut self.line)).map_err(|_| malformed())?;
        self.state = match self.state {
            State::Size => {
                let (size, signature) = line.split_once(";chunk-signature=").unwrap_or((&line, ""));
                signature.trim_end().clone_into(&mut self.signature);
                match u64::from_str_radix(size.trim_end(), 16).map_err(|_| malformed())? {
                    0 => self.end_chunk().map(|()| State::Trailers(0))?,
                    size => State::Data(size),
                }
            }
            State::Data(0) if line == "\r\n" => self.end_chunk().map(|()| State::Size)?,
            State::Trailers(count) if count < TRAILER_LINES_MAX => {
                self.add_trailer(line.trim()).map(|()| State::Trailers(count + 1))?
            }
            _ => return Err(malformed()),
        };
        Ok(())
    }

    fn end_chunk(&mut self) -> Result {
        let Some(chain) = &mut self.chain else { return Ok(()) };
        chain.verify_chunk(&self.hash.finalize_reset(), &std::mem::take(&mut self.signature))
    }

    /// Clients differ in the empty lines that they put around trailers.
    fn add_trailer(&mut self, line: &str) -> Result {
        match line.split_once(':').map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned())) {
            Some((name, value)) if name == "x-amz-trailer-signature" => self.signature = value,
            Some((name, value)) => {
                self.hash.update(format!("{name}:{value}\n"));
                self.trailers.push((name, value));
            }
            None if line.is_empty() => {}
            None => return Err(malformed()),
        }
        Ok(())
    }

    /// Checks that the body is complete, and returns its trailers.
    pub fn finish(mut self) -> Result<Trailers> {
        self.end_line()?;
        let State::Trailers(_) = self.state else { return Err(malformed()) };
        if let Some(chain) = self.chain.as_mut().filter(|_| !self.trailers.is_empty()) {
            chain.verify_trailers(&self.hash.finalize(), &self.signature)?;
        }
        Ok(self.trailers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(mut chunks: Chunks, body: &str, step: usize) -> Option<(Vec<u8>, Trailers)> {
        let mut all = Vec::new();
        for mut input in body.as_bytes().chunks(step).map(Bytes::copy_from_slice) {
            while let Some(data) = chunks.decode(&mut input).ok()? {
                all.extend(data);
            }
        }
        Some((all, chunks.finish().ok()?))
    }

    #[test]
    fn an_unsigned_chunk_is_passed_on_as_it_arrives() {
        let body = "7\r\nabcdefg\r\n0\r\nT:v\r\n";
        let whole = Some((b"abcdefg".to_vec(), vec![("t".into(), "v".into())]));
        (1..body.len()).for_each(|step| assert_eq!(decode(Chunks::default(), body, step), whole));
        assert_eq!(Chunks::default().decode(&mut "140000000\r\nab".into()).unwrap().unwrap(), "ab");
        for body in ["1\r\nab\r\n0\r\n", "1\r\na\r\n", "2\r\na", ""] {
            assert_eq!(decode(Chunks::default(), body, 99), None);
        }
    }

    /// The example with a trailer in Amazon's description of Signature V4.
    #[test]
    fn signed_chunks_and_trailers_are_verified() {
        let signed = || {
            let seed = "106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e";
            let secret = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
            let scope = "20130524/us-east-1/s3/aws4_request";
            Chunks::signed(Chain::new(secret, "20130524T000000Z", scope, seed))
        };
        let lines = [
            "10000;chunk-signature=b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2",
            &"a".repeat(0x10000),
            "400;chunk-signature=1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7",
            &"a".repeat(0x400),
            "0;chunk-signature=2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992",
            "x-amz-checksum-crc32c:sOO8/Q==",
            "x-amz-trailer-signature:d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435",
        ];
        let body = lines.join("\r\n");
        assert_eq!(decode(signed(), &body, 1000).unwrap().0, [b'a'; 0x10400]);
        let changed = [body.replacen("aaaa", "aaab", 1), body.replace("sOO8", "sOO9")];
        for body in changed.into_iter().chain([lines[2..].join("\r\n"), lines[..6].join("\r\n")]) {
            assert!(decode(signed(), &body, 1000).is_none());
        }
    }
}
