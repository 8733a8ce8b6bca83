//! Network addresses as people type them.

use crate::exit::usage;
use anyhow::Result;
use cairn_client::cluster;
pub use cairn_hosts::procedures::listen::advertised;
use std::net::{Ipv4Addr, SocketAddr};

/// Longest path of a Unix socket: `sun_path` less the zero byte at its end (unix(7)).
pub const UNIX_PATH_MAX: usize = 107;

/// The address of `HOST[:PORT]`; for a host name, its first one.
pub fn address(text: &str, port: u16) -> Result<SocketAddr> {
    let found = cluster::addresses(text, port).map_err(usage)?;
    found.into_iter().next().ok_or_else(|| usage(format!("`{text}` has no address")))
}

/// The addresses in the values of a list option, separated by commas or spaces.
pub fn list(values: &[String], port: u16) -> Result<Vec<SocketAddr>> {
    let words = values.iter().flat_map(|value| value.split(|c: char| c == ',' || c.is_whitespace()));
    let addrs = words.filter(|word| !word.is_empty()).map(|word| address(word, port)).collect::<Result<Vec<_>>>()?;
    if addrs.is_empty() && !values.is_empty() {
        return Err(usage("the list of addresses is empty"));
    }
    Ok(addrs)
}

/// The address of a `--listen` option. A port alone, as `10900` or `:10900`, is a port on 127.0.0.1.
pub fn listen(text: &str, port: u16) -> Result<SocketAddr> {
    let digits = text.trim().strip_prefix(':').unwrap_or(text.trim());
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return address(text, port);
    }
    let port = digits.parse().map_err(|_| usage(format!("`{digits}` is not a port number")))?;
    Ok(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn a_port_alone_listens_on_loopback_and_is_no_address_elsewhere() {
        for text in ["10900", ":10900", " 10900", "127.0.0.1:10900"] {
            assert_eq!(listen(text, 10809).unwrap(), addr("127.0.0.1:10900"), "{text}");
        }
        assert_eq!(listen("::1", 10809).unwrap(), addr("[::1]:10809"));
        assert!(listen("70000", 10809).unwrap_err().to_string().contains("is not a port number"));
        assert!(address("10900", 2510).unwrap_err().to_string().contains("127.0.0.1:10900"));
    }

    #[test]
    fn lists_take_commas_and_spaces() {
        let expected = [addr("127.0.0.1:2510"), addr("127.0.0.2:7")];
        for values in [&["127.0.0.1", " 127.0.0.2:7"][..], &["127.0.0.1 127.0.0.2:7"], &["127.0.0.1, 127.0.0.2:7", ""]]
        {
            let values: Vec<String> = values.iter().map(ToString::to_string).collect();
            assert_eq!(list(&values, 2510).unwrap(), expected);
        }
        assert!(list(&[" ".to_owned()], 2510).is_err());
    }
}
