//! The API as a bridge serves it to the members of its multi-cluster: the same routes, without a socket.

use crate::App;
use crate::cache::{self, Cache};
use crate::http::members::FromMember;
use crate::routes::{self, BASE};
use axum::Router;
use axum::body::Body;
use axum::http::{Request, header};
use cairn_admin::access::Caller;
use cairn_admin::{Error, Result};
use cairn_bridge::{RouteRequest, RouteResponse};
use cairn_client::ClientConfig;
use cairn_macros::boxed;
use cairn_service::Handle;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use std::net::{Ipv4Addr, SocketAddr};
use tokio::sync::Mutex;
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};

/// As JSON text within JSON, it must still fit a message of the bridge.
const RESPONSE_SIZE_MAX: usize = 8 << 20;
const USER_LENGTH_MAX: usize = 80;

/// See the module. Its client and its cache are started by the first request. Use it inside a `LocalSet`.
pub struct MemberApi {
    config: ClientConfig,
    instance: Mutex<Option<Instance>>,
}

struct Instance {
    handle: Handle,
    router: Router,
    /// Keeps the cache current, and ends when the session is revoked.
    follower: JoinHandle<Error>,
}

fn failed(error: impl std::fmt::Display) -> Error {
    cairn_export::Error::Failed(format!("start the API for members: {error}")).into()
}

async fn shut_down(handle: Handle) {
    // Otherwise its session expires.
    let _ = spawn_blocking(move || handle.shutdown()).await;
}

impl Instance {
    async fn start(config: ClientConfig) -> Result<Self> {
        let own = config.clone();
        let handle = spawn_blocking(move || Handle::spawn(own)).await.map_err(failed)?.map_err(failed)?;
        let (cache, changes) = match Cache::load(&handle).await {
            Ok(loaded) => loaded,
            Err(error) => {
                shut_down(handle).await;
                return Err(error);
            }
        };
        let app =
            App::new(handle.clone(), config, cache, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)), true, Vec::new());
        let router = routes::router(&app);
        Ok(Self { handle, router, follower: spawn_local(async move { cache::follow(&app, changes).await }) })
    }

    async fn stop(self) {
        self.follower.abort();
        shut_down(self.handle).await;
    }
}

impl MemberApi {
    /// Does not start anything yet.
    pub fn new(config: ClientConfig) -> Self {
        Self {
            config: ClientConfig { purpose: "bridge, for the API".to_owned(), ..config },
            instance: Mutex::new(None),
        }
    }

    async fn router(&self) -> Result<Router> {
        let mut instance = self.instance.lock().await;
        if let Some(ended) = instance.take_if(|it| it.follower.is_finished()) {
            ended.stop().await;
        }
        match &*instance {
            Some(running) => Ok(running.router.clone()),
            None => Ok(instance.insert(Instance::start(self.config.clone()).await?).router.clone()),
        }
    }

    /// Answers a request of `member`, whom the bridge has authenticated.
    ///
    /// # Errors
    /// When the request is malformed, or the metadata servers do not answer. The errors of a route are responses.
    #[boxed]
    pub async fn answer(&self, member: &str, request: RouteRequest) -> Result<RouteResponse> {
        let RouteRequest { user, role, method, target, content_type, body } = request;
        if !target.starts_with(&format!("{BASE}/")) {
            return Err(Error::Invalid(format!("the path of a request starts with {BASE}/")));
        }
        let user: String = user.chars().filter(char::is_ascii_graphic).take(USER_LENGTH_MAX).collect();
        let caller = Caller::of_member(format!("{user} of {member}"), role);
        let request = Request::builder().method(method.as_str()).uri(target).extension(FromMember(caller));
        let request = content_type.into_iter().fold(request, |request, it| request.header(header::CONTENT_TYPE, it));
        let request = request.body(Body::from(body));
        let request = request.map_err(|error| Error::Invalid(format!("the request is malformed: {error}")))?;
        let Ok(response) = TowerToHyperService::new(self.router().await?).call(request).await;
        let status = response.status().as_u16();
        let body = axum::body::to_bytes(response.into_body(), RESPONSE_SIZE_MAX).await;
        let body = body.map_err(|_| Error::Refused("the response is too long to pass on".to_owned()))?;
        Ok(RouteResponse { status, body: String::from_utf8_lossy(&body).into_owned() })
    }

    /// Closes its client, if it has one.
    #[boxed]
    pub async fn stop(&self) {
        if let Some(instance) = self.instance.lock().await.take() {
            instance.stop().await;
        }
    }
}
