//! What clusters and commands say to a multi-system manager. Format: `docs/formats/mirror.md`.

use crate::net::link::{IfBusy, Link, Reader, Writer};
use crate::net::message::{CommandOutput, Failure};
use crate::net::socket::Socket;
use crate::net::socket::Stream;
use crate::net::tls::{Key, sha256};
use crate::site::unavailable;
use cairn_env::Buf;
use cairn_env_real::runtime::timeout;
use cairn_macros::boxed;
use cairn_mirror::{Report, Verdict};
use cairn_records::users::Role;
use cairn_service::operation::{Error, Result};
use cairn_types::hex::encode as hex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use utoipa::ToSchema;

/// The version of this protocol. It does not follow the release, since one manager serves clusters of several.
pub const VERSION: &str = "msm-1";
/// The application protocol (RFC 7301) by which a manager tells these connections from those of browsers.
pub const ALPN: &[u8] = b"cairn-bridge/msm-1";
const TOKEN_PREFIX: &str = "cairn-msm-";
/// Largest header of a request, and of a reply.
const REQUEST_SIZE_MAX: usize = 256 << 10;
const REPLY_SIZE_MAX: usize = 16 << 20;
/// Largest payload of a frame in a tunnel.
pub const PIECE_SIZE_MAX: usize = 64 << 10;

/// A secret of a manager, with the fingerprint of its key.
#[derive(Clone, PartialEq, Eq)]
pub struct ManagerToken {
    /// The SHA-256 of the manager's public key.
    pub fingerprint: String,
    /// 256 random bits in hexadecimal.
    pub secret: String,
}

impl ManagerToken {
    /// A new token of the manager with this fingerprint.
    pub fn generate(fingerprint: &str) -> Self {
        Self { fingerprint: fingerprint.to_owned(), secret: hex(&cairn_env_real::random_bytes::<32>()) }
    }

    /// Parses the output of [`ManagerToken::text`].
    pub fn parse(text: &str) -> Result<Self> {
        let is_whole = |part: &str| part.len() == 64 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
        match text.trim().strip_prefix(TOKEN_PREFIX).and_then(|rest| rest.split_once('-')) {
            Some((fingerprint, secret)) if is_whole(fingerprint) && is_whole(secret) => {
                Ok(Self { fingerprint: fingerprint.to_owned(), secret: secret.to_owned() })
            }
            _ => Err(Error::Invalid("this is not a whole token of a multi-system manager".to_owned())),
        }
    }

    /// The token as users copy it.
    pub fn text(&self) -> String {
        format!("{TOKEN_PREFIX}{}-{}", self.fingerprint, self.secret)
    }

    /// What a manager stores of a secret.
    pub fn digest(secret: &str) -> String {
        sha256(secret.as_bytes())
    }
}

/// The key pair of a manager.
pub struct ManagerKey(Key);

impl ManagerKey {
    /// A new private key, as text.
    pub fn generate() -> String {
        Key::generate()
    }

    /// Reads a private key.
    pub fn parse(text: &str) -> Result<Self> {
        Key::parse(text, VERSION).map(Self)
    }

    /// The SHA-256 of the public key.
    pub fn fingerprint(&self) -> String {
        self.0.fingerprint()
    }

    /// The TLS settings for connections with [`ALPN`].
    pub fn server_config(&self) -> Arc<rustls::ServerConfig> {
        Arc::clone(self.0.acceptor().config())
    }
}

/// The report of one side of a mirror.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PairReport {
    /// The id of the pair.
    pub pair: String,
    /// The name of the volume, for the log.
    pub volume: String,
    /// The fingerprint of the other side's cluster.
    pub peer: String,
    /// The state of this side.
    pub report: Report,
    /// Adjacent reports with the same value get one decision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

