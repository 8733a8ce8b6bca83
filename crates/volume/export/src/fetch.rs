//! Carries the reads of an arriving layer from its readers to its filler. Format: `docs/formats/layers.md`.

use crate::links::Links;
use cairn_client::LocalClient;
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockResult};
use cairn_env_real::runtime::{spawn, timeout};
use cairn_forward::UnitError;
use cairn_forward::message::{Action, FetchRequest, ForwardAnswer, Output};
use cairn_layers::arrival::Filler;
use cairn_types::{Duration, LayerId};
use cairn_wire::frame::FRAME_PAYLOAD_MAX;
use cairn_wire::mds::arrivals::Server;
use cairn_wire::{Frame, LinkId, NetEvent};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::{Rc, Weak};
use tokio::sync::{Semaphore, oneshot, watch};

/// A filler that is silent for this long is probed. If it stays so for as long again, it may have a successor.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// The requests for one layer that are at its source, and that are accepted in all. Readers repeat the others.
const RUNNING_MAX: usize = 64;
const ACCEPTED_MAX: usize = 4096;

/// Stops the links when it is dropped.
struct Owned(Links);

impl Drop for Owned {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// The side of a reader. It starts its links at the first read.
#[derive(Default)]
pub(crate) struct Fetcher(OnceCell<Rc<Connections>>);

struct Connections {
    links: Owned,
    open: RefCell<BTreeMap<SocketAddr, Connection>>,
    last_id: Cell<u64>,
}

struct Connection {
    link: LinkId,
    is_up: bool,
    /// Counts the answers, so that a slow read is told from a silent filler.
    answer_count: u64,
    waiting: BTreeMap<u64, (FetchRequest, oneshot::Sender<Frame>)>,
}

impl Fetcher {
    fn connections(&self, client: &LocalClient) -> io::Result<&Connections> {
        if let Some(connections) = self.0.get() {
            return Ok(connections);
        }
        let links = Owned(Links::without_listener(client)?);
        let connections =
            self.0.get_or_init(|| Rc::new(Connections { links, open: RefCell::default(), last_id: Cell::new(0) }));
        let weak = Rc::downgrade(connections);
        connections.links.0.on_event(move |event| {
            if let Some(connections) = weak.upgrade() {
                connections.handle(event);
            }
        });
        Ok(connections)
    }

    pub async fn fetch(&self, client: &LocalClient, server: Server, layer: LayerId, op: BlockOp) -> BlockResult {
        let connections = self.connections(client).map_err(|error| BlockError::Other(error.to_string()))?;
        let (action, _) = Action::Block(op).encode();
        let request = FetchRequest { layer, ticket: server.ticket, action };
        let frame = connections.ask(server.address, request).await.ok_or(BlockError::Closed)?;
        let answer = cairn_wire::decode::<ForwardAnswer>("answer", &frame.prefix).ok();
        let answer = answer.filter(|answer| answer.is_intact(&frame.payload)).ok_or(BlockError::Closed)?;
        match answer.decode(action, frame.payload) {
            Ok(Output::Block(reply)) => Ok(reply),
            Err(UnitError::Block(error)) => Err(error),
            _ => Err(BlockError::Closed),
        }
    }
}

impl Connections {
    /// None when the link ends or is silent.
    async fn ask(&self, address: SocketAddr, request: FetchRequest) -> Option<Frame> {
        let (sender, mut answer) = oneshot::channel();
        let id = self.last_id.replace(self.last_id.get() + 1);
        let link = {
            let mut open = self.open.borrow_mut();
            let connect = || Connection {
                link: self.links.0.connect(address),
                is_up: false,
                answer_count: 0,
                waiting: BTreeMap::new(),
            };
            let connection = open.entry(address).or_insert_with(connect);
            connection.waiting.insert(id, (request, sender));
            if connection.is_up {
                self.links.0.send(connection.link, id, &request, Buf::default());
            }
            connection.link
        };
        let answer_count = || self.open.borrow().get(&address).filter(|it| it.link == link).map(|it| it.answer_count);
        let mut has_probed = false;
        loop {
            let before = answer_count();
            if let Ok(frame) = timeout(SILENCE_MAX, &mut answer).await {
                return frame.ok();
            }
            if answer_count() != before {
                has_probed = false;
            } else if !std::mem::replace(&mut has_probed, true) {
                self.probe(address, request);
            } else {
                self.open.borrow_mut().retain(|_, connection| connection.link != link);
                self.links.0.close(link);
                return None;
            }
        }
    }

