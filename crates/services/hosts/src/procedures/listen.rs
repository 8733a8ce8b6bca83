//! The address on which a new server listens.

use super::{HostContext, preflight, usage};
use anyhow::{Result, bail};
use cairn_client::cluster::{self, MDS_PORT_DEFAULT};
use std::net::{IpAddr, SocketAddr};

/// The address at which other hosts will look for a server.
pub fn advertised(text: &str, port: u16) -> Result<SocketAddr> {
    choose_advertised(text.trim(), &cluster::addresses(text, port).map_err(usage)?)
}

/// Many systems map their own host name to 127.0.1.1. Loopback is used only when it is asked for explicitly.
fn choose_advertised(text: &str, found: &[SocketAddr]) -> Result<SocketAddr> {
    let Some(first) = found.first() else { return Err(usage(format!("`{text}` has no address"))) };
    let is_literal = text.parse::<SocketAddr>().is_ok() || text.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let name = text.split(':').next().unwrap_or(text).to_ascii_lowercase();
    if is_literal || name.split(['.', '-']).any(|label| label == "localhost") {
        return Ok(*first);
    }
    found.iter().find(|addr| !addr.ip().to_canonical().is_loopback()).copied().ok_or_else(|| {
        usage(format!(
            "the host name `{name}` resolves to the loopback address {ip} (see /etc/hosts), which other hosts cannot \
             reach; use the host's IP address on the cluster network, or {ip} for a cluster on this host only",
            ip = first.ip()
        ))
    })
}

/// The address `-a` gives a metadata server: one that others reach, and on which this machine can listen. That it may
/// change brings a warning.
pub fn own_address(context: &dyn HostContext, text: &str) -> Result<SocketAddr> {
    let addr = advertised(text, MDS_PORT_DEFAULT)?;
    if addr.ip().is_unspecified() {
        return Err(usage(format!("-a {addr}: give the address other nodes reach this server at, not a wildcard")));
    }
    if addr.port() == 0 {
        return Err(usage(format!(
            "-a {addr}: give the port others reach this server at; {MDS_PORT_DEFAULT} is the usual one"
        )));
    }
    check_address(addr)?;
    preflight::warn_about_lent_address(context, addr.ip());
    Ok(addr)
}

/// Refuses an address on which the server could not listen.
pub(super) fn check_address(addr: SocketAddr) -> Result<()> {
    use std::io::ErrorKind;
    match cairn_env_real::networks::listen(addr).map_err(|error| error.kind()) {
        Err(ErrorKind::AddrInUse) => {
            bail!("-a {addr}: another process listens there; stop it or choose another address")
        }
        Err(ErrorKind::AddrNotAvailable) => bail!("-a {addr}: {}", crate::network::lacking(addr.ip())),
        Err(ErrorKind::PermissionDenied) => bail!("-a {addr}: ports below 1024 require root; choose another port"),
        // Anything else shows, with its words, when the server runs.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_name_that_resolves_to_loopback_is_not_advertised() {
        let loopback = "127.0.1.1:2510".parse().unwrap();
        let public = "192.0.2.1:2510".parse().unwrap();
        let refused = choose_advertised("node1:2510", &[loopback]).unwrap_err().to_string();
        assert!(refused.contains("`node1` resolves to the loopback address 127.0.1.1"), "{refused}");
        assert_eq!(choose_advertised("node1", &[loopback, public]).unwrap(), public);
        for explicit in ["127.0.1.1", "127.0.1.1:2510", "localhost:2510", "[::1]", "::1"] {
            assert_eq!(choose_advertised(explicit, &[loopback]).unwrap(), loopback);
        }
    }
}