/// A request to a manager.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManagerRequest {
    /// Registers the cluster whose key the connection has proven.
    Register { secret: String, name: String, cluster_id: String },
    /// Ends the registration of the calling cluster.
    Unregister,
    /// Reports to the witness. Only the bridge does so regularly, and it measures the round trip.
    Witness { reports: Vec<PairReport>, is_bridge: bool, round_trip_us: Option<u64> },
    /// The connection then carries [`Up`] and [`Down`].
    Tunnel,
    /// A question of a registered cluster, or with `secret` of a user.
    Ask { secret: Option<String>, question: Question },
}

/// What users ask of a manager. A cluster may ask the first two.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Question {
    Overview,
    WitnessLog,
    Command { cluster: String, words: Vec<String> },
    Users,
    CreateUser { name: String, role: Role },
    DeleteUser { name: String },
    Forget { cluster: String },
}

/// The answer to a [`ManagerRequest`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManagerReply {
    Done,
    Registered { group: String },
    Verdicts(Vec<Verdict>),
    Overview(ManagerOverview),
    WitnessLog(Vec<WitnessEvent>),
    Output(CommandOutput),
    Users(Vec<(String, Role)>),
    Token(String),
}

/// What a manager sends through a tunnel to a management service.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Down {
    /// Does something for a user of the manager. The payload is the body of the request.
    Call { id: u64, user: String, role: Role, call: Call },
    /// Nobody waits for the rest of a response.
    Cancel { id: u64 },
}

/// What a user of the manager does in a cluster.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    /// A request to its REST API.
    Http { method: String, path: String, headers: Vec<(String, String)> },
    /// A `cairn` command. The response is a [`CommandOutput`] or a problem.
    Command { words: Vec<String> },
}

/// What a management service sends through its tunnel.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Up {
    /// The state of its cluster.
    Summary(ClusterSummary),
    /// The start of a response.
    Head {
        id: u64,
        status: u16,
        content_type: Option<String>,
    },
    /// The payload is a piece of its body.
    Data {
        id: u64,
    },
    End {
        id: u64,
    },
}

/// The state of a cluster, as it reports it to its manager.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ClusterSummary {
    /// `healthy`, `degraded`, `failed` or `unknown`.
    pub health: String,
    /// Raw bytes of all chunk servers.
    pub capacity: u64,
    /// Raw bytes in use.
    pub used: u64,
    /// Number of volumes.
    pub volumes: u64,
    /// Mean latency of reads in the last second, in microseconds.
    pub read_latency_us: Option<f64>,
    /// The same for writes.
    pub write_latency_us: Option<f64>,
    /// Number of active alerts.
    pub alert_count: u64,
    /// The summaries of the most severe ones.
    pub alerts: Vec<String>,
    /// Its sides of replications. The overview has them under `pairs` instead.
    pub sides: Vec<PairSide>,
}

/// One side of a replication, as its cluster reports it.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PairSide {
    /// The cluster.
    pub cluster: String,
    /// The name of the volume there.
    pub volume: String,
    /// Its id in all clusters.
    pub global_id: String,
    /// `sync` or `async`.
    pub mode: String,
    /// `primary`, `secondary` or `replica`.
    pub role: String,
    /// The other cluster, as this one names it.
    pub peer: String,
    /// As in `cairn replication list`, or `unknown` while the cluster does not report.
    pub state: String,
    /// True when the secondary would take over by itself.
    pub automatic_failover: bool,
}

/// A replicated volume.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ManagedPair {
    /// Its id in all clusters.
    pub global_id: String,
    /// What each cluster reports, primaries first.
    pub sides: Vec<PairSide>,
}

/// A registered cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ManagedCluster {
    /// Its name.
    pub name: String,
    /// Its id.
    pub cluster_id: String,
    /// True while a management service of it reports.
    pub connected: bool,
    /// When one last did, in nanoseconds since 1970.
    pub seen_ns: Option<u64>,
    /// True while its bridge reports to the witness.
    pub witness_connected: bool,
    /// The time that such a report takes there and back, in microseconds.
    pub witness_round_trip_us: Option<u64>,
    /// Its last report.
    pub summary: Option<ClusterSummary>,
}

