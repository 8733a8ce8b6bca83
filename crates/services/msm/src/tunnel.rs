//! The manager's end of a tunnel: a management service keeps it open, reports through it, and answers users' requests.

use crate::Manager;
use crate::manager::{Caller, SUMMARY_AGE_MAX};
use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use cairn_admin::{Error, Result};
use cairn_bridge::manager::{Call, Connection, Down, Receiver, Sender, Up};
use cairn_env::Buf;
use cairn_mgmt::http::problem::Problem;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;

/// Requests in progress in one cluster, and pieces of each response that wait for their reader.
const CALLS_MAX: usize = 128;
const PIECES_MAX: usize = 8;
/// A reader that takes nothing for this long loses its response, so that it does not hold up the others.
const READER_STALL_MAX: Duration = Duration::from_secs(2);

pub(crate) struct Tunnel {
    outbox: mpsc::UnboundedSender<(Down, Buf)>,
    calls: Mutex<BTreeMap<u64, mpsc::Sender<(Up, Buf)>>>,
    last_id: AtomicU64,
}

impl Tunnel {
    fn calls(&self) -> MutexGuard<'_, BTreeMap<u64, mpsc::Sender<(Up, Buf)>>> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A response on its way. Dropping it tells the cluster to stop.
struct Pending {
    tunnel: Arc<Tunnel>,
    id: u64,
    frames: mpsc::Receiver<(Up, Buf)>,
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.tunnel.calls().remove(&self.id);
        let _ = self.tunnel.outbox.send((Down::Cancel { id: self.id }, Buf::zeroed(0)));
    }
}

/// Returns when the tunnel has ended.
pub(crate) async fn serve(manager: &Manager, connection: Connection, fingerprint: &str) -> Result<()> {
    let (outbox, queued) = mpsc::unbounded_channel();
    let tunnel = Arc::new(Tunnel { outbox, calls: Mutex::default(), last_id: AtomicU64::new(0) });
    manager.set_tunnel(fingerprint, &tunnel, true)?;
    let ended = tokio::select! {
        ended = read(manager, connection.receiver, fingerprint, &tunnel) => ended,
        ended = write(connection.sender, queued) => ended,
    };
    tunnel.calls().clear();
    manager.set_tunnel(fingerprint, &tunnel, false).and(ended)
}

async fn read(manager: &Manager, mut receiver: Receiver, fingerprint: &str, tunnel: &Tunnel) -> Result<()> {
    loop {
        // The host of a frozen service still acknowledges what is sent, so its users' requests would wait for ever.
        let silent = |_| Error::Refused(format!("it has sent nothing for {} s", SUMMARY_AGE_MAX.as_secs()));
        match tokio::time::timeout(SUMMARY_AGE_MAX, receiver.receive()).await.map_err(silent)?? {
            (Up::Summary(summary), _) => manager.note_summary(fingerprint, summary)?,
            frame @ (Up::Head { id, .. } | Up::Data { id } | Up::End { id }, _) => {
                let Some(reader) = tunnel.calls().get(&id).cloned() else { continue };
                if reader.send_timeout(frame, READER_STALL_MAX).await.is_err() {
                    tunnel.calls().remove(&id);
                }
            }
        }
    }
}

async fn write(mut sender: Sender, mut queued: mpsc::UnboundedReceiver<(Down, Buf)>) -> Result<()> {
    while let Some((frame, payload)) = queued.recv().await {
        sender.send(&frame, &[payload]).await?;
    }
    Ok(())
}

/// Has a cluster answer a request under the role of a user.
pub(crate) async fn call(manager: &Manager, cluster: &str, caller: &Caller, call: Call, body: Buf) -> Response {
    let away =
        || Problem::unavailable(format!("no management service of cluster {cluster} is connected")).into_response();
    let tunnel = match manager.tunnel(cluster) {
        Ok(Some(tunnel)) if tunnel.calls().len() >= CALLS_MAX => {
            return Problem::unavailable(format!("cluster {cluster} has too many requests in progress"))
                .into_response();
        }
        Ok(Some(tunnel)) => tunnel,
        Ok(None) => return away(),
        Err(error) => return Problem::from(error).into_response(),
    };
    let id = tunnel.last_id.fetch_add(1, Ordering::Relaxed);
    let (sender, frames) = mpsc::channel(PIECES_MAX);
    tunnel.calls().insert(id, sender);
    let is_sent =
        tunnel.outbox.send((Down::Call { id, user: caller.name.clone(), role: caller.role, call }, body)).is_ok();
    let mut pending = Pending { tunnel, id, frames };
    let head = if is_sent { pending.frames.recv().await } else { None };
    let Some((Up::Head { status, content_type, .. }, _)) = head else { return away() };
    let pieces = futures::stream::unfold(Some(pending), |pending| async move {
        let mut pending = pending?;
        match pending.frames.recv().await {
            Some((Up::Data { .. }, piece)) => Some((Ok(Bytes::copy_from_slice(&piece)), Some(pending))),
            Some((Up::End { .. }, _)) => None,
            _ => Some((Err(std::io::Error::other("the response was cut off")), None)),
        }
    });
    let mut response = Response::new(Body::from_stream(pieces));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    // A cluster must not be able to serve a page in the manager's origin.
    let kinds = ["application/problem+json", "text/event-stream"];
    let kind = kinds.into_iter().find(|kind| content_type.as_deref() == Some(*kind)).unwrap_or("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
