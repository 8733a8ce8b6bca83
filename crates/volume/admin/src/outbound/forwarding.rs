//! Plain HTTP through a proxy (RFC 9112, section 3.2.2).
//!
//! `ureq` asks for a tunnel to every server, and proxies commonly allow one only to port 443.

use std::io::Write;
use std::sync::Arc;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, Either, NextTimeout, TcpConnector, Transport, TransportAdapter,
};
use ureq::{Proxy, ProxyProtocol};

/// Connects to the proxy for an `http` URL, and leaves all else to the connector that it holds.
#[derive(Debug)]
pub(super) struct ForwardingConnector<C>(pub C);

impl<C: Connector> Connector for ForwardingConnector<C> {
    type Out = Either<C::Out, Forwarded>;

    fn connect(&self, details: &ConnectionDetails<'_>, _: Option<()>) -> Result<Option<Self::Out>, ureq::Error> {
        let forwards = |proxy: &&Proxy| {
            proxy.protocol() == ProxyProtocol::Http && !details.needs_tls() && !proxy.is_no_proxy(details.uri)
        };
        let Some(proxy) = details.config.proxy().filter(forwards) else {
            return Ok(self.0.connect(details, None)?.map(Either::A));
        };
        let to_proxy = ConnectionDetails {
            uri: proxy.uri(),
            addrs: details.resolver.resolve(proxy.uri(), details.config, details.timeout)?,
            current_time: Arc::clone(&details.current_time),
            run_connector: Arc::clone(&details.run_connector),
            register_shutdown: Arc::clone(&details.register_shutdown),
            ..*details
        };
        let Some(socket) = TcpConnector::default().connect(&to_proxy, None::<()>)? else { return Ok(None) };
        let port = details.uri.port_u16().map(|port| format!(":{port}")).unwrap_or_default();
        let authorization = proxy.username().map(|user| {
            let credentials = format!("{user}:{}", proxy.password().unwrap_or_default());
            format!("proxy-authorization: Basic {}\r\n", base64_simd::STANDARD.encode_to_string(credentials))
        });
        Ok(Some(Either::B(Forwarded {
            socket: TransportAdapter::new(socket.boxed(), Arc::clone(&details.current_time)),
            origin: format!("http://{}{port}", details.uri.host().unwrap_or_default()),
            authorization: authorization.unwrap_or_default(),
            is_in_request: false,
        })))
    }
}

/// A connection to a proxy, for the requests to one server.
pub(super) struct Forwarded {
    socket: TransportAdapter,
    origin: String,
    /// A header line, or nothing.
    authorization: String,
    /// No request waits for `100 Continue`, so each ends where its response is awaited.
    is_in_request: bool,
}

impl std::fmt::Debug for Forwarded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Forwarded").finish_non_exhaustive()
    }
}

impl Transport for Forwarded {
    fn buffers(&mut self) -> &mut dyn Buffers {
        self.socket.get_mut().buffers()
    }

    fn transmit_output(&mut self, size: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        if std::mem::replace(&mut self.is_in_request, true) {
            return self.socket.get_mut().transmit_output(size, timeout);
        }
        // `ureq` writes a line whole or not at all.
        let start = &self.socket.get_mut().buffers().output()[..size];
        let after = |wanted: u8| start.iter().position(|byte| *byte == wanted).map(|index| index + 1);
        let (path, headers) = after(b' ').zip(after(b'\n')).ok_or(ureq::Error::ConnectionFailed)?;
        let origin = self.origin.as_bytes();
        let authorization = self.authorization.as_bytes();
        let bytes = [&start[..path], origin, &start[path..headers], authorization, &start[headers..]].concat();
        self.socket.set_timeout(timeout);
        Ok(self.socket.write_all(&bytes)?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        self.is_in_request = false;
        self.socket.get_mut().await_input(timeout)
    }

    fn is_open(&mut self) -> bool {
        self.socket.get_mut().is_open()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};

    #[test]
    fn each_request_on_a_connection_names_its_server_and_carries_the_password() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = ureq::Proxy::new(&format!("http://ann:p%40ss@{}", listener.local_addr().unwrap())).unwrap();
        let serve = move || {
            let mut stream = BufReader::new(listener.accept().unwrap().0);
            [(); 2].map(|()| {
                let head =
                    Vec::from_iter((&mut stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()));
                let mut body = vec![0; 300_000];
                stream.read_exact(&mut body).unwrap();
                stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").unwrap();
                (head, body)
            })
        };
        let server = blocking::unblock(serve);
        let body = b"GET / \n\r\nx".repeat(30_000);
        let agent = super::super::agent("nas.invalid", None, |config| config.proxy(Some(proxy)));
        for _ in 0..2 {
            let mut response = agent.put("http://nas.invalid:9000/b/k?x=1").send(&body[..]).unwrap();
            assert_eq!(response.body_mut().read_to_string().unwrap(), "ok");
        }
        for (head, received) in cairn_env_real::block_on_local(server).unwrap() {
            assert_eq!(head[0], "PUT http://nas.invalid:9000/b/k?x=1 HTTP/1.1");
            assert_eq!(head[1], "proxy-authorization: Basic YW5uOnBAc3M=");
            assert!(received == body);
        }
    }
}
