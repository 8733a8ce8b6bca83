//! An NBD export as the source of an arrival. The client only reads.

mod handshake;
mod transmission;

pub use transmission::Export;

use super::{Opening, Origin, Source};
use crate::{Error, Result};
use cairn_client::cluster::host_name;
use cairn_env_real::runtime::timeout;
use cairn_macros::boxed;
use cairn_types::Duration;
use std::io;
use std::path::PathBuf;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

const PORT: u16 = 10809;
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);

/// A connection to a server.
pub trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

#[derive(Debug, PartialEq, Eq)]
enum Endpoint {
    Tcp(String),
    Unix(PathBuf),
}

/// True for what is meant as the URI of an export, and not as a file.
pub fn is_uri(text: &str) -> bool {
    text.split_once("://").is_some_and(|(scheme, _)| scheme.starts_with("nbd") && !scheme.contains('/'))
}

/// The server and the name of the export, by the NBD project's `doc/uri.md`.
fn parse(uri: &str) -> Result<(Endpoint, String)> {
    let invalid = |why: &str| {
        Error::Invalid(format!("`{uri}` {why}; write nbd://HOST[:PORT][/EXPORT] or nbd+unix:///[EXPORT]?socket=PATH"))
    };
    let url = url::Url::parse(uri).map_err(|error| invalid(&format!("is no URI: {error}")))?;
    if url.scheme().starts_with("nbds") {
        return Err(Error::Invalid("NBD over TLS is no source; use a tunnel, or nbdkit's plug-in nbd".to_owned()));
    }
    let socket = url.query().and_then(|query| query.strip_prefix("socket=")).filter(|path| !path.contains('&'));
    let decode = |text| percent_encoding::percent_decode_str(text).decode_utf8().map_err(|_| invalid("is not UTF-8"));
    let endpoint = match (url.scheme(), url.host_str(), socket) {
        _ if !url.username().is_empty() || url.password().is_some() || url.fragment().is_some() => None,
        ("nbd", Some(host), None) if url.query().is_none() => {
            Some(Endpoint::Tcp(format!("{host}:{}", url.port().unwrap_or(PORT))))
        }
        ("nbd+unix", None, Some(path)) => {
            Some(PathBuf::from(&*decode(path)?)).filter(|it| it.is_absolute()).map(Endpoint::Unix)
        }
        _ => None,
    };
    let name = decode(url.path().strip_prefix('/').unwrap_or_default())?.into_owned();
    Ok((endpoint.ok_or_else(|| invalid("names no export"))?, name))
}

/// The connection, and whether only this host reaches the server at that address.
async fn connect(endpoint: &Endpoint) -> io::Result<(Box<dyn Stream>, bool)> {
    match endpoint {
        Endpoint::Unix(path) => Ok((Box::new(UnixStream::connect(path).await?), true)),
        Endpoint::Tcp(address) => {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let is_local = stream.peer_addr()?.ip().to_canonical().is_loopback();
            Ok((Box::new(stream), is_local))
        }
    }
}

async fn in_time<T>(uri: &str, work: impl Future<Output = io::Result<T>>) -> Result<T> {
    let late = |_| Err(io::Error::other("it does not answer; qemu-nbd serves one client unless it has --shared"));
    timeout(CONNECT_TIME_MAX, work)
        .await
        .unwrap_or_else(late)
        .map_err(|error| Error::Refused(format!("{uri}: {error}")))
}

/// Asks for the size of an export without opening it, so that a server which serves one client stays.
#[boxed]
pub async fn probe(uri: &str) -> Result<(Origin, u64)> {
    let (endpoint, name) = parse(uri)?;
    let ask = async {
        let (mut stream, is_local) = connect(&endpoint).await?;
        let size = handshake::inspect(&mut stream, &name).await?;
        Ok((Origin::Nbd { uri: uri.to_owned(), host: is_local.then(host_name) }, size))
    };
    in_time(uri, ask).await
}

/// None for another kind of source, and for one that only another host reaches.
pub fn open(origin: &Origin) -> Option<Opening> {
    let Origin::Nbd { uri, host } = origin.clone() else { return None };
    let open = async move {
        let (endpoint, name) = parse(&uri)?;
        let export = in_time(&uri, async { Export::open(connect(&endpoint).await?.0, &name).await }).await?;
        Ok(Box::new(export) as Box<dyn Source>)
    };
    host.is_none_or(|host| host == host_name()).then(|| Box::pin(open) as Opening)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uri_names_a_server_and_an_export() {
        let tcp = |address: &str, name: &str| (Endpoint::Tcp(address.to_owned()), name.to_owned());
        assert_eq!(parse("nbd://old").unwrap(), tcp("old:10809", ""));
        assert_eq!(parse("nbd://[::1]:9//a%20b").unwrap(), tcp("[::1]:9", "/a b"));
        let unix = (Endpoint::Unix("/run/a+b c".into()), "disk".to_owned());
        assert_eq!(parse("nbd+unix:///disk?socket=/run/a+b%20c").unwrap(), unix);
        for bad in ["nbd:///a", "nbds://a", "nbd://me@a", "nbd://a?tls=1", "nbd+unix:///?socket=here", "nbd+vsock://3"]
        {
            assert!(is_uri(bad) && matches!(parse(bad), Err(Error::Invalid(_))), "{bad}");
        }
        assert!(!is_uri("nbd/x://disk.raw") && !is_uri("disk.raw"));
    }
}
