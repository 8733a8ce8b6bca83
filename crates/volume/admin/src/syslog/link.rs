//! Sends messages to a syslog server, and decides when they count as delivered.
//!
//! Syslog has no acknowledgment. A TCP proxy whose servers are down accepts a connection, takes the messages, and
//! closes it in good order when its own attempts have failed. So messages count only once their connection has
//! outlasted the usual attempts, and the server then answers its end at once. A proxy that still tries does not.

use super::destination::{Destination, LOCAL_SOCKET};
use cairn_env_real::{clock, runtime};
use cairn_types::Instant;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket, UnixDatagram};

/// Debian's HAProxy makes four attempts of 5 s. Proxies and servers allow a longer idle time than this.
pub(super) const CONFIRMATION_TIME: Duration = Duration::from_secs(25);
/// A connection takes messages for so long. Its server then has time to read the last ones.
const WRITING_TIME: Duration = Duration::from_secs(20);
const CLOSE_TIME_MAX: Duration = Duration::from_secs(3);
const SEND_TIME_MAX: Duration = Duration::from_secs(20);
/// A burst of datagrams would overflow the receiver's buffer.
const DATAGRAM_PAUSE: Duration = Duration::from_millis(1);

/// Positions are numbers of events. After an error, continue with a new link from the last confirmed position.
pub(super) struct Link {
    pub destination: Destination,
    /// Open while any message is unconfirmed.
    stream: Option<TcpStream>,
    /// The time of the first write to it, and the position before that.
    unconfirmed: Option<(Instant, u64)>,
    sent: u64,
    has_delivered: bool,
}

impl Link {
    pub fn new(destination: Destination, position: u64) -> Self {
        Self { destination, stream: None, unconfirmed: None, sent: position, has_delivered: false }
    }

    pub fn sent(&self) -> u64 {
        self.sent
    }

    pub fn confirmed(&self) -> u64 {
        self.unconfirmed.map_or(self.sent, |(_, before)| before)
    }

    /// True once a write to a TCP connection was confirmed.
    pub fn has_delivered(&self) -> bool {
        self.has_delivered
    }

    pub fn is_idle(&self) -> bool {
        self.unconfirmed.is_none()
    }

    /// True while further messages should wait for the next connection.
    pub fn is_closing(&self) -> bool {
        self.unconfirmed.is_some_and(|(begun, _)| runtime::since(begun) >= WRITING_TIME)
    }

    /// Sends the messages of the events up to the position `end`.
    pub async fn send(&mut self, messages: &[String], end: u64) -> io::Result<()> {
        match &self.destination {
            _ if messages.is_empty() => {}
            Destination::Local => in_time(send_local(messages)).await?,
            Destination::Udp(address) => in_time(send_udp(address, messages)).await?,
            Destination::Tcp(address) => {
                let stream = match &mut self.stream {
                    Some(stream) => stream,
                    absent => absent.insert(in_time(connect(address)).await?),
                };
                // One message a line: RFC 6587, section 3.4.2.
                in_time(stream.write_all((messages.join("\n") + "\n").as_bytes())).await?;
                self.unconfirmed.get_or_insert((clock::monotonic(), self.sent));
            }
        }
        self.sent = end;
        Ok(())
    }

    /// Ends a connection of at least this `age`, and returns whether that has confirmed messages.
    /// Fails if the server has closed.
    pub async fn confirm(&mut self, age: Duration) -> io::Result<bool> {
        let Some(stream) = &mut self.stream else { return Ok(false) };
        match stream.try_read(&mut [0]) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
            Ok(0) => return Err(io::Error::other("it has closed the connection, as a proxy without a server does")),
            Ok(_) => return Err(has_answered()),
        }
        if self.unconfirmed.is_some_and(|(begun, _)| runtime::since(begun) < age) {
            return Ok(false);
        }
        let unanswered = |_| Err(io::Error::other("it has not closed its side, as a proxy that waits for its server"));
        runtime::timeout(CLOSE_TIME_MAX, close(stream)).await.unwrap_or_else(unanswered)?;
        self.stream = None;
        self.unconfirmed = None;
        self.has_delivered = true;
        Ok(true)
    }
}

fn has_answered() -> io::Error {
    io::Error::other("the server has answered, so it does not speak plain syslog")
}

async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    runtime::timeout(SEND_TIME_MAX, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(SEND_TIME_MAX))?;
    Ok(stream)
}

/// A server closes its side only when it has read everything.
async fn close(stream: &mut TcpStream) -> io::Result<()> {
    stream.shutdown().await?;
    if stream.read(&mut [0]).await? == 0 { Ok(()) } else { Err(has_answered()) }
}

async fn send_local(messages: &[String]) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.connect(LOCAL_SOCKET).map_err(|error| io::Error::new(error.kind(), format!("{LOCAL_SOCKET}: {error}")))?;
    for message in messages {
        socket.send(message.as_bytes()).await?;
    }
    Ok(())
}

async fn send_udp(address: &str, messages: &[String]) -> io::Result<()> {
    let server = tokio::net::lookup_host(address).await?.min().ok_or(io::ErrorKind::NotFound)?;
    let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
    socket.connect(server).await?;
    for message in messages {
        socket.send(message.as_bytes()).await?;
        runtime::sleep(DATAGRAM_PAUSE).await;
    }
    socket.take_error()?.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    /// A link that has sent event 8, and the server's side of its connection after it has read that.
    async fn after_one_message() -> (Link, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut link = Link::new(Destination::Tcp(listener.local_addr().unwrap().to_string()), 7);
        link.send(&["a".to_owned()], 8).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        server.read_exact(&mut [0; 2]).await.unwrap();
        (link, server)
    }

    #[test]
    fn a_proxy_that_takes_a_message_and_closes_has_not_delivered_it() {
        let test = async {
            let (mut link, proxy) = after_one_message().await;
            drop(proxy);
            link.stream.as_ref().unwrap().readable().await.unwrap();
            assert!(link.confirm(Duration::ZERO).await.is_err());
            assert_eq!(link.confirmed(), 7);
        };
        cairn_env_real::block_on_local(test).unwrap();
    }

    #[test]
    fn a_proxy_that_still_waits_for_its_server_has_delivered_nothing() {
        let test = async {
            let (mut link, _proxy) = after_one_message().await;
            link.send(&["b".to_owned()], 9).await.unwrap();
            assert!(link.confirm(Duration::ZERO).await.is_err());
            assert_eq!((link.confirmed(), link.has_delivered()), (7, false));
        };
        cairn_env_real::block_on_local(test).unwrap();
    }

    #[test]
    fn a_message_is_delivered_once_its_connection_has_lasted() {
        let test = async {
            let (mut link, mut server) = after_one_message().await;
            link.send(&[], 9).await.unwrap();
            assert!(!link.confirm(Duration::MAX).await.unwrap());
            assert_eq!((link.confirmed(), link.sent()), (7, 9));
            let serve = async move { server.read(&mut [0]).await.unwrap() };
            let (confirmed, rest) = tokio::join!(link.confirm(Duration::ZERO), serve);
            assert_eq!((confirmed.unwrap(), rest, link.confirmed()), (true, 0, 9));
        };
        cairn_env_real::block_on_local(test).unwrap();
    }
}
