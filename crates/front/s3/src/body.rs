//! Request bodies: their deadlines, and the memory that they may take.

use crate::call::header;
use crate::chunks::Chunks;
use crate::error::{Failure, Result};
use bytes::Bytes;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::{HeaderMap, Request};
use s3s::{Body, StdError};
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

const IDLE_MAX: Duration = Duration::from_secs(60);
const IDLE_MESSAGE: &str = "the client sent no data for too long";
/// The sum of the forms and documents in memory. They are read before their sender is known.
const BUFFERED_MAX: usize = 256 << 20;
/// Bodies up to this size are not counted, so large ones cannot keep them out.
const SMALL_MAX: usize = 64 << 10;
const BUFFER_WAIT_MAX: Duration = Duration::from_secs(10);
/// For a whole form or document.
const BUFFER_DEADLINE: Duration = Duration::from_secs(300);

/// True when the body has the `aws-chunked` encoding.
pub fn is_chunked(headers: &HeaderMap) -> bool {
    header(headers, "x-amz-content-sha256").is_some_and(|value| value.starts_with("STREAMING-"))
}

/// A request body that fails when its client stalls, and whose chunks are bounded.
pub struct Watched {
    body: Incoming,
    deadline: Option<Pin<Box<tokio::time::Sleep>>>,
    chunks: Option<Chunks>,
    ready: VecDeque<Bytes>,
}

impl Watched {
    pub fn wrap(request: Request<Incoming>) -> Request<Body> {
        let is_signed = header(request.headers(), "x-amz-content-sha256") != Some("STREAMING-UNSIGNED-PAYLOAD-TRAILER");
        let chunks = is_chunked(request.headers()).then(|| Chunks::new(is_signed));
        request.map(|body| Body::http_body(Self { body, deadline: None, chunks, ready: VecDeque::new() }))
    }
}

impl hyper::body::Body for Watched {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<std::result::Result<Frame<Bytes>, StdError>>> {
        let this = self.get_mut();
        loop {
            if let Some(bytes) = this.ready.pop_front() {
                return Poll::Ready(Some(Ok(Frame::data(bytes))));
            }
            let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
                let deadline = this.deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(IDLE_MAX)));
                return deadline.as_mut().poll(cx).map(|()| Some(Err(IDLE_MESSAGE.into())));
            };
            this.deadline = None;
            match (frame, &mut this.chunks) {
                (Some(Ok(frame)), Some(chunks)) => {
                    if let Err(error) = chunks.push(frame.into_data().unwrap_or_default(), &mut this.ready) {
                        return Poll::Ready(Some(Err(error.into())));
                    }
                }
                (frame, _) => return Poll::Ready(frame.map(|frame| frame.map_err(Into::into))),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.ready.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.chunks.is_some() { SizeHint::new() } else { self.body.size_hint() }
    }
}

/// Why a body could not be read. `s3s` does not export the types of these errors, so their text decides.
pub fn body_failure(error: StdError) -> Failure {
    let text = format!("{error} {error:?}");
    if text.contains("Sha256Mismatch") {
        Failure::wrong_sha256()
    } else if text.contains("SignatureMismatch") {
        fail!(SignatureDoesNotMatch, "the signature of a chunk does not match")
    } else if text.contains(IDLE_MESSAGE) {
        fail!(RequestTimeout, "{IDLE_MESSAGE}")
    } else if text.contains("length limit") || text.contains("LimitExceeded") {
        fail!(MaxMessageLengthExceeded, "the body is too large")
    } else {
        fail!(IncompleteBody, "the body is malformed or does not have the announced length")
    }
}

/// The memory for bodies that are read whole.
pub struct Buffers(Semaphore);

impl Default for Buffers {
    fn default() -> Self {
        Self(Semaphore::new(BUFFERED_MAX))
    }
}

impl Buffers {
    /// Reads a body, which also stays in the request. Its memory counts until the permit is dropped.
    pub async fn read(
        &self,
        request: &mut Request<Body>,
        limit: usize,
    ) -> Result<(Bytes, Option<SemaphorePermit<'_>>)> {
        let size = hyper::body::Body::size_hint(request.body()).exact().unwrap_or(limit as u64);
        if size > limit as u64 {
            return Err(fail!(MaxMessageLengthExceeded, "the body is larger than {limit} bytes"));
        }
        let mut permit = None;
        if size > SMALL_MAX as u64 {
            let acquired = timeout(BUFFER_WAIT_MAX, self.0.acquire_many(size as u32)).await;
            permit = acquired.map_err(|_| fail!(SlowDown, "too many forms and documents are being received"))?.ok();
        }
        let body = timeout(BUFFER_DEADLINE, request.body_mut().store_all_limited(limit)).await;
        Ok((body.unwrap_or_else(|_| Err(IDLE_MESSAGE.into())).map_err(body_failure)?, permit))
    }
}
