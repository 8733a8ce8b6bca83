//! What stands for TCP between bridges: byte streams over the world's connections. TLS runs on them as it is.

use cairn_env::Buf;
use cairn_env_real::runtime;
use cairn_env_real::simulated::Driven;
use cairn_wire::{Effects, Event, FrameKind, LinkId, NetEffect, NetEvent, Now, Process};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::rc::Rc;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::{mpsc, oneshot};

const BUFFER_SIZE: usize = 16 << 10;

/// The streams of one process.
#[derive(Default)]
pub(super) struct Streams {
    effects: RefCell<Vec<NetEffect>>,
    last_link: Cell<u64>,
    connecting: RefCell<BTreeMap<LinkId, oneshot::Sender<io::Result<DuplexStream>>>>,
    open: RefCell<BTreeMap<LinkId, mpsc::UnboundedSender<Buf>>>,
    listener: RefCell<Option<mpsc::UnboundedSender<DuplexStream>>>,
}

impl Streams {
    pub fn listen(&self) -> mpsc::UnboundedReceiver<DuplexStream> {
        let (sender, arrived) = mpsc::unbounded_channel();
        self.listener.replace(Some(sender));
        arrived
    }

    pub fn connect(&self, address: &str) -> oneshot::Receiver<io::Result<DuplexStream>> {
        let (sender, connected) = oneshot::channel();
        self.last_link.set(self.last_link.get() + 1);
        let link = LinkId(self.last_link.get());
        let addr = address.parse().expect("the simulator has no names");
        self.connecting.borrow_mut().insert(link, sender);
        self.effects.borrow_mut().push(NetEffect::Connect { link, addr });
        connected
    }

    pub fn reset(&self) {
        drop((self.effects.take(), self.connecting.take(), self.open.take(), self.listener.take()));
    }

    /// An empty frame says that the sender has closed its end.
    fn send(&self, link: LinkId, bytes: &[u8]) {
        let payload = if bytes.is_empty() { Vec::new() } else { vec![Buf::copy_from(bytes)] };
        let send = NetEffect::Send {
            link,
            kind: FrameKind::Forward,
            id: 0,
            prefix: Default::default(),
            payload: payload.into(),
        };
        self.effects.borrow_mut().push(send);
    }

    fn up(self: &Rc<Self>, link: LinkId) {
        let (theirs, ours) = tokio::io::duplex(BUFFER_SIZE);
        let (sender, mut arrived) = mpsc::unbounded_channel::<Buf>();
        match self.connecting.borrow_mut().remove(&link) {
            Some(connected) => drop(connected.send(Ok(theirs))),
            None => drop(self.listener.borrow().as_ref().map(|listener| listener.send(theirs))),
        }
        self.open.borrow_mut().insert(link, sender);
        let this = Rc::clone(self);
        let (mut reader, mut writer) = tokio::io::split(ours);
        runtime::spawn(async move {
            let mut buffer = vec![0; BUFFER_SIZE];
            let sending = async {
                while let Ok(count @ 1..) = reader.read(&mut buffer).await {
                    this.send(link, &buffer[..count]);
                }
                this.send(link, &[]);
            };
            let receiving = async {
                while let Some(bytes) = arrived.recv().await
                    && writer.write_all(&bytes).await.is_ok()
                {}
            };
            futures::future::select(std::pin::pin!(sending), std::pin::pin!(receiving)).await;
        });
    }
}

/// The process of the world that carries the streams.
pub(super) struct Endpoint(pub Rc<Streams>);

impl Process for Endpoint {
    fn step(&mut self, _: Now, event: Event, out: &mut Effects) {
        let streams = &self.0;
        match event {
            Event::Net(NetEvent::Up { link, .. }) => streams.up(link),
            Event::Net(NetEvent::Frame { link, frame }) => {
                let is_taken =
                    |open: &mpsc::UnboundedSender<Buf>| !frame.payload.is_empty() && open.send(frame.payload).is_ok();
                if !streams.open.borrow().get(&link).is_some_and(is_taken) {
                    streams.open.borrow_mut().remove(&link);
                    streams.effects.borrow_mut().push(NetEffect::Close { link });
                }
            }
            Event::Net(NetEvent::Down { link, reason }) => {
                streams.open.borrow_mut().remove(&link);
                if let Some(connected) = streams.connecting.borrow_mut().remove(&link) {
                    let _ = connected.send(Err(io::Error::new(ErrorKind::ConnectionRefused, reason.to_string())));
                }
            }
            _ => {}
        }
        out.net.append(&mut streams.effects.borrow_mut());
    }
}

impl Driven for Endpoint {
    fn take_turn(&self) -> bool {
        !self.0.effects.borrow().is_empty()
    }
}
