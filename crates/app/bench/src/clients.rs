//! Clients of the vhost-user-blk and NBD servers, and the loop that drives them as a hypervisor's I/O thread would.

use super::interrupt;
use super::load::{Samples, Seconds, Shape};
use anyhow::{Context, Result, ensure};
use blkio::{Blkio, Blkioq, Completion, MemoryRegion, ReqFlags};
use cairn_stdx::Rng;
use std::io::{BufRead, BufReader, BufWriter, Read, Write};
use std::mem::MaybeUninit;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

/// Most requests in flight.
pub const DEPTH_MAX: u32 = 256;
/// A request takes three descriptors.
const QUEUE_SIZE: i32 = 1024;
const BUFFER_SIZE: usize = 64 << 10;
/// A server that stays quiet this long has failed.
const ANSWER_MAX: Duration = Duration::from_secs(120);

/// A request of the size of the shape.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Request {
    Read(u64),
    Write(u64),
    Flush,
}

/// A connection with one slot for each request in flight.
pub trait Client {
    /// Queues a request without waiting for it.
    fn start(&mut self, slot: usize, request: Request) -> Result<()>;
    /// Sends what is queued, and waits for one completion or more.
    fn wait(&mut self, completed: &mut Vec<usize>) -> Result<()>;
}

/// Keeps `shape.depth` requests in flight within the first `span` bytes.
pub(super) fn drive(client: &mut dyn Client, shape: &Shape, span: u64) -> Result<Samples> {
    let mut offsets = shape.offsets(span, 23);
    let mut rng = Rng::new(29);
    let begun = Instant::now();
    let mut latency = super::report::histogram()?;
    let mut operations = 0u64;
    let mut seconds = Seconds::default();
    // When each slot's operation began, and whether a flush is still to follow it.
    let mut slots = vec![(begun, false); shape.depth as usize];
    let mut free: Vec<usize> = (0..slots.len()).collect();
    let mut completed = Vec::new();
    loop {
        interrupt::check()?;
        while begun.elapsed() < shape.duration
            && let Some(slot) = free.pop()
        {
            let offset = offsets.next_offset();
            let is_write = shape.is_write(&mut rng);
            let every = u64::from(shape.fsync_every);
            slots[slot] = (Instant::now(), is_write && every > 0 && (operations + 1).is_multiple_of(every));
            client.start(slot, if is_write { Request::Write(offset) } else { Request::Read(offset) })?;
        }
        if free.len() == slots.len() {
            return Ok(Samples { latency, operations, elapsed: begun.elapsed(), seconds });
        }
        client.wait(&mut completed)?;
        for slot in completed.drain(..) {
            if std::mem::take(&mut slots[slot].1) {
                client.start(slot, Request::Flush)?;
            } else {
                let now = Instant::now();
                latency.saturating_record((now - slots[slot].0).as_nanos() as u64);
                seconds.count(now - begun);
                operations += 1;
                free.push(slot);
            }
        }
    }
}

/// A vhost-user-blk client, by libblkio.
pub struct Vhost {
    queue: Blkioq,
    buffers: MemoryRegion,
    block_size: usize,
    completions: Vec<MaybeUninit<Completion>>,
    /// Owns the memory of the queue, so it is dropped last.
    _connection: Blkio,
}

#[expect(unsafe_code, reason = "libblkio shares memory and returns completions as C does")]
impl Vhost {
    pub fn connect(socket: &Path, shape: &Shape) -> Result<Self> {
        let mut connection = Blkio::new("virtio-blk-vhost-user")?;
        connection.set_str("path", socket.to_str().context("the path of the socket is not UTF-8")?)?;
        connection.connect()?;
        connection.set_i32("queue-size", QUEUE_SIZE)?;
        let queue = connection.start()?.queues.remove(0);
        let buffers = connection.alloc_mem_region(shape.depth as usize * shape.block_size)?;
        connection.map_mem_region(&buffers)?;
        // SAFETY: the region was just mapped with this length, and no request uses it yet.
        Rng::new(3).fill(unsafe { std::slice::from_raw_parts_mut(buffers.addr as *mut u8, buffers.len) });
        let completions = (0..shape.depth).map(|_| MaybeUninit::uninit()).collect();
        Ok(Self { queue, buffers, block_size: shape.block_size, completions, _connection: connection })
    }

