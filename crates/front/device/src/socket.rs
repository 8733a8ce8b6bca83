//! The control socket of a device service. A connection carries one request and one reply, both in JSON.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::task::JoinSet;

/// Longest request, in bytes.
const REQUEST_SIZE_MAX: u64 = 16 << 10;
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

/// Turns the text of a request into that of its reply. It may block.
pub type Handler = Arc<dyn Fn(&str) -> serde_json::Result<Vec<u8>> + Send + Sync>;

/// Sends a request, and blocks until it is answered.
///
/// # Errors
/// Those of the socket, or that the reply cannot be read.
pub fn exchange<R: DeserializeOwned>(mut stream: UnixStream, request: &impl Serialize) -> io::Result<R> {
    stream.write_all(&serde_json::to_vec(request)?)?;
    stream.shutdown(Shutdown::Write)?;
    Ok(serde_json::from_str(&io::read_to_string(stream)?)?)
}

/// Answers each request on a thread, until the future is dropped. `requests` has those in progress.
pub async fn serve(listener: &UnixListener, requests: &mut JoinSet<io::Result<()>>, handler: Handler) -> ! {
    loop {
        match listener.accept().await.and_then(|(stream, _)| stream.into_std()) {
            Ok(stream) => {
                while requests.try_join_next().is_some() {}
                let handler = Arc::clone(&handler);
                requests.spawn_blocking(move || answer(stream, &handler));
            }
            Err(error) => {
                // Ending would stall all devices.
                tracing::warn!("could not accept a connection: {error}");
                tokio::time::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

fn answer(mut stream: UnixStream, handler: &Handler) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    let text = io::read_to_string((&stream).take(REQUEST_SIZE_MAX))?;
    stream.write_all(&handler(&text)?)
}
