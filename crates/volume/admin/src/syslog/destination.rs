//! A syslog server, and the messages that it gets.

use crate::{Error, Result};
use cairn_env_real::runtime;
use cairn_types::Timestamp;
use cairn_wire::mds::{ClusterEvent, Severity};
use std::io;
use std::net::Ipv6Addr;
use std::num::NonZeroU16;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket, UnixDatagram};

const PORT_DEFAULT: u16 = 514;
const HOST_SIZE_MAX: usize = 253;
const LOCAL_SOCKET: &str = "/dev/log";
const APP_NAME: &str = "cairn-audit";
/// RFC 5424, section 6.2.1.
const FACILITY_AUTHPRIV: u8 = 10;
const SEVERITY_WARNING: u8 = 4;
const SEVERITY_NOTICE: u8 = 5;
const SEND_TIME_MAX: Duration = Duration::from_secs(20);
/// A burst of datagrams would overflow the receiver's buffer.
const DATAGRAM_PAUSE: Duration = Duration::from_millis(1);

/// A network address is a host and a port.
#[derive(Debug)]
pub(super) enum Destination {
    Local,
    Tcp(String),
    Udp(String),
}

impl Destination {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let normal = text.trim().trim_end_matches('/').to_ascii_lowercase();
        let destination = match normal.split_once("://") {
            Some(("tcp", address)) => with_port(address).map(Self::Tcp),
            Some(("udp", address)) => with_port(address).map(Self::Udp),
            None if normal == "local" || normal == LOCAL_SOCKET => Some(Self::Local),
            _ => None,
        };
        destination.ok_or_else(|| {
            Error::Invalid(
                "a syslog destination is tcp://HOST[:PORT], udp://HOST[:PORT], `local` or `off`, with an IPv6 \
                 address in brackets and a port from 1 to 65535"
                    .to_owned(),
            )
        })
    }

    pub(super) async fn send(&self, cluster: &str, events: &[ClusterEvent]) -> io::Result<()> {
        let host = cairn_client::cluster::host_name();
        let messages = Vec::from_iter(events.iter().map(|event| self.message(&host, cluster, event)));
        let sending = async {
            match self {
                Self::Local => send_local(&messages).await,
                Self::Tcp(address) => send_tcp(address, &messages).await,
                Self::Udp(address) => send_udp(address, &messages).await,
            }
        };
        runtime::timeout(SEND_TIME_MAX, sending).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// The metadata servers have replaced the control characters of the text, so it cannot forge a line.
    fn message(&self, host: &str, cluster: &str, event: &ClusterEvent) -> String {
        let ClusterEvent { number, code, text, .. } = event;
        let severity = if event.severity == Severity::Info { SEVERITY_NOTICE } else { SEVERITY_WARNING };
        let priority = FACILITY_AUTHPRIV * 8 + severity;
        let time = Timestamp::from_nanos(event.wall_ns).to_rfc3339();
        let body = format!("cluster={cluster} event={number} code={code} {text}");
        if matches!(self, Self::Local) {
            // journald does not parse the header of RFC 5424.
            return format!("<{priority}>{APP_NAME}: time={time} {body}");
        }
        let host = host.replace(|letter: char| !letter.is_ascii_graphic(), "_");
        format!("<{priority}>1 {time} {host} {APP_NAME} - {code} - {body}")
    }
}

impl std::fmt::Display for Destination {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Local => write!(formatter, "local"),
            Self::Tcp(address) => write!(formatter, "tcp://{address}"),
            Self::Udp(address) => write!(formatter, "udp://{address}"),
        }
    }
}

fn with_port(address: &str) -> Option<String> {
    let (host, port) = match address.rsplit_once(':').filter(|_| !address.ends_with(']')) {
        Some((host, port)) => (host, port.parse::<NonZeroU16>().ok()?.get()),
        None => (address, PORT_DEFAULT),
    };
    let is_valid = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
        None => host.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._".contains(letter)),
    };
    (is_valid && (1..=HOST_SIZE_MAX).contains(&host.len())).then(|| format!("{host}:{port}"))
}

async fn send_local(messages: &[String]) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.connect(LOCAL_SOCKET).map_err(|error| io::Error::new(error.kind(), format!("{LOCAL_SOCKET}: {error}")))?;
    for message in messages {
        socket.send(message.as_bytes()).await?;
    }
    Ok(())
}

/// One message a line: RFC 6587, section 3.4.2.
async fn send_tcp(address: &str, messages: &[String]) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all((messages.join("\n") + "\n").as_bytes()).await?;
    stream.shutdown().await?;
    // Syslog has no acknowledgment, but a server closes its side only when it has read everything.
    match stream.read(&mut [0]).await? {
        0 => Ok(()),
        _ => Err(io::Error::other("the server has answered, so it does not speak plain syslog")),
    }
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

    #[test]
    fn a_destination_names_its_transport() {
        let parse = |text| Destination::parse(text).ok().map(|destination| destination.to_string());
        assert_eq!(parse(" TCP://Logs.example.com/ ").unwrap(), "tcp://logs.example.com:514");
        assert_eq!(parse("udp://[::1]").unwrap(), "udp://[::1]:514");
        assert_eq!(parse("udp://[::1]:5514").unwrap(), "udp://[::1]:5514");
        assert_eq!(parse("/dev/log").unwrap(), "local");
        for text in ["", "logs:514", "tls://logs", "tcp://", "tcp://::1", "tcp://logs:0", "tcp://ann@logs", "tcp://a/b"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_message_has_the_header_of_rfc_5424() {
        let text = "ann: cairn stat".to_owned();
        let event = ClusterEvent { number: 7, wall_ns: 0, severity: Severity::Info, code: "API-1001".into(), text };
        assert_eq!(
            Destination::Tcp(String::new()).message("node 1", "stor1", &event),
            "<85>1 1970-01-01T00:00:00.000Z node_1 cairn-audit - API-1001 - cluster=stor1 event=7 code=API-1001 ann: \
             cairn stat"
        );
    }
}
