//! Tests whether a device keeps flushed data through a power cut. Protocol and files: `docs/formats/hardware.md`.
//!
//! Each thread of the client writes a rising counter to its own file, flushes it, and then sends it to a server on
//! another machine. After a power cut, a counter on disk that is below the server's proves that the device lied.

#![expect(clippy::disallowed_methods, reason = "a thread for each connection, and the length of a run")]

use cairn_stdx::checksum::crc64;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The port of the server unless another is given.
pub const PORT_DEFAULT: u16 = 2520;

const MAGIC: [u8; 8] = *b"CAIRNFC1";
const BLOCK: usize = 4096;
/// Counter `n` is written to block `n % BLOCKS` of its file.
const BLOCKS: u64 = 256;
const COUNTERS_MAX: usize = 100_000;
const CONNECTIONS_MAX: usize = 2000;
/// A client that has lost power never closes its connections.
const TIMEOUT: Duration = Duration::from_secs(120);

type Counters = Arc<Mutex<BTreeMap<u64, u64>>>;

/// Remembers the counters of all clients in memory, until the listener fails.
///
/// # Errors
/// Those of the listener.
pub fn serve(listener: &TcpListener) -> io::Result<()> {
    let counters = Counters::default();
    loop {
        let (stream, _) = listener.accept()?;
        if Arc::strong_count(&counters) <= CONNECTIONS_MAX {
            let counters = Arc::clone(&counters);
            // A connection that ends, however it does, is what the test expects.
            std::thread::Builder::new().spawn(move || follow(stream, &counters))?;
        }
    }
}

fn read_number(stream: &mut TcpStream) -> io::Result<u64> {
    let mut bytes = [0; 8];
    stream.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
}

fn read_magic(stream: &mut TcpStream) -> io::Result<()> {
    let is_ours = read_number(stream)?.to_le_bytes() == MAGIC;
    if is_ours {
        Ok(())
    } else {
        Err(io::Error::new(ErrorKind::InvalidData, "the peer is not `cairn drive check-flush`"))
    }
}

fn follow(mut stream: TcpStream, counters: &Counters) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    read_magic(&mut stream)?;
    let key = read_number(&mut stream)?;
    let raise = |counter: u64| {
        let mut counters = counters.lock().unwrap_or_else(PoisonError::into_inner);
        if counters.len() >= COUNTERS_MAX && !counters.contains_key(&key) {
            return Err(io::Error::other("too many counters"));
        }
        Ok(*counters.entry(key).and_modify(|known| *known = counter.max(*known)).or_insert(counter))
    };
    stream.write_all(&[MAGIC, raise(0)?.to_le_bytes()].concat())?;
    loop {
        raise(read_number(&mut stream)?)?;
    }
}

/// One file of the client, with its connection.
pub struct Writer {
    file: File,
    stream: TcpStream,
    /// The last counter up to which the file is complete.
    pub on_disk: u64,
    /// The last counter that was flushed and reported; zero if the server has none.
    pub on_server: u64,
}

fn block(counter: u64) -> Vec<u8> {
    let mut block = counter.to_le_bytes().repeat(BLOCK / 8);
    let checksum = crc64(&block[8..]);
    block[..8].copy_from_slice(&checksum.to_le_bytes());
    block
}

/// The counter before the first one that is missing. The oldest block may have been torn by the write in flight.
fn last_complete(bytes: &[u8]) -> u64 {
    let counter = |bytes: &[u8]| {
        let counter = u64::from_le_bytes(bytes[8..16].try_into().expect("eight bytes"));
        (bytes == block(counter)).then_some(counter)
    };
    let found: Vec<u64> = bytes.chunks_exact(BLOCK).filter_map(counter).collect();
    let newest = found.iter().copied().max().unwrap_or(0);
    (newest.saturating_sub(BLOCKS - 2).max(1)..newest).find(|it| !found.contains(it)).map_or(newest, |it| it - 1)
}

impl Writer {
    /// Opens or creates file `index` in `dir`, and asks the server for its counter. The server knows the file by the
    /// host name and the path, because anything stored on the tested device may be lost.
    ///
    /// # Errors
    /// Those of the file and of the connection.
    pub fn open(server: SocketAddr, host: &str, dir: &Path, index: u32) -> io::Result<Self> {
        let path = dir.join(format!("hwflush-{index}"));
        let file = File::options().read(true).write(true).create(true).truncate(false).open(&path)?;
        let mut bytes = Vec::new();
        (&file).take(BLOCKS * BLOCK as u64).read_to_end(&mut bytes)?;
        // Filled first, so that later flushes test the device and not the file system's own journal.
        file.write_all_at(&vec![0; BLOCKS as usize * BLOCK - bytes.len()], bytes.len() as u64)?;
        file.sync_all()?;
        cairn_env_real::sync_parent(&path)?;
        let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let key = crc64(&[host.as_bytes(), b":", path.as_os_str().as_encoded_bytes()].concat());
        stream.write_all(&[MAGIC, key.to_le_bytes()].concat())?;
        read_magic(&mut stream)?;
        Ok(Self { file, on_disk: last_complete(&bytes), on_server: read_number(&mut stream)?, stream })
    }

    /// True when the device has lost data that it had reported as flushed.
    pub fn has_lost_data(&self) -> bool {
        self.on_disk < self.on_server
    }

    /// Writes, flushes and reports counters: for ever, or until `time` has passed and the server has them all.
    ///
    /// # Errors
    /// Those of the file and of the connection.
    pub fn run(mut self, time: Option<Duration>) -> io::Result<()> {
        let began = Instant::now();
        loop {
            self.on_disk += 1;
            self.file.write_all_at(&block(self.on_disk), self.on_disk % BLOCKS * BLOCK as u64)?;
            self.file.sync_data()?;
            self.stream.write_all(&self.on_disk.to_le_bytes())?;
            if time.is_some_and(|time| began.elapsed() >= time) {
                self.stream.shutdown(std::net::Shutdown::Write)?;
                return self.stream.read(&mut [0]).map(drop);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_counts_as_a_loss_and_a_torn_last_write_does_not() {
        let after = |last: u64, damaged: Option<u64>| {
            let mut file = vec![0; BLOCKS as usize * BLOCK];
            let at = |counter: u64| (counter % BLOCKS) as usize * BLOCK;
            (1..=last).for_each(|counter| file[at(counter)..][..BLOCK].copy_from_slice(&block(counter)));
            damaged.into_iter().for_each(|counter| file[at(counter) + 600] ^= 1);
            last_complete(&file)
        };
        assert_eq!([after(0, None), after(5, None), after(700, None)], [0, 5, 700]);
        assert_eq!([after(700, Some(701)), after(700, Some(700)), after(700, Some(650))], [700, 699, 649]);
    }
}