/// All that a manager knows.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ManagerOverview {
    /// The name of its group of clusters.
    pub group: String,
    /// The registered clusters, by name.
    pub clusters: Vec<ManagedCluster>,
    /// The replicated volumes.
    pub pairs: Vec<ManagedPair>,
}

/// A line of the witness's log.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct WitnessEvent {
    /// Rises with each line.
    pub id: u64,
    /// Nanoseconds since 1970.
    pub time_ns: u64,
    /// What has happened.
    pub text: String,
}

/// The receiving half of a [`Connection`].
pub struct Receiver(Reader);

impl Receiver {
    /// The next request or frame of a tunnel. After a cancellation the connection is unusable.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<(T, Buf)> {
        self.0.read((REQUEST_SIZE_MAX, PIECE_SIZE_MAX)).await
    }
}

/// The sending half of a [`Connection`].
pub struct Sender(Writer);

impl Sender {
    pub async fn send(&mut self, header: &impl Serialize, payload: &[Buf]) -> Result<()> {
        self.0.write(header, payload).await?;
        self.0.flush().await
    }

    #[boxed]
    pub async fn answer(&mut self, outcome: Result<ManagerReply>) -> Result<()> {
        self.0.send(&outcome.map_err(|error| Failure::of(&error))).await
    }
}

pub const WRONG_TOKEN: &str = "the token is of another manager";

/// A connection to a manager. It is a link as between bridges.
pub struct Connection {
    pub receiver: Receiver,
    pub sender: Sender,
}

impl Connection {
    fn over(link: Link) -> Self {
        Self { receiver: Receiver(link.reader), sender: Sender(link.writer) }
    }

    /// `mismatch` is the reason that is given if the manager has another key.
    #[boxed]
    pub async fn open(key: &Key, address: &str, fingerprint: &str, mismatch: &str) -> Result<Self> {
        let link = Link::dial(key, fingerprint, &[address.to_owned()], IfBusy::Fail, mismatch).await;
        link.map(Self::over).map_err(|why| unavailable(format!("the multi-system manager is unreachable ({why})")))
    }

    /// Connects with a key of its own, as a user does.
    pub async fn as_user(address: &str, token: &ManagerToken) -> Result<Self> {
        Self::open(&Key::parse(&Key::generate(), VERSION)?, address, &token.fingerprint, WRONG_TOKEN).await
    }

    /// Makes an accepted socket notice the loss of its other end.
    pub fn tune(socket: &TcpStream) -> std::io::Result<()> {
        crate::net::socket::tune(socket)
    }

    /// The manager's end, and the fingerprint of the key that the client has proven.
    pub fn accepted(stream: tokio_rustls::server::TlsStream<impl Stream + 'static>) -> Result<(Self, String)> {
        Link::accepted(stream).map(|(link, fingerprint)| (Self::over(link), fingerprint))
    }

    /// The same for a connection that has yet to make its handshake.
    #[boxed]
    pub async fn accept(key: &ManagerKey, socket: Socket) -> Result<(Self, String)> {
        Link::accept(&key.0.acceptor(), socket).await.map(|(link, fingerprint)| (Self::over(link), fingerprint))
    }

    /// Sends a request and waits for its answer.
    #[boxed]
    pub async fn call(&mut self, request: &ManagerRequest, limit: Duration) -> Result<ManagerReply> {
        let answered = async {
            self.sender.0.send(request).await?;
            self.receiver.0.read::<Result<ManagerReply, Failure>>((REPLY_SIZE_MAX, 0)).await
        };
        let late = |_| unavailable(format!("the multi-system manager has not answered within {} s", limit.as_secs()));
        let (reply, _) = timeout(limit, answered).await.map_err(late)??;
        reply.map_err(|failure| failure.into_error("the manager: "))
    }
}
