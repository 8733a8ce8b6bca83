//! The body of a request: decoded, verified against its signature, and given up when its client is too slow.

use super::chunks::{Chunks, Trailers};
use super::form::{FIELDS_SIZE_MAX, File, FormReader};
use crate::call::header;
use crate::digests::hex;
use crate::error::{Failure, Result};
use crate::signatures::v4::Chain;
use bytes::Bytes;
use hyper::HeaderMap;
use hyper::body::Body;
use sha2::{Digest, Sha256};
use std::pin::Pin;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The longest wait for data. Each wait uses up some of this time, and each byte earns some of it back.
const PATIENCE_MAX: Duration = Duration::from_secs(60);
const PATIENCE_PER_BYTE: Duration = Duration::from_millis(4);
/// For the fields of a form, which are read before their sender is known, as headers are.
const FIELDS_DEADLINE: Duration = Duration::from_secs(30);

fn too_slow<T>(_: T) -> Failure {
    fail!(RequestTimeout, "the client sends its data too slowly")
}

fn incomplete() -> Failure {
    fail!(IncompleteBody, "the body is malformed or does not have the announced length")
}

enum Encoding {
    Plain,
    /// With the SHA-256 digest that the client announced.
    Hashed(Sha256, String),
    Chunked(Box<Chunks>),
    Form(File),
}

pub struct Payload {
    /// The decoded size, if the client announced it.
    pub size: Option<u64>,
    /// Complete once the body has been read.
    pub trailers: Trailers,
    body: s3s::Body,
    encoding: Encoding,
    /// Received, and not decoded yet.
    input: Bytes,
    decoded: u64,
    /// None for a sender that may pause for as long as it likes.
    patience: Option<Duration>,
}

impl Payload {
    fn with(body: s3s::Body, size: Option<u64>, encoding: Encoding) -> Self {
        Self {
            size,
            trailers: Vec::new(),
            body,
            encoding,
            input: Bytes::new(),
            decoded: 0,
            patience: Some(PATIENCE_MAX),
        }
    }

    /// Plain bytes that did not come over a connection of the gateway.
    pub fn plain(body: s3s::Body, size: Option<u64>) -> Self {
        Self { patience: None, ..Self::with(body, size, Encoding::Plain) }
    }

    pub fn new(body: s3s::Body, headers: &HeaderMap, chain: Option<Chain>) -> Result<Self> {
        let encoding = match header(headers, "x-amz-content-sha256") {
            None | Some("UNSIGNED-PAYLOAD") => Encoding::Plain,
            Some("STREAMING-UNSIGNED-PAYLOAD-TRAILER") => Encoding::Chunked(Box::default()),
            Some("STREAMING-AWS4-HMAC-SHA256-PAYLOAD" | "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER") => {
                let chain =
                    chain.ok_or_else(|| fail!(InvalidRequest, "signed chunks need Signature V4 in a header"))?;
                Encoding::Chunked(Box::new(Chunks::signed(chain)))
            }
            Some(hash) if hash.len() == 64 => Encoding::Hashed(Sha256::new(), hash.to_ascii_lowercase()),
            Some(_) => return Err(fail!(InvalidArgument, "x-amz-content-sha256 is neither a digest nor a known mode")),
        };
        let size = match encoding {
            Encoding::Chunked(_) => header(headers, "x-amz-decoded-content-length").map(str::parse).transpose(),
            _ => Ok(body.size_hint().exact()),
        };
        Ok(Self::with(body, size.map_err(|_| incomplete())?, encoding))
    }

    /// Reads the fields of a form. The payload is its file.
    pub async fn of_form(body: s3s::Body, content_type: &str) -> Result<(HeaderMap, Self)> {
        let mut this = Self::with(body, None, Encoding::Plain);
        let mut reader = FormReader::new(content_type)?;
        let read = async move {
            while this.receive().await? {
                if let Some((fields, file)) = reader.decode(&mut this.input)? {
                    return Ok((fields, Self { encoding: Encoding::Form(file), ..this }));
                }
            }
            Err(super::form::malformed())
        };
        timeout(FIELDS_DEADLINE, read).await.map_err(too_slow)?
    }

    /// Fills `input`. Returns false at the end of the body.
    async fn receive(&mut self) -> Result<bool> {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx));
        let begun = Instant::now();
        let frame = match self.patience {
            Some(patience) => timeout(patience, frame).await.map_err(too_slow)?,
            None => frame.await,
        };
        let Some(frame) = frame else { return Ok(false) };
        let frame = frame.map_err(|_| incomplete())?;
        for (name, value) in frame.trailers_ref().into_iter().flatten() {
            self.trailers.push((name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned()));
        }
        self.input = frame.into_data().unwrap_or_default();
        let earned = PATIENCE_PER_BYTE * self.input.len() as u32;
        self.patience = self.patience.map(|left| (left.saturating_sub(begun.elapsed()) + earned).min(PATIENCE_MAX));
        Ok(true)
    }

    /// The next bytes. They are known to be authentic and complete only when this has returned `None`.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        while !self.input.is_empty() || self.receive().await? {
            let data = match &mut self.encoding {
                Encoding::Plain => std::mem::take(&mut self.input),
                Encoding::Hashed(hash, _) => {
                    hash.update(&self.input);
                    std::mem::take(&mut self.input)
                }
                Encoding::Chunked(chunks) => chunks.decode(&mut self.input)?.unwrap_or_default(),
                Encoding::Form(file) if file.ignored.is_some_and(|size| size > FIELDS_SIZE_MAX) => break,
                Encoding::Form(file) => file.decode(&std::mem::take(&mut self.input)),
            };
            self.decoded += data.len() as u64;
            if self.size.is_some_and(|size| self.decoded > size) {
                return Err(incomplete());
            }
            if !data.is_empty() {
                return Ok(Some(data));
            }
        }
        self.finish().map(|()| None)
    }

    fn finish(&mut self) -> Result {
        match std::mem::replace(&mut self.encoding, Encoding::Plain) {
            Encoding::Hashed(hash, sent) if hex(&hash.clone().finalize()) != sent => {
                return Err(Failure::wrong_sha256());
            }
            Encoding::Form(file) if file.ignored.is_none() => return Err(super::form::malformed()),
            Encoding::Chunked(chunks) => self.trailers.extend(chunks.finish()?),
            _ => {}
        }
        if self.size.is_none_or(|size| size == self.decoded) { Ok(()) } else { Err(incomplete()) }
    }
}