    /// Without its ticket a request is refused at once, however slow the source is.
    fn probe(&self, address: SocketAddr, request: FetchRequest) {
        if let Some(connection) = self.open.borrow().get(&address).filter(|connection| connection.is_up) {
            self.links.0.send(connection.link, u64::MAX, &FetchRequest { ticket: [0; 16], ..request }, Buf::default());
        }
    }

    fn handle(&self, event: NetEvent) {
        let mut open = self.open.borrow_mut();
        let Some((&address, connection)) = open.iter_mut().find(|(_, it)| it.link == event.link()) else { return };
        match event {
            NetEvent::Up { link, .. } => {
                connection.is_up = true;
                for (id, (request, _)) in &connection.waiting {
                    self.links.0.send(link, *id, request, Buf::default());
                }
            }
            NetEvent::Frame { frame, .. } => {
                connection.answer_count += 1;
                if let Some((_, waiter)) = connection.waiting.remove(&frame.id) {
                    let _ = waiter.send(frame);
                }
            }
            NetEvent::Down { .. } => drop(open.remove(&address)),
        }
    }
}

/// The side of the fillers of one process.
pub struct Listener {
    links: Owned,
    fillers: RefCell<BTreeMap<LayerId, Rc<Served>>>,
}

/// Each accepted request has a reference to it.
struct Served {
    server: Server,
    filler: Weak<Filler>,
    turns: Semaphore,
    end: watch::Receiver<()>,
}

impl Served {
    /// None when the filler has ended.
    async fn answer(&self, op: BlockOp) -> Option<BlockResult> {
        let mut end = self.end.clone();
        let answer = async {
            let _turn = self.turns.acquire().await.ok()?;
            Some(self.filler.upgrade()?.answer(op).await)
        };
        tokio::select! {
            biased;
            _ = end.changed() => None,
            answer = answer => answer,
        }
    }
}

impl Listener {
    /// Listens on a forwarding port of `ip`.
    ///
    /// # Errors
    /// When none can be bound.
    pub async fn start(client: &LocalClient, ip: IpAddr) -> io::Result<Rc<Self>> {
        let id = u64::from_le_bytes(cairn_env_real::random_bytes());
        let links = Owned(Links::listen_with_rights(client, id, ip).await?);
        let listener = Rc::new(Self { links, fillers: RefCell::default() });
        let weak = Rc::downgrade(&listener);
        listener.links.0.on_event(move |event| {
            if let (NetEvent::Frame { link, frame }, Some(listener)) = (event, weak.upgrade()) {
                spawn(async move { listener.answer(link, frame).await });
            }
        });
        Ok(listener)
    }

    /// Its address, with a new ticket.
    pub fn new_server(&self) -> Server {
        Server { address: self.links.0.addr, ticket: cairn_env_real::random_bytes() }
    }

    /// Passes the reads that name the ticket of `server` on to `filler`, until the result is dropped.
    #[must_use]
    pub fn serve(&self, layer: LayerId, server: Server, filler: &Rc<Filler>) -> watch::Sender<()> {
        let (serving, end) = watch::channel(());
        let mut fillers = self.fillers.borrow_mut();
        fillers.retain(|_, served| served.filler.strong_count() > 0);
        fillers.insert(
            layer,
            Rc::new(Served { server, filler: Rc::downgrade(filler), turns: Semaphore::new(RUNNING_MAX), end }),
        );
        serving
    }

    async fn answer(&self, link: LinkId, frame: Frame) {
        let Ok(FetchRequest { layer, ticket, action }) = cairn_wire::decode("fetch", &frame.prefix) else {
            return self.links.0.close(link);
        };
        let accepts = |served: &&Rc<Served>| served.server.ticket == ticket && Rc::strong_count(served) <= ACCEPTED_MAX;
        let served = self.fillers.borrow().get(&layer).filter(accepts).cloned();
        let outcome = match (served, Action::decode(action, Buf::default(), false, FRAME_PAYLOAD_MAX)) {
            (Some(served), Some(Action::Block(op))) => served.answer(op).await,
            _ => None,
        };
        let outcome = match outcome {
            Some(outcome) => outcome.map(Output::Block).map_err(Into::into),
            None => Err(UnitError::Unavailable("this process does not serve that layer now".to_owned())),
        };
        let (answer, pieces) = ForwardAnswer::encode(outcome);
        let (answer, payload) = answer.seal(&pieces);
        self.links.0.send(link, frame.id, &answer, payload);
    }
}
