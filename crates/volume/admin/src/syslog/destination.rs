//! A syslog server, and the messages that it gets.

use crate::{Error, Result};
use cairn_types::Timestamp;
use cairn_wire::mds::{ClusterEvent, Severity};
use std::net::Ipv6Addr;
use std::num::NonZeroU16;

const PORT_DEFAULT: u16 = 514;
const HOST_SIZE_MAX: usize = 253;
pub(super) const LOCAL_SOCKET: &str = "/dev/log";
const APP_NAME: &str = "cairn-audit";
/// RFC 5424, section 6.2.1.
const FACILITY_AUTHPRIV: u8 = 10;
const SEVERITY_WARNING: u8 = 4;
const SEVERITY_NOTICE: u8 = 5;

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

    pub(super) fn messages(&self, cluster: &str, events: &[ClusterEvent]) -> Vec<String> {
        let host = cairn_client::cluster::host_name();
        events.iter().map(|event| self.message(&host, cluster, event)).collect()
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
