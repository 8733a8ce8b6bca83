//! A request body that is too large for the guard to hold. The route reads it as it arrives.

use super::problem::Problem;
use super::rules::Rules;
use crate::App;
use axum::body::{Body, BodyDataStream, Bytes};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use futures::future::BoxFuture;
use futures::{AsyncRead, FutureExt, StreamExt, TryStreamExt};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// How long a client may send nothing.
const SILENCE_TIME_MAX: Duration = Duration::from_secs(60);
/// How long the rest of a refused body is discarded, so that the client gets to read the response.
const LINGER_TIME_MAX: Duration = Duration::from_secs(10);

struct State {
    body: BodyDataStream,
    /// Ends when the caller may no longer send.
    end: BoxFuture<'static, ()>,
}

/// The body, as an extension of the request.
#[derive(Clone)]
pub struct Upload(Arc<Mutex<State>>);

impl Upload {
    /// Moves the body of a request for a route that declares an upload into its extensions.
    pub fn divert(parts: &mut Parts, body: &mut Body) -> Option<Self> {
        Rules::of(parts).is_upload.then(|| {
            let state = State { body: std::mem::take(body).into_data_stream(), end: std::future::pending().boxed() };
            let upload = Self(Arc::new(Mutex::new(state)));
            parts.extensions.insert(upload.clone());
            upload
        })
    }

    /// Makes reading fail once `end` has ended.
    pub async fn limit(&self, end: impl Future<Output = ()> + Send + 'static) {
        self.0.lock().await.end = end.boxed();
    }

    /// The bytes. A body that is cut off ends with an error.
    pub fn into_reader(self) -> impl AsyncRead + Unpin {
        let next = |upload: Self| async move { io::Result::Ok(upload.next().await?.map(|bytes| (bytes, upload))) };
        Box::pin(futures::stream::try_unfold(self, next)).into_async_read()
    }

    async fn next(&self) -> io::Result<Option<Bytes>> {
        let mut state = self.0.lock().await;
        let State { body, end } = &mut *state;
        let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("nothing arrived for {SILENCE_TIME_MAX:?}"));
        let cut_off = |error: axum::Error| io::Error::new(io::ErrorKind::ConnectionReset, error);
        tokio::select! {
            biased;
            () = end => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the credential has ended, or the instance stops")),
            piece = tokio::time::timeout(SILENCE_TIME_MAX, body.try_next()) => piece.map_err(late)?.map_err(cut_off),
        }
    }

    /// Discards what is still being sent, for a while. Closing a socket with unread data would reset it.
    pub async fn linger(self) {
        let mut state = self.0.lock().await;
        let discard = async { while let Some(Ok(_)) = state.body.next().await {} };
        let _ = tokio::time::timeout(LINGER_TIME_MAX, discard).await;
    }
}

impl FromRequestParts<App> for Upload {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &App) -> Result<Self, Problem> {
        parts.extensions.get().cloned().ok_or_else(|| Problem::internal("this route takes no upload"))
    }
}
