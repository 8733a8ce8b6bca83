//! `/healthz`, for load balancers: whether this instance can answer a request. It needs no login.

use crate::prelude::*;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// Longer than an election of the metadata servers.
const DEADLINE: Duration = Duration::from_secs(3);

pub fn root_routes() -> axum::Router<App> {
    let turn = Arc::new(Mutex::new(()));
    axum::Router::new().route("/healthz", axum::routing::get(move |app: App| check(app, Arc::clone(&turn))))
}

/// Makes a read that needs a quorum, as the check of a credential does.
async fn check(app: App, turn: Arc<Mutex<()>>) -> ApiResult<&'static str> {
    let store = app.store.clone();
    let read = async {
        // A read outlives its request, and keeps its turn, so that reads do not pile up during an outage.
        let turn = turn.lock_owned().await;
        tokio::spawn(async move { (store.get::<Nothing>("health").await.is_ok(), turn).0 }).await
    };
    tokio::select! {
        biased;
        () = app.stopping() => Err(Problem::unavailable("this instance is stopping")),
        outcome = tokio::time::timeout(DEADLINE, read) => match outcome {
            Ok(Ok(true)) => Ok("ok\n"),
            _ => Err(Problem::unavailable("the metadata servers do not answer")),
        },
    }
}

#[derive(Serialize, Deserialize)]
struct Nothing {}

impl cairn_service::Record for Nothing {}
