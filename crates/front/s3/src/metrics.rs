//! Counts requests, and reports the counts to the metadata leader each second.

use cairn_env_real::clock::monotonic;
use cairn_env_real::metrics::{Reporter, is_enabled, next_second};
use cairn_metrics::{Kind, Meter, Source};
use cairn_service::{Error, Handle, Local};
use cairn_types::Instant;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::services::ServiceRequest;
use hyper::Method;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The requests of one gateway. Clones share the counts.
#[derive(Clone)]
pub struct Requests(Arc<Mutex<Meter>>);

/// A request in progress. It is counted when it is dropped, so also when its client goes away.
pub struct Timer<'a> {
    requests: &'a Requests,
    began: Instant,
    kind: Kind,
    /// The size of the body that was transferred; none if the gateway failed.
    pub bytes: Option<u64>,
}

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        self.requests.meter().end(monotonic(), self.began, self.kind, self.bytes);
    }
}

impl Requests {
    pub fn start() -> Self {
        Self(Arc::new(Mutex::new(Meter::new(monotonic()))))
    }

    fn meter(&self) -> MutexGuard<'_, Meter> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn begin(&self, method: &Method) -> Timer<'_> {
        let kind = match *method {
            Method::PUT | Method::POST => Kind::Write,
            Method::DELETE => Kind::Discard,
            _ => Kind::Read,
        };
        // The clock is read under the lock, so that the meter never sees it go back.
        let mut meter = self.meter();
        let began = monotonic();
        meter.begin(began);
        Timer { requests: self, began, kind, bytes: Some(0) }
    }

    /// Sends reports until it is dropped. A report that fails is not repeated.
    pub async fn report(self, handle: Handle) {
        let reporter = Reporter::start();
        while is_enabled() {
            next_second(Duration::ZERO).await;
            let body = {
                let mut meter = self.meter();
                reporter.report(monotonic(), &mut meter).encode()
            };
            let send = handle.run(async move |local: Local| {
                if let Some(session) = local.client.session() {
                    let report = ServiceRequest::Report { source: Source::S3(session).to_string(), body };
                    local.cluster.call(MdsRequest::Service(report)).await?;
                }
                Ok::<_, Error>(())
            });
            let _ = send.await;
        }
    }
}
