//! The client behind the liveness and readiness probes of the chart.

use crate::proto::ProbeResponse;
use crate::{Error, Result};
use bytes::Bytes;
use cairn_macros::boxed;
use prost::Message;
use std::path::Path;
use tonic::Code;
use tonic::codegen::http;

/// The flag and the length in front of a gRPC message.
const PREFIX_SIZE: usize = 5;

/// Calls `Identity/Probe` on a socket, and returns whether the plug-in is ready.
///
/// # Errors
/// When it does not answer.
#[boxed]
pub async fn probe(socket: &Path) -> Result<bool> {
    let silent = |error| Error::new(Code::Unavailable, format!("no answer on {}: {error}", socket.display()));
    call(socket).await.map_err(silent)
}

async fn call(socket: &Path) -> Result<bool, Box<dyn std::error::Error>> {
    let (client, connection) = h2::client::handshake(tokio::net::UnixStream::connect(socket).await?).await?;
    tokio::spawn(connection);
    let head = http::Request::post("http://localhost/csi.v1.Identity/Probe").header("content-type", "application/grpc");
    let (response, mut request) = client.ready().await?.send_request(head.header("te", "trailers").body(())?, false)?;
    request.send_data(Bytes::from_static(&[0; PREFIX_SIZE]), true)?;
    let mut body = response.await?.into_body();
    let mut reply = Vec::new();
    while let Some(bytes) = body.data().await {
        reply.extend_from_slice(&bytes?);
    }
    Ok(ProbeResponse::decode(reply.get(PREFIX_SIZE..).ok_or("the call failed")?)?.ready == Some(true))
}
