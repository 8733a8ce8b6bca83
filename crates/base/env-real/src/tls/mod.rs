//! TLS 1.3 between nodes, in which both sides prove a raw Ed25519 key (RFC 7250). Who is let in is decided afterwards.
//!
//! On a Unix socket only the handshake is TLS. Its application protocol says so, so that a handshake that was meant
//! for TCP cannot be relayed to a socket that then carries plaintext.
//!
//! rustls does the handshake. The records that follow are sealed and opened with ring, its cryptography, because each
//! interface of rustls copies them. Design: `docs/design/security.md`, "Records".

mod config;
mod in_place;
mod keys;
mod opener;
mod record;
mod sealer;
mod stream;
#[cfg(test)]
mod tests;

pub use config::NodeKey;
pub use keys::TrafficKey;
pub use opener::{Opened, Opener};
pub use record::RecordError;
pub(crate) use stream::{TlsRead, TlsWrite};

use crate::raw_keys::fingerprint;
use crate::socket::{self, ReadHalf, WriteHalf};
use crate::trust::Fingerprint;
use crate::workers::Workers;
use keys::Secrets;
use rustls::Connection;
use sealer::Sealer;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::AsyncReadExt;

/// Largest record of any cipher suite, with its header (RFC 8446, section 5.2).
const HANDSHAKE_RECORD_MAX: usize = record::HEADER_SIZE + record::CONTENT_SIZE_MAX + 256;
/// Bytes that tell a ClientHello from a frame.
pub(crate) const OPENING_SIZE: usize = 6;

/// True for the start of a ClientHello. A frame has the second byte of its magic number where this has the 1.
pub(crate) fn is_client_hello(opening: &[u8; OPENING_SIZE]) -> bool {
    matches!(opening, [0x16, 0x03, _, _, _, 0x01])
}

/// What a finished handshake has established.
pub(crate) struct Session {
    /// The key that the peer has proven.
    pub peer: Fingerprint,
    /// A secret that only the two ends of this session share (RFC 8446, section 7.5).
    pub binding: [u8; 32],
}

/// Runs the handshake on a fresh socket. A responder passes the `opening` that it has read.
pub(crate) async fn secure(
    key: &NodeKey,
    mut read: ReadHalf,
    mut write: WriteHalf,
    opening: Option<[u8; OPENING_SIZE]>,
) -> io::Result<(Session, ReadHalf, WriteHalf)> {
    let protocol: &[u8] = if matches!(read, ReadHalf::Unix(_)) { b"cairn-local" } else { b"cairn" };
    let secrets = Arc::new(Secrets::default());
    let start = if opening.is_some() { NodeKey::server } else { NodeKey::client };
    let mut connection = start(key, protocol, Arc::clone(&secrets)).map_err(io::Error::other)?;
    exchange(&mut connection, &mut read, &mut write, opening.map_or(Vec::new(), Vec::from)).await?;
    let proven = connection.peer_certificates().and_then(<[_]>::first);
    let proven = proven.filter(|_| connection.alpn_protocol() == Some(protocol));
    let peer = fingerprint(proven.ok_or_else(|| io::Error::other("the peer is not a node of a cluster"))?);
    let binding = connection.export_keying_material([0; 32], b"EXPORTER-cairn-link", None).map_err(io::Error::other)?;
    let (read, write) = match (read, write) {
        (ReadHalf::Tcp(read), WriteHalf::Tcp(write)) => {
            let (opener, sealer) = take_over(connection, &secrets, Workers::of_process())?;
            (ReadHalf::Tls(TlsRead::new(read, opener)), WriteHalf::Tls(TlsWrite::new(write, sealer)))
        }
        local => local,
    };
    Ok((Session { peer, binding }, read, write))
}

/// Takes the keys of a finished handshake. `connection` must have been given no byte beyond it.
fn take_over(connection: Connection, secrets: &Secrets, workers: Workers) -> io::Result<(Opener, Sealer)> {
    let is_client = matches!(connection, Connection::Client(_));
    let suite = connection.negotiated_cipher_suite().and_then(|suite| suite.tls13());
    let (Some(suite), Some(client), Some(server)) = (suite, secrets.client.get(), secrets.server.get()) else {
        return Err(io::Error::other("the TLS handshake has left no keys"));
    };
    let (ours, theirs) = if is_client { (client, server) } else { (server, client) };
    let counters = connection.dangerous_extract_secrets().map_err(io::Error::other)?;
    let sealer = Sealer {
        key: TrafficKey::new(ours),
        sequence: counters.tx.0,
        records_max: suite.common.confidentiality_limit,
        is_update_due: Arc::default(),
        workers,
    };
    let is_update_due = Arc::clone(&sealer.is_update_due);
    Ok((Opener::new(TrafficKey::new(theirs), counters.rx.0, is_client, is_update_due, workers), sealer))
}

/// Reads whole records and nothing more, because what follows the handshake may not be TLS.
async fn exchange(
    connection: &mut Connection,
    read: &mut ReadHalf,
    write: &mut WriteHalf,
    mut record: Vec<u8>,
) -> io::Result<()> {
    loop {
        let mut flight = Vec::new();
        while connection.wants_write() {
            connection.write_tls(&mut flight)?;
        }
        write.write_all(&flight).await?;
        if !connection.is_handshaking() {
            return Ok(());
        }
        fill(read, &mut record, record::HEADER_SIZE).await?;
        let size = record::size_of_first(&record).expect("the header was read");
        if size > HANDSHAKE_RECORD_MAX {
            return Err(io::Error::other("the peer does not speak TLS"));
        }
        fill(read, &mut record, size).await?;
        let mut rest = &record[..];
        while !rest.is_empty() && connection.read_tls(&mut rest)? > 0 {}
        connection.process_new_packets().map_err(io::Error::other)?;
        record.clear();
    }
}

async fn fill(read: &mut ReadHalf, record: &mut Vec<u8>, size: usize) -> io::Result<()> {
    let held = record.len();
    if held < size {
        record.resize(size, 0);
        read.read_exact(&mut record[held..]).await?;
    }
    Ok(())
}

/// The fingerprint of the key that the server at `addr` proves. The caller sets the deadline.
///
/// # Errors
/// When no server answers there with TLS.
pub async fn key_at(addr: SocketAddr) -> io::Result<Fingerprint> {
    let (read, write) = socket::connect(addr).await?.prepare()?;
    Ok(secure(&NodeKey::generate(), read, write, None).await?.0.peer)
}
