//! The TCP ports on which gateways, mounts, NFS servers and fillers listen for other clients.

use cairn_client::LocalClient;
use cairn_wire::mds::ask;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener};

/// Overrides the cluster's parameters for one process.
const VARIABLE: &str = "CAIRN_FORWARD_PORTS";
const FIRST: &str = "gen.forward_port";
const COUNT: &str = "gen.forward_port_count";

/// A range of ports, of which each process takes the first that is free. Port 0 lets the system pick one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardPorts {
    first: u16,
    last: u16,
    /// The setting that widens the range.
    setting: &'static str,
}

impl ForwardPorts {
    /// The ports of this process if it has its own, and otherwise those of the cluster.
    ///
    /// # Errors
    /// When the setting of the process is invalid, or the metadata servers do not answer.
    pub async fn of(client: &LocalClient) -> io::Result<Self> {
        if let Some(own) = Self::of_process()? {
            return Ok(own);
        }
        Ok(Self::of_parameters(&client.ask(ask::ConfigList).await.map_err(io::Error::other)?))
    }

    /// The ports that `CAIRN_FORWARD_PORTS` names.
    ///
    /// # Errors
    /// When it is neither a port nor a range.
    pub fn of_process() -> io::Result<Option<Self>> {
        let text = std::env::var_os(VARIABLE).filter(|text| !text.is_empty());
        text.map(|text| Self::parse(&text.to_string_lossy())).transpose()
    }

    fn parse(text: &str) -> io::Result<Self> {
        let (first, last) = text.split_once(['-', ':']).unwrap_or((text, text));
        match (first.trim().parse(), last.trim().parse()) {
            (Ok(first), Ok(last)) if first <= last && (first > 0 || last == 0) => {
                Ok(Self { first, last, setting: VARIABLE })
            }
            _ => Err(io::Error::new(
                ErrorKind::InvalidInput,
                format!("{VARIABLE} is {text:?}; give a port, a range such as 2600-2663, or 0 for any port"),
            )),
        }
    }

    fn of_parameters(pairs: &[(String, String)]) -> Self {
        let value = |key| pairs.iter().find(|pair| pair.0 == key).and_then(|pair| pair.1.parse().ok()).unwrap_or(0u16);
        let more = if value(FIRST) == 0 { 0 } else { value(COUNT).saturating_sub(1) };
        Self { first: value(FIRST), last: value(FIRST).saturating_add(more), setting: COUNT }
    }

    /// Listens on the first free port.
    ///
    /// # Errors
    /// When all are in use, or `ip` is not an address of this host.
    pub fn bind(self, ip: IpAddr) -> io::Result<TcpListener> {
        let Self { first, last, setting } = self;
        let is_in_use = |bound: &io::Result<_>| bound.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
        (first..=last).map(|port| bind(SocketAddr::new(ip, port))).find(|bound| !is_in_use(bound)).unwrap_or_else(|| {
            let text = format!(
                "all forwarding ports of {ip}, {first} to {last}, are in use; each gateway, mount and NFS server of a \
                 host needs one: widen the range with {setting}, and in the firewall"
            );
            Err(io::Error::new(ErrorKind::AddrInUse, text))
        })
    }
}

pub(crate) fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    cairn_env_real::networks::listen(addr)
        .map_err(|error| io::Error::new(error.kind(), format!("listen for other gateways on {addr}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_names_a_port_or_a_range() {
        let parse = |text| ForwardPorts::parse(text).ok().map(|ports| (ports.first, ports.last));
        assert_eq!(["2600", "0"].map(parse), [Some((2600, 2600)), Some((0, 0))]);
        assert_eq!(["2600-2663", "2600:2663", " 2600 - 2663 "].map(parse), [Some((2600, 2663)); 3]);
        assert_eq!(["2663-2600", "0-9", "65536", "2600-", "-1", "1,2", "any"].map(parse), [None; 7]);
    }

    #[test]
    fn the_range_of_a_cluster_ends_at_the_last_port() {
        let of = |first: &str, count: &str| {
            let ports = ForwardPorts::of_parameters(&[(FIRST.into(), first.into()), (COUNT.into(), count.into())]);
            (ports.first, ports.last)
        };
        assert_eq!([of("2600", "64"), of("65530", "64"), of("0", "64")], [(2600, 2663), (65530, 65535), (0, 0)]);
        assert_eq!(ForwardPorts::of_parameters(&[]).last, 0);
    }
}
