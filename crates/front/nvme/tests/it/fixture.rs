//! A server on a thread of its own, with one subsystem whose namespace 1 is in memory.

#![expect(clippy::disallowed_methods, reason = "the server has its own thread, and tests wait for it")]

use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp, BlockReply, BlockResult};
use cairn_nvme::initiator::{Error, Host, Options, Queue};
use cairn_nvme::proto::Status;
use cairn_nvme::{Access, NamespaceSettings, Server, ServerConfig};
use cairn_target::LocalUnit;
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

pub const NQN: &str = "nqn.2014-08.org.example:disks";
pub const SIZE: usize = 8 << 20;

#[derive(Default)]
pub struct Memory {
    pub bytes: RefCell<Vec<u8>>,
    /// Each operation that was carried out, in a word.
    pub log: RefCell<Vec<&'static str>>,
    /// Operations wait for [`Memory::release`].
    pub holds: Cell<bool>,
    pub held: RefCell<Vec<(BlockOp, BlockDone)>>,
    pub failure: RefCell<Option<BlockError>>,
}

impl Memory {
    pub fn release(&self) {
        self.holds.set(false);
        self.held.take().into_iter().for_each(|(op, done)| done(self.apply(op)));
    }

    fn apply(&self, op: BlockOp) -> BlockResult {
        if let Some(error) = self.failure.take() {
            return Err(error);
        }
        let mut bytes = self.bytes.borrow_mut();
        let range = |offset: u64, len: usize| offset as usize..offset as usize + len;
        let (word, offset, data) = match op {
            BlockOp::Read { offset, len } => {
                let pieces = bytes[range(offset, len as usize)].chunks(100_000);
                return Ok(BlockReply::Data(pieces.map(Buf::copy_from).collect()));
            }
            BlockOp::CompareAndWrite { offset, compare, .. } if bytes[range(offset, compare.len())] != *compare => {
                return Err(BlockError::Miscompare { offset: 0 });
            }
            BlockOp::CompareAndWrite { offset, data, .. } => ("swap", offset, data),
            BlockOp::Write { offset, data, fua } => (if fua { "fua" } else { "write" }, offset, data),
            BlockOp::WriteZeroes { offset, len, .. } => ("zeroes", offset, Buf::zeroed(len as usize)),
            BlockOp::Discard { offset, len } => ("discard", offset, Buf::zeroed(len as usize)),
            BlockOp::Flush => ("flush", 0, Buf::default()),
            other => panic!("unexpected {other:?}"),
        };
        bytes[range(offset, data.len())].copy_from_slice(&data);
        self.log.borrow_mut().push(word);
        Ok(BlockReply::Done)
    }
}

impl BlockDevice for Memory {
    fn size(&self) -> u64 {
        self.bytes.borrow().len() as u64
    }

    fn read_only(&self) -> bool {
        false
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        if self.holds.get() { self.held.borrow_mut().push((op, done)) } else { done(self.apply(op)) }
    }
}

/// What a test can reach on the server's thread.
pub struct Inside {
    pub server: Server,
    pub memory: Rc<Memory>,
    pub unit: Rc<LocalUnit>,
}

type Job = Box<dyn FnOnce(&Inside) + Send>;

pub struct Target {
    pub address: SocketAddr,
    jobs: mpsc::UnboundedSender<Job>,
}

impl Target {
    pub fn start() -> Self {
        Self::with(ServerConfig::default())
    }

    pub fn with(config: ServerConfig) -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let (jobs, mut inbox) = mpsc::unbounded_channel::<Job>();
        let serve = async move || {
            let memory = Rc::new(Memory { bytes: RefCell::new(vec![0; SIZE]), ..Memory::default() });
            let server = Server::new(config);
            let unit = Rc::new(LocalUnit::new(memory.clone(), [7; 16], 1));
            server.set_subsystem(NQN, "serial", &Access::Loopback);
            server.attach(NQN, NamespaceSettings { id: 1, block_size: 512, read_only: false }, unit.clone());
            server.set_online(NQN, true);
            tokio::task::spawn_local(server.clone().serve(tokio::net::TcpListener::from_std(listener).unwrap()));
            let inside = Inside { server, memory, unit };
            while let Some(job) = inbox.recv().await {
                job(&inside);
            }
            inside.server.shutdown(Duration::ZERO).await;
        };
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            tokio::task::LocalSet::new().block_on(&runtime, serve());
        });
        Self { address, jobs }
    }

    /// Runs `job` on the server's thread.
    pub fn inside<T: Send + 'static>(&self, job: impl FnOnce(&Inside) -> T + Send + 'static) -> T {
        let (sender, outcome) = std::sync::mpsc::channel();
        assert!(self.jobs.send(Box::new(move |inside| drop(sender.send(job(inside))))).is_ok(), "the server runs");
        outcome.recv().unwrap()
    }

    pub fn wait_until(&self, condition: fn(&Inside) -> bool) {
        let begun = Instant::now();
        while !self.inside(condition) {
            assert!(begun.elapsed() < Duration::from_secs(120), "the server hangs");
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    pub fn log(&self) -> Vec<&'static str> {
        self.inside(|it| it.memory.log.take())
    }

    pub fn options(&self, host: u8) -> Options {
        Options::new(self.address, NQN, host)
    }

    /// A controller with one I/O queue.
    pub fn connect(&self, host: u8) -> (Host, Queue) {
        let mut host = Host::connect(&self.options(host)).unwrap();
        let queue = host.io_queue().unwrap();
        (host, queue)
    }
}

/// The status of a command; the connection must have survived it.
#[track_caller]
pub fn status<T>(outcome: Result<T, Error>) -> Status {
    match outcome {
        Ok(_) => Status::SUCCESS,
        Err(Error::Status(status)) => status,
        Err(error) => panic!("the connection failed: {error}"),
    }
}

/// Waits until the server closes a queue that has no command outstanding.
#[track_caller]
pub fn assert_closes(queue: &mut Queue) {
    assert_eq!(queue.receive().unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof);
}
