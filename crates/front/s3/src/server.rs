//! The life of a gateway's HTTP server, and of the tasks beside it.

use crate::lifecycle;
use crate::metering::AccessLog;
use crate::metrics::Requests;
use crate::service::Service;
use cairn_listen::Tls;
use cairn_listen::http::Server;
use cairn_objects::Objects;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::timeout;

/// How long the last counts and lines of the access log may take when the gateway stops.
const FLUSH_MAX: Duration = Duration::from_secs(10);

/// How the gateway serves.
pub struct Options {
    /// A request to `BUCKET.DOMAIN` is about that bucket.
    pub domains: Vec<String>,
    /// Serves HTTPS with this certificate.
    pub tls: Option<Tls>,
    /// The length of a day in lifecycle rules. Only tests shorten it.
    pub lifecycle_day: Duration,
    /// The file of the access log, while that is switched on.
    pub access_log: std::path::PathBuf,
}

/// Serves S3 until `stop` is ready, and then lets the requests in progress end.
///
/// # Errors
/// When the listener cannot be used.
pub async fn serve(
    objects: Objects,
    listener: std::net::TcpListener,
    options: Options,
    stop: impl Future<Output = ()> + Send,
) -> std::io::Result<()> {
    serve_boxed(objects, listener, options, Box::pin(stop)).await
}

/// Not generic and boxed, so that it is compiled in this crate.
fn serve_boxed(
    objects: Objects,
    listener: std::net::TcpListener,
    options: Options,
    stop: BoxFuture<'_, ()>,
) -> BoxFuture<'_, std::io::Result<()>> {
    Box::pin(run(objects, listener, options, stop))
}

async fn run(
    objects: Objects,
    listener: std::net::TcpListener,
    options: Options,
    stop: BoxFuture<'_, ()>,
) -> std::io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let identify = async |local: cairn_service::Local| local.client.cluster().ok_or(cairn_service::Error::Stopped);
    let cluster = objects.catalog().handle().run(identify).await.map_err(std::io::Error::other)?;
    let expiry = tokio::spawn(lifecycle::run(objects.clone(), options.lifecycle_day));
    let requests = Requests::start();
    let reports = tokio::spawn(requests.clone().report(objects.catalog().handle().clone()));
    let service =
        Arc::new(Service::new(objects.clone(), cluster, options.domains, requests, AccessLog::new(options.access_log)));
    let logging = tokio::spawn(Arc::clone(&service.access_log).run());
    let (stop_counting, counting_stopped) = tokio::sync::oneshot::channel();
    let counting = tokio::spawn(Arc::clone(&service.accounts).run(objects, counting_stopped));
    let shared = Arc::clone(&service);
    let answer = move |request, client| {
        let service = Arc::clone(&shared);
        async move { service.answer(request, client).await }
    };
    let stop = async {
        stop.await;
        expiry.abort();
        reports.abort();
    };
    Server { listener, tls: options.tls, other: None }.serve(answer, Box::pin(stop)).await;
    logging.abort();
    drop(stop_counting);
    if timeout(FLUSH_MAX, futures::future::join(counting, service.access_log.flush())).await.is_err() {
        tracing::warn!("the last requests may be missing from the usage or from the access log");
    }
    Ok(())
}
