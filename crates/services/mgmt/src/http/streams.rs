//! Supervises event streams and downloads: their number is limited, and each ends with its credential.

use super::problem::{ApiResult, Problem};
use crate::App;
use axum::body::Body;
use axum::http::header;
use axum::response::Response;
use cairn_admin::access::{Caller, sessions, sso, tokens, users};
use cairn_service::{Change, Changes};
use cairn_types::Timestamp;
use futures::StreamExt;
use std::sync::Arc;
use tokio::sync::{Semaphore, broadcast};

/// Most open streams. It leaves half of the connections to other requests.
const STREAMS_MAX: usize = 2048;
const REVOCATIONS_BACKLOG_MAX: usize = 4096;

/// The key of a credential that changed, with the log index of the change. `None` when changes were missed.
pub type Revocation = Option<(Arc<str>, u64)>;

/// What all streams of an instance share.
pub struct Streams {
    permits: Arc<Semaphore>,
    revocations: broadcast::Sender<Revocation>,
}

impl Default for Streams {
    fn default() -> Self {
        let revocations = broadcast::Sender::new(REVOCATIONS_BACKLOG_MAX);
        Self { permits: Arc::new(Semaphore::new(STREAMS_MAX)), revocations }
    }
}

impl Streams {
    pub fn revocations(&self) -> broadcast::Receiver<Revocation> {
        self.revocations.subscribe()
    }

    /// Ends the streams whose credentials these changes touch. Call it before the changes are published.
    pub fn revoke(&self, changes: &Changes) {
        if changes.missed {
            let _ = self.revocations.send(None);
        }
        for (index, change) in &changes.changes {
            if let Change::Key(key) = change
                && [users::PREFIX, tokens::PREFIX, sessions::PREFIX, sso::KEY]
                    .iter()
                    .any(|prefix| key.starts_with(prefix))
            {
                let _ = self.revocations.send(Some((key.as_str().into(), *index)));
            }
        }
    }
}

/// Makes a response that is a stream end when its caller's credential changes or expires. A client whose credential is
/// still valid reconnects and resumes.
pub fn supervise(
    app: &App,
    caller: Caller,
    revocations: broadcast::Receiver<Revocation>,
    response: Response,
) -> ApiResult<Response> {
    let headers = response.headers();
    let has_events =
        headers.get(header::CONTENT_TYPE).is_some_and(|it| it.as_bytes().starts_with(b"text/event-stream"));
    if !has_events && !headers.contains_key(header::CONTENT_DISPOSITION) {
        return Ok(response);
    }
    let full = |_| Problem::unavailable(format!("this instance has its maximum of {STREAMS_MAX} open streams"));
    let permit = Arc::clone(&app.streams.permits).try_acquire_owned().map_err(full)?;
    let app = app.clone();
    let end = async move {
        let _permit = permit;
        end_of(app, caller, revocations).await;
    };
    Ok(response.map(|body| Body::from_stream(body.into_data_stream().take_until(end))))
}

/// Waits until the credential of `caller` changes or expires, or the instance stops.
pub async fn end_of(app: App, caller: Caller, mut revocations: broadcast::Receiver<Revocation>) {
    let revoked = async {
        while let Ok(Some((key, index))) = revocations.recv().await {
            if caller.records.iter().any(|(own, revision)| **own == *key && index > *revision) {
                break;
            }
        }
    };
    let time_left = caller.expires_ns.unwrap_or(Timestamp::MAX).saturating_since(cairn_env_real::clock::wall());
    tokio::select! {
        () = revoked => {}
        () = tokio::time::sleep(time_left) => {}
        () = app.stopping() => {}
    }
}
