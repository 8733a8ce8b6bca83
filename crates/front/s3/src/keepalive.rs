//! Keeps the connection of a long copy alive. As at Amazon, the status 200 is sent early, white space follows while the
//! work goes on, and the document at the end says how it went.

use crate::call::set;
use crate::service::text_of;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt, stream};
use hyper::{HeaderMap, Response, StatusCode};
use s3s::Body;
use s3s::dto::StreamingBlob;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::SetOnce;
use tokio::time::timeout;

/// The longest silence. Some clients give up after 3 s with less than a byte per second.
pub const SILENCE_MAX: Duration = Duration::from_millis(500);
const DECLARATION: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>";

/// An operation sets these once it has accepted its request and knows all headers of the response.
pub type EarlyHeaders = Arc<SetOnce<HeaderMap>>;

/// `s3s` wants a stream that is `Sync`.
pub fn streamed<E>(bytes: impl Stream<Item = Result<Bytes, E>> + Send + 'static) -> StreamingBlob
where
    E: std::error::Error + Send + Sync + 'static,
{
    let mut bytes = Mutex::new(bytes.boxed());
    StreamingBlob::wrap(stream::poll_fn(move |cx| bytes.get_mut().expect("it is never locked").poll_next_unpin(cx)))
}

/// The response of `work`, or an early one if it takes long.
pub async fn answer(mut work: BoxFuture<'static, Response<Body>>, early: EarlyHeaders) -> Response<Body> {
    let overdue = async {
        tokio::time::sleep(SILENCE_MAX).await;
        early.wait().await.clone()
    };
    let headers = tokio::select! {
        biased;
        response = &mut work => return response,
        headers = overdue => headers,
    };
    let rest = stream::unfold(Some(work), |work| async move {
        let mut work = work?;
        Some(match timeout(SILENCE_MAX, &mut work).await {
            Ok(response) => (ending(&response), None),
            Err(_) => (Ok(Bytes::from_static(b"    ")), Some(work)),
        })
    });
    let mut response = Response::new(streamed(stream::iter([Ok(DECLARATION.into())]).chain(rest)).into());
    *response.headers_mut() = headers;
    set(response.headers_mut(), "content-type", "application/xml");
    response
}

/// Some clients look only for `InternalError` in such a response, and take any other error for a success. So the
/// connection is broken for those; the client repeats the request, and is then refused with the proper status.
fn ending(response: &Response<Body>) -> io::Result<Bytes> {
    let text = text_of(response);
    match response.status() {
        StatusCode::OK | StatusCode::INTERNAL_SERVER_ERROR => {
            Ok(text.trim_start_matches(DECLARATION).to_owned().into())
        }
        _ => Err(io::Error::other(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets the work end only after the response has begun, and returns the rest of it.
    async fn late(outcome: Response<Body>) -> Option<Bytes> {
        let early = EarlyHeaders::default();
        let (end, ended) = tokio::sync::oneshot::channel();
        let mut headers = HeaderMap::new();
        set(&mut headers, "x-amz-version-id", "7");
        early.set(headers).unwrap();
        let (head, mut body) = answer(Box::pin(async { ended.await.unwrap() }), early).await.into_parts();
        assert!(head.status == StatusCode::OK && head.headers["x-amz-version-id"] == "7");
        assert_eq!(body.next().await.unwrap().unwrap(), DECLARATION);
        assert_eq!(body.next().await.unwrap().unwrap(), "    ");
        end.send(outcome).unwrap();
        body.next().await.unwrap().ok()
    }

    #[tokio::test]
    async fn a_long_copy_sends_white_space_and_never_ends_a_refusal_like_a_success() {
        assert_eq!(late(Response::new(format!("{DECLARATION}<Result/>").into())).await.unwrap(), "<Result/>");
        assert_eq!(late(fail!(PreconditionFailed, "late").into_response()).await, None);
    }
}
