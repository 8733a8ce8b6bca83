//! Sends messages to a syslog server, and decides when they count as delivered.
//!
//! Syslog has no acknowledgment. A TCP proxy whose servers are down accepts a connection, takes the messages, and
//! closes it in good order when its own attempts have failed. So messages count only once their connection has
//! stayed open for longer than that takes.

use super::destination::{Destination, LOCAL_SOCKET};
use cairn_env_real::{clock, runtime};
use cairn_types::Instant;
use std::collections::VecDeque;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket, UnixDatagram};

/// Debian's HAProxy makes four attempts of 5 s. Proxies and servers allow a longer idle time than this.
pub(super) const CONFIRMATION_TIME: Duration = Duration::from_secs(25);
const SEND_TIME_MAX: Duration = Duration::from_secs(20);
/// A burst of datagrams would overflow the receiver's buffer.
const DATAGRAM_PAUSE: Duration = Duration::from_millis(1);

// A host that has vanished is noticed before its messages are confirmed.
const _: () = assert!(SEND_TIME_MAX.as_secs() < CONFIRMATION_TIME.as_secs());

/// Positions are numbers of events. After an error, continue with a new link from the last confirmed position.
pub(super) struct Link {
    pub destination: Destination,
    /// Open while any message is unconfirmed.
    stream: Option<TcpStream>,
    /// For each write, its time and the position before it.
    unconfirmed: VecDeque<(Instant, u64)>,
    sent: u64,
    has_delivered: bool,
}

impl Link {
    pub fn new(destination: Destination, position: u64) -> Self {
        Self { destination, stream: None, unconfirmed: VecDeque::new(), sent: position, has_delivered: false }
    }

    pub fn sent(&self) -> u64 {
        self.sent
    }

    pub fn confirmed(&self) -> u64 {
        self.unconfirmed.front().map_or(self.sent, |(_, before)| *before)
    }

    /// True once a write to a TCP connection was confirmed.
    pub fn has_delivered(&self) -> bool {
        self.has_delivered
    }

    pub fn is_idle(&self) -> bool {
        self.unconfirmed.is_empty()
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
                self.unconfirmed.push_back((clock::monotonic(), self.sent));
            }
        }
        self.sent = end;
        Ok(())
    }

    /// Confirms what was sent at least `age` ago, and returns whether there was any. Fails if the server has closed.
    pub async fn confirm(&mut self, age: Duration) -> io::Result<bool> {
        let Some(stream) = &mut self.stream else { return Ok(false) };
        match stream.try_read(&mut [0]) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
            Ok(0) => return Err(io::Error::other("it has closed the connection, as a proxy without a server does")),
            Ok(_) => return Err(has_answered()),
        }
        let count = self.unconfirmed.iter().take_while(|(sent_at, _)| runtime::since(*sent_at) >= age).count();
        if count == self.unconfirmed.len() {
            in_time(close(stream)).await?;
            self.stream = None;
        }
        self.unconfirmed.drain(..count);
        self.has_delivered |= count > 0;
        Ok(count > 0)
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
