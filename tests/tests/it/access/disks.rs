//! One interface to the clients of all front ends. They repeat only what the initiators of their protocol repeat.

use crate::iscsi::initiator::{Initiator, Reply};
use crate::vhost::Driver;
use cairn_nvme::initiator::{Host, Options, Queue};
use cairn_nvme::proto::Command;
use cairn_nvme::proto::command::{nvm, u64_at};
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{HANGS, poll};
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

pub const BLOCK: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathState {
    Optimized,
    NonOptimized,
    Unavailable,
}

/// The states in the order of their codes, in both ALUA and ANA.
fn path_state(code: u8, codes: [u8; 3]) -> Option<PathState> {
    let states = [PathState::Optimized, PathState::NonOptimized, PathState::Unavailable];
    Some(states[codes.iter().position(|it| *it == code)?])
}

pub trait Disk {
    fn read(&mut self, offset: u64) -> io::Result<Vec<u8>>;
    fn write(&mut self, offset: u64, data: &[u8; BLOCK]) -> io::Result<()>;
    fn flush(&mut self) -> io::Result<()>;
    fn size(&mut self) -> u64;
    /// None in a protocol without paths.
    fn path_state(&mut self) -> Option<PathState> {
        None
    }
}

pub struct Nbd<F> {
    client: NbdClient,
    connect: F,
}

impl<F: Fn() -> io::Result<NbdClient>> Nbd<F> {
    pub fn new(connect: F) -> Option<Self> {
        Some(Self { client: connect().ok()?, connect })
    }
}

impl<F: Fn() -> io::Result<NbdClient>> Disk for Nbd<F> {
    fn read(&mut self, offset: u64) -> io::Result<Vec<u8>> {
        let mut data = vec![0xee; BLOCK];
        self.client.read_at(&mut data, offset).map(|()| data)
    }

    fn write(&mut self, offset: u64, data: &[u8; BLOCK]) -> io::Result<()> {
        self.client.write_at(data, offset)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.client.flush()
    }

    /// Only a new connection learns it.
    fn size(&mut self) -> u64 {
        (self.connect)().expect("connect again").size
    }
}

pub struct Lun {
    initiator: Option<Initiator>,
    runtime: tokio::runtime::Runtime,
    address: SocketAddr,
    iqn: String,
}

impl Lun {
    pub fn new(address: SocketAddr, iqn: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        Self { initiator: None, runtime, address, iqn: iqn.to_owned() }
    }

    /// An idle initiator answers no pings, so it may have to log in again.
    fn command(&mut self, cdb: &[u8], data: &[u8]) -> io::Result<Vec<u8>> {
        poll(&format!("{} answers", self.iqn), HANGS, || {
            let attempt = async {
                let mut initiator = match self.initiator.take() {
                    Some(initiator) => initiator,
                    None => Initiator::log_in(self.address, "iqn.host", &self.iqn).await.ok()?,
                };
                initiator.submit(1, cdb, data).await;
                let reply = initiator.try_reply().await?;
                self.initiator = Some(initiator);
                Some(reply)
            };
            match self.runtime.block_on(async { tokio::time::timeout(HANGS, attempt).await }).expect("a reply")? {
                Reply::Good(data) => Some(Ok(data)),
                Reply::Sense(sense) if matches!(sense >> 16, 0x6 | 0xb) || sense >> 8 == 0x2_04 => None,
                other => Some(Err(io::Error::other(format!("{other:x?}")))),
            }
        })
    }

    fn transfer(&mut self, opcode: u8, offset: u64, data: &[u8]) -> io::Result<Vec<u8>> {
        let [a, b, c, d] = ((offset / 512) as u32).to_be_bytes();
        self.command(&[opcode, 0, a, b, c, d, 0, 0, (BLOCK / 512) as u8], data)
    }
}

impl Disk for Lun {
    fn read(&mut self, offset: u64) -> io::Result<Vec<u8>> {
        self.transfer(0x28, offset, &[])
    }

    fn write(&mut self, offset: u64, data: &[u8; BLOCK]) -> io::Result<()> {
        self.transfer(0x2a, offset, data).map(drop)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.command(&[0x35], &[]).map(drop)
    }

    fn size(&mut self) -> u64 {
        let capacity = self.command(&[0x25], &[]).expect("READ CAPACITY");
        (u64::from(u32::from_be_bytes(capacity[..4].try_into().expect("4 bytes"))) + 1) * 512
    }

    fn path_state(&mut self) -> Option<PathState> {
        let names = self.command(&[0x12, 1, 0x83, 1, 0], &[]).expect("INQUIRY");
        let groups = self.command(&[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 1], &[]).expect("REPORT TARGET PORT GROUPS");
        path_state(crate::iscsi::own_state(&names, &groups), [0, 1, 3])
    }
}

pub struct Namespace {
    queue: Queue,
    host: Host,
}

impl Namespace {
    pub fn connect(address: SocketAddr, nqn: &str) -> Option<Self> {
        let mut host = Host::connect(&Options::new(address, nqn, 1)).ok()?;
        let queue = host.io_queue().ok()?;
        (host.namespaces().ok()? == [1]).then_some(Self { queue, host })
    }
}

impl Disk for Namespace {
    fn read(&mut self, offset: u64) -> io::Result<Vec<u8>> {
        crate::nvme::retried(|| self.queue.read(1, offset, BLOCK)).map_err(io::Error::other)
    }

    fn write(&mut self, offset: u64, data: &[u8; BLOCK]) -> io::Result<()> {
        crate::nvme::retried(|| self.queue.write(1, offset, data)).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        crate::nvme::retried(|| self.queue.call(Command::new(nvm::FLUSH, 1), &[], 0))
            .map(drop)
            .map_err(io::Error::other)
    }

    fn size(&mut self) -> u64 {
        u64_at(&self.host.identify(0, 1).expect("identify"), 0) * 512
    }

    fn path_state(&mut self) -> Option<PathState> {
        path_state(self.host.log(0x0c, 4096).expect("the ANA log")[32], [1, 2, 3])
    }
}

fn outcome(code: i32) -> io::Result<()> {
    if code == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(-code)) }
}

impl Disk for Driver {
    fn read(&mut self, offset: u64) -> io::Result<Vec<u8>> {
        Driver::read(self, offset as usize, BLOCK).map_err(|code| io::Error::from_raw_os_error(-code))
    }

    fn write(&mut self, offset: u64, data: &[u8; BLOCK]) -> io::Result<()> {
        outcome(self.write_with(offset as usize, data, blkio::ReqFlags::empty()))
    }

    fn flush(&mut self) -> io::Result<()> {
        outcome(Driver::flush(self))
    }

    fn size(&mut self) -> u64 {
        self.capacity() as u64
    }
}

/// A block device of the kernel, without its cache.
pub struct Device(File);

#[repr(align(4096))]
struct Aligned([u8; BLOCK]);

impl Device {
    pub fn open(path: &Path) -> Self {
        Self(File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(path).expect("open the device"))
    }
}

impl Disk for Device {
    fn read(&mut self, offset: u64) -> io::Result<Vec<u8>> {
        let mut buffer = Aligned([0xee; BLOCK]);
        self.0.read_exact_at(&mut buffer.0, offset).map(|()| buffer.0.to_vec())
    }

    fn write(&mut self, offset: u64, data: &[u8; BLOCK]) -> io::Result<()> {
        self.0.write_all_at(&Box::new(Aligned(*data)).0, offset)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn size(&mut self) -> u64 {
        self.0.seek(SeekFrom::End(0)).expect("seek")
    }
}
