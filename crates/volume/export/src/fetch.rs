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
use tokio::sync::oneshot;

/// A filler that takes longer may be frozen, and have a successor.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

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
        loop {
            let before = answer_count();
            if let Ok(frame) = timeout(ANSWER_TIME_MAX, &mut answer).await {
                return frame.ok();
            }
            if answer_count() == before {
                self.open.borrow_mut().retain(|_, connection| connection.link != link);
                self.links.0.close(link);
                return None;
            }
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
    fillers: RefCell<BTreeMap<LayerId, (Server, Weak<Filler>)>>,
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

    /// Passes the reads that name the ticket of `server` on to `filler`, for as long as that exists.
    pub fn serve(&self, layer: LayerId, server: Server, filler: &Rc<Filler>) {
        let mut fillers = self.fillers.borrow_mut();
        fillers.retain(|_, (_, filler)| filler.strong_count() > 0);
        fillers.insert(layer, (server, Rc::downgrade(filler)));
    }

    async fn answer(&self, link: LinkId, frame: Frame) {
        let Ok(FetchRequest { layer, ticket, action }) = cairn_wire::decode("fetch", &frame.prefix) else {
            return self.links.0.close(link);
        };
        let filler = self.fillers.borrow().get(&layer).filter(|it| it.0.ticket == ticket).and_then(|it| it.1.upgrade());
        let outcome = match (filler, Action::decode(action, Buf::default(), false, FRAME_PAYLOAD_MAX)) {
            (Some(filler), Some(Action::Block(op))) => filler.answer(op).await.map(Output::Block).map_err(Into::into),
            _ => Err(UnitError::Unavailable("this process does not fill that layer".to_owned())),
        };
        let (answer, pieces) = ForwardAnswer::encode(outcome);
        let (answer, payload) = answer.seal(&pieces);
        self.links.0.send(link, frame.id, &answer, payload);
    }
}
