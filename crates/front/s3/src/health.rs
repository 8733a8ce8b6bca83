//! `/healthz`, for load balancers: whether this gateway can serve. It needs no signature.

use cairn_objects::Objects;
use hyper::{Method, Request, Response, StatusCode, header};
use s3s::Body;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// Longer than an election of the metadata servers.
const DEADLINE: Duration = Duration::from_secs(3);
/// Anybody may ask, so a verdict is reused for this long.
const REUSE: Duration = Duration::from_secs(1);

type Verdict = Result<(), &'static str>;

/// The last verdict and its time. The lock is held during a check, so checks do not pile up during an outage.
#[derive(Default)]
pub struct Health(Arc<Mutex<Option<(Verdict, Instant)>>>);

impl Health {
    /// A request that is signed or has a query is meant for a bucket with the name `healthz`.
    pub fn is_asked<B>(request: &Request<B>) -> bool {
        matches!(*request.method(), Method::GET | Method::HEAD)
            && request.uri().path() == "/healthz"
            && request.uri().query().is_none()
            && !request.headers().contains_key(header::AUTHORIZATION)
    }

    pub async fn answer(&self, objects: &Objects) -> Response<Body> {
        let verdict = timeout(DEADLINE, self.check(objects.clone())).await;
        let (status, text) = match verdict.unwrap_or(Err("the cluster does not answer")) {
            Ok(()) => (StatusCode::OK, "ok"),
            Err(why) => (StatusCode::SERVICE_UNAVAILABLE, why),
        };
        let mut response = Response::new(Body::from(format!("{text}\n")));
        *response.status_mut() = status;
        crate::call::set(response.headers_mut(), "content-type", "text/plain; charset=utf-8");
        crate::call::set(response.headers_mut(), "cache-control", "no-store");
        response
    }

    async fn check(&self, objects: Objects) -> Verdict {
        let mut last = Arc::clone(&self.0).lock_owned().await;
        if let Some((verdict, _)) = last.filter(|(_, at)| at.elapsed() < REUSE) {
            return verdict;
        }
        let check = async move {
            let verdict = objects.check_health().await;
            *last = Some((verdict, Instant::now()));
            verdict
        };
        tokio::spawn(check).await.unwrap_or(Err("the gateway is stopping"))
    }
}