    /// Waits for the only request in flight. False when it has not ended within `limit`.
    pub fn wait_at_most(&mut self, limit: Duration) -> Result<bool> {
        match self.collect(limit).map(|mut completions| completions.next().map(|completion| completion.ret)) {
            Ok(Some(0)) => Ok(true),
            Ok(Some(code)) => anyhow::bail!("a request failed: {}", std::io::Error::from_raw_os_error(-code)),
            Err(error) if error.errno().raw_os_error() != libc::ETIME => Err(error.into()),
            Ok(None) | Err(_) => Ok(false),
        }
    }

    fn collect(&mut self, mut limit: Duration) -> blkio::Result<impl Iterator<Item = &Completion>> {
        let count = self.queue.do_io(&mut self.completions, 1, Some(&mut limit), None)?;
        // SAFETY: `do_io` has filled this many.
        Ok(self.completions[..count].iter().map(|completion| unsafe { completion.assume_init_ref() }))
    }
}

impl Client for Vhost {
    fn start(&mut self, slot: usize, request: Request) -> Result<()> {
        let buffer = (self.buffers.addr + slot * self.block_size) as *mut u8;
        let len = self.block_size;
        match request {
            Request::Read(offset) => self.queue.read(offset, buffer, len, slot, ReqFlags::empty()),
            Request::Write(offset) => self.queue.write(offset, buffer, len, slot, ReqFlags::empty()),
            Request::Flush => self.queue.flush(slot, ReqFlags::empty()),
        }
        Ok(())
    }

    fn wait(&mut self, completed: &mut Vec<usize>) -> Result<()> {
        for completion in self.collect(ANSWER_MAX)? {
            ensure!(completion.ret == 0, "a request failed: {}", std::io::Error::from_raw_os_error(-completion.ret));
            completed.push(completion.user_data);
        }
        Ok(())
    }
}

/// An NBD client with simple replies.
pub struct Nbd {
    input: BufReader<UnixStream>,
    output: BufWriter<UnixStream>,
    written: Vec<u8>,
    read: Vec<u8>,
}

impl Nbd {
    const REQUEST_MAGIC: u32 = 0x2560_9513;
    const REPLY_SIZE: usize = 16;
    /// Set in the cookie of a read, whose reply has data.
    const IS_READ: u64 = 1 << 32;

    pub fn connect(socket: &Path, export: &str, shape: &Shape) -> Result<Self> {
        let mut stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(ANSWER_MAX))?;
        stream.set_write_timeout(Some(ANSWER_MAX))?;
        cairn_device::negotiate_nbd(&mut stream, export)?;
        let mut written = vec![0; shape.block_size];
        Rng::new(3).fill(&mut written);
        let input = BufReader::with_capacity(BUFFER_SIZE, stream.try_clone()?);
        Ok(Self { input, output: BufWriter::with_capacity(BUFFER_SIZE, stream), read: written.clone(), written })
    }
}

impl Client for Nbd {
    fn start(&mut self, slot: usize, request: Request) -> Result<()> {
        let cookie = slot as u64;
        let len = self.written.len() as u32;
        let (command, cookie, offset, len) = match request {
            Request::Read(offset) => (0u32, cookie | Self::IS_READ, offset, len),
            Request::Write(offset) => (1, cookie, offset, len),
            Request::Flush => (3, cookie, 0, 0),
        };
        self.output.write_all([Self::REQUEST_MAGIC, command].map(u32::to_be_bytes).as_flattened())?;
        self.output.write_all([cookie, offset].map(u64::to_be_bytes).as_flattened())?;
        self.output.write_all(&len.to_be_bytes())?;
        if matches!(request, Request::Write(_)) {
            self.output.write_all(&self.written)?;
        }
        Ok(())
    }

    fn wait(&mut self, completed: &mut Vec<usize>) -> Result<()> {
        self.output.flush()?;
        while completed.is_empty() || self.input.buffer().len() >= Self::REPLY_SIZE {
            ensure!(!self.input.fill_buf()?.is_empty(), "the NBD server has closed the connection");
            let mut reply = [[0; 8]; 2];
            self.input.read_exact(reply.as_flattened_mut())?;
            let [magic_and_error, cookie] = reply.map(u64::from_be_bytes);
            let error = magic_and_error as i32;
            ensure!(error == 0, "a request failed: {}", std::io::Error::from_raw_os_error(error));
            if cookie & Self::IS_READ != 0 {
                self.input.read_exact(&mut self.read)?;
            }
            completed.push((cookie & !Self::IS_READ) as usize);
        }
        Ok(())
    }
}
