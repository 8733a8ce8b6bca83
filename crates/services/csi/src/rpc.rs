//! Unary gRPC methods on a Unix socket, and the Identity service that both plug-ins have.

use crate::proto::{CapabilityType, GetPluginCapabilitiesResponse, GetPluginInfoResponse, PluginCapability, plugin};
use crate::{Error, Result};
use bytes::{Buf, BufMut, Bytes};
use cairn_nbd::SocketAccess;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use prost::Message;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::net::UnixListener;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::tokio_stream::wrappers::UnixListenerStream;
use tonic::codegen::{Service, http};
use tonic::server::{Grpc, UnaryService};
use tonic::{Code, Status};

/// What the controller and the node plug-in must both say about the driver.
#[derive(Clone, Debug)]
pub struct Identity {
    pub driver_name: String,
    /// Puts all nodes in one topology segment. The provisioner publishes capacity only for segments.
    pub has_topology: bool,
}

/// Listens on a socket that only this user can connect to. It replaces the socket of a process that has ended.
///
/// # Errors
/// When the path is in use, or is something else than a socket.
pub fn listen(path: &Path) -> Result<UnixListener> {
    let access = SocketAccess { mode: Some(0o600), group: None };
    cairn_attach::serve::bind_unix(path, access).map_err(|error| Error::refused(format!("{error:#}")))
}

type Handler = dyn Fn(Bytes) -> BoxFuture<'static, Result<Vec<u8>>> + Send + Sync;

#[derive(Clone)]
struct Method {
    name: &'static str,
    handler: Arc<Handler>,
}

/// The methods of a plug-in, by their names without the package: `Node/NodeGetInfo`.
#[derive(Clone)]
pub(crate) struct Router(BTreeMap<&'static str, Method>);

impl Router {
    /// A router with the Identity service, except for `Probe`.
    pub(crate) fn with_identity(identity: &Identity) -> Self {
        let mut router = Self(BTreeMap::new());
        let info = GetPluginInfoResponse {
            name: identity.driver_name.clone(),
            vendor_version: env!("CARGO_PKG_VERSION").into(),
        };
        router.add_constant("Identity/GetPluginInfo", info);
        let service = |kind| PluginCapability { service: Some(CapabilityType { kind }), volume_expansion: None };
        let mut capabilities = vec![
            service(plugin::CONTROLLER_SERVICE),
            service(plugin::GROUP_CONTROLLER_SERVICE),
            PluginCapability { service: None, volume_expansion: Some(CapabilityType { kind: plugin::ONLINE }) },
        ];
        capabilities.extend(identity.has_topology.then(|| service(plugin::VOLUME_ACCESSIBILITY_CONSTRAINTS)));
        router.add_constant("Identity/GetPluginCapabilities", GetPluginCapabilitiesResponse { capabilities });
        router
    }

    /// Adds a method. Its future is dropped when the caller gives up, so the work itself must run elsewhere.
    pub(crate) fn add<Q, R, F>(&mut self, name: &'static str, handle: impl Fn(Q) -> F + Send + Sync + 'static)
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        F: Future<Output = Result<R>> + Send + 'static,
    {
        let handler = move |bytes: Bytes| match Q::decode(bytes) {
            Ok(request) => handle(request).map(|outcome| outcome.map(|reply| reply.encode_to_vec())).boxed(),
            Err(error) => ready(Err(Error::invalid(error.to_string()))).boxed(),
        };
        self.0.insert(name, Method { name, handler: Arc::new(handler) });
    }

    /// Adds a method whose reply is always the same.
    pub(crate) fn add_constant(&mut self, name: &'static str, reply: impl Message + Clone + 'static) {
        self.add(name, move |(): ()| ready(Ok(reply.clone())));
    }

    /// Serves until `stop` completes and the calls in progress have been answered.
    pub(crate) async fn serve(self, listener: UnixListener, stop: impl Future<Output = ()>) -> Result<()> {
        let routes = Routes(Arc::new(self));
        let incoming = UnixListenerStream::new(listener);
        let served = tonic::transport::Server::builder().serve_with_incoming_shutdown(routes, incoming, stop).await;
        served.map_err(|error| Error::new(Code::Internal, format!("serve gRPC: {error}")))
    }
}

#[derive(Clone)]
struct Routes(Arc<Router>);

impl Service<http::Request<Body>> for Routes {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = request.uri().path().strip_prefix("/csi.v1.").and_then(|name| self.0.0.get(name)).cloned();
        Box::pin(async move {
            Ok(match method {
                Some(method) => Grpc::new(Encoded).unary(method, request).await,
                None => Status::unimplemented(format!("{} is not served here", request.uri().path())).into_http(),
            })
        })
    }
}

impl UnaryService<Bytes> for Method {
    type Response = Vec<u8>;
    type Future = BoxFuture<'static, Result<tonic::Response<Vec<u8>>, Status>>;

    fn call(&mut self, request: tonic::Request<Bytes>) -> Self::Future {
        let name = self.name;
        let reply = (self.handler)(request.into_inner());
        Box::pin(async move {
            match reply.await {
                Ok(reply) => Ok(tonic::Response::new(reply)),
                Err(error) => {
                    tracing::warn!("{name} failed with {:?}: {error}", error.code());
                    Err(Status::new(error.code(), error.to_string()))
                }
            }
        })
    }
}

/// Passes messages on in their encoded form, so that one copy of the server's code serves all methods.
struct Encoded;

impl Codec for Encoded {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Encoded {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let size = buffer.remaining();
        Ok(Some(buffer.copy_to_bytes(size)))
    }
}
