//! The byte streams under links: TCP, or what stands for it in the simulator.

use cairn_env_real::simulated;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

/// A connection whose other end acknowledges nothing for this long has failed.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// A stream of bytes in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// One end of a connection.
pub type Socket = Box<dyn Stream>;

/// Makes a connection notice the loss of its other end.
pub(crate) fn tune(socket: &TcpStream) -> io::Result<()> {
    let options = socket2::SockRef::from(socket);
    let probe = SILENCE_MAX / 4;
    options.set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(probe).with_interval(probe))?;
    options.set_tcp_user_timeout(Some(SILENCE_MAX))?;
    socket.set_nodelay(true)
}

pub(crate) async fn connect(address: &str) -> io::Result<Socket> {
    if let Some(connected) = simulated::host().map(|host| host.connect(address)) {
        return Ok(Box::new(connected.await.map_err(io::Error::other)??));
    }
    let socket = TcpStream::connect(address).await?;
    tune(&socket).map(|()| Box::new(socket) as _)
}

pub enum Listener {
    Tcp(TcpListener),
    Simulated(mpsc::UnboundedReceiver<DuplexStream>),
}

impl Listener {
    /// The next connection, and where it comes from. It is safe to cancel.
    pub async fn accept(&mut self) -> io::Result<(Socket, String)> {
        match self {
            Self::Tcp(listener) => {
                let (socket, from) = listener.accept().await?;
                tune(&socket).map(|()| (Box::new(socket) as _, from.to_string()))
            }
            Self::Simulated(arrived) => {
                Ok((Box::new(arrived.recv().await.ok_or(io::ErrorKind::BrokenPipe)?), "the simulator".to_owned()))
            }
        }
    }
}
