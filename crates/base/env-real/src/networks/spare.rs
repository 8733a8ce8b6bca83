//! A link's spare connection: its greeting, and the messages of a move. Format: `docs/formats/wire.md`.

use crate::sys;
use crate::tcp::Stream;
use ring::hmac;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Neither a frame nor a ClientHello begins like this. The digit is the version.
const MAGIC: &[u8; 8] = b"CSPARE01";
/// More than a jumbo frame, so that a network that loses large packets is never moved to.
const GREETING_SIZE: usize = 10_000;
const ID_AT: usize = MAGIC.len();
const NUMBER_AT: usize = ID_AT + size_of::<StreamId>();
const PROOF_AT: usize = NUMBER_AT + size_of::<u64>();
const PADDING_AT: usize = PROOF_AT + 32;
const DIALER: u8 = 1;
const ACCEPTOR: u8 = 2;

const CONNECT_TIME_MAX: Duration = Duration::from_millis(800);
const ANSWER_TIME_MAX: Duration = Duration::from_secs(3);

const MOVE: u8 = b'M';
const PAUSED: u8 = b'P';

pub(super) type StreamId = [u8; 16];

/// Proves that a connection comes from an end of one link.
pub(super) struct StreamKey(hmac::Key);

/// The first message in each direction.
pub(super) struct Greeting(Vec<u8>);

/// The ends of a connection that is to be opened.
#[derive(Clone, Copy)]
pub(super) struct Route {
    /// None leaves it to the routing table.
    pub source: Option<IpAddr>,
    pub target: SocketAddr,
}

impl StreamKey {
    pub fn new(secret: &[u8]) -> Self {
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), MAGIC);
        Self(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    }

    pub fn id(&self) -> StreamId {
        *hmac::sign(&self.0, b"id").as_ref().first_chunk().expect("a tag has 32 bytes")
    }

    fn greeting(&self, sender: u8, number: u64) -> Vec<u8> {
        let proof = hmac::sign(&self.0, &signed_part(sender, number));
        let mut bytes = [MAGIC.as_slice(), &self.id(), &number.to_le_bytes(), proof.as_ref()].concat();
        bytes.resize(GREETING_SIZE, 0);
        bytes
    }

    fn verify(&self, sender: u8, number: u64, greeting: &Greeting) -> io::Result<()> {
        hmac::verify(&self.0, &signed_part(sender, number), &greeting.0[PROOF_AT..PADDING_AT])
            .map_err(|_| io::Error::other("it does not prove the key of its link"))
    }

    /// Checks a dialer's greeting, which must have a number above `last_number`, and returns the answer.
    pub fn answer(&self, greeting: &Greeting, last_number: u64) -> io::Result<Vec<u8>> {
        self.verify(DIALER, greeting.number(), greeting)?;
        if greeting.number() <= last_number {
            return Err(io::Error::other("its link has had a later one"));
        }
        Ok(self.greeting(ACCEPTOR, greeting.number()))
    }
}

fn signed_part(sender: u8, number: u64) -> Vec<u8> {
    [[sender].as_slice(), &number.to_le_bytes()].concat()
}

impl Greeting {
    pub async fn read(socket: &mut TcpStream) -> io::Result<Self> {
        let mut bytes = vec![0; GREETING_SIZE];
        socket.read_exact(&mut bytes).await?;
        Ok(Self(bytes))
    }

    pub fn id(&self) -> StreamId {
        *self.0[ID_AT..].first_chunk().expect("a greeting has a fixed size")
    }

    pub fn number(&self) -> u64 {
        u64::from_le_bytes(*self.0[NUMBER_AT..].first_chunk().expect("a greeting has a fixed size"))
    }
}

/// True for an accepted connection that begins with a greeting. It takes no bytes.
pub(crate) async fn is_spare(socket: &TcpStream) -> bool {
    let mut opening = [0; MAGIC.len()];
    socket.peek(&mut opening).await.is_ok() && opening == *MAGIC
}

pub(super) fn prepare(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    sys::set_keepalive(socket.as_fd())
}

/// Opens the link's spare connection with this number. A missing answer is [`ErrorKind::UnexpectedEof`].
pub(super) async fn dial(route: Route, key: &StreamKey, number: u64) -> io::Result<TcpStream> {
    let socket = super::sockets::socket_for(route.target)?;
    if let Some(source) = route.source {
        // Otherwise a server could not listen on this port meanwhile.
        socket.set_reuseaddr(true)?;
        sys::tcp::choose_port_at_connect(socket.as_fd())?;
        socket.bind(SocketAddr::new(source, 0))?;
    }
    let mut socket = timeout(CONNECT_TIME_MAX, socket.connect(route.target)).await??;
    prepare(&socket)?;
    let greet = async {
        socket.write_all(&key.greeting(DIALER, number)).await?;
        Greeting::read(&mut socket).await
    };
    let answer = timeout(ANSWER_TIME_MAX, greet).await.map_err(|_| ErrorKind::UnexpectedEof)??;
    key.verify(ACCEPTOR, number, &answer)?;
    Ok(socket)
}

/// Waits until the peer asks for a move. It takes no bytes.
pub(super) async fn wait_for_request(spare: &TcpStream) -> io::Result<()> {
    if spare.peek(&mut [0]).await? == 0 { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
}

/// Pauses both ends, and returns how much the peer has received. Either end may begin, or both.
///
/// The stream runs until the peer is heard, so asking over a dead connection costs nothing.
pub(super) async fn negotiate_move(spare: &mut TcpStream, stream: &Stream) -> io::Result<u64> {
    exchange(spare, MOVE).await?;
    stream.pause();
    exchange(spare, PAUSED).await?;
    spare.write_u64_le(stream.drain()).await?;
    spare.read_u64_le().await
}

async fn exchange(spare: &mut TcpStream, message: u8) -> io::Result<()> {
    spare.write_u8(message).await?;
    if spare.read_u8().await? == message { Ok(()) } else { Err(io::Error::other("the peer sent an unknown message")) }
}
