//! The layout of an index volume, and redb's view of it: a header block, the log, and the database file.

use crate::{Error, lock};
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_service::SharedVolume;
use cairn_types::Reserve;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

pub const PAGE: usize = 4096;
pub const LOG_START: u64 = 1 << 20;
pub const LOG_SIZE: usize = 7 << 20;
const FILE_START: u64 = LOG_START + LOG_SIZE as u64;
const MAGIC: &[u8; 8] = b"CairnS3I";
const FORMAT: u32 = 1;
/// The format of an index that may have deferred changes or a share.
const FORMAT_RAISED: u32 = 2;
/// The lower bound never moves.
const FORMATS_READ: std::ops::RangeInclusive<u32> = FORMAT..=FORMAT_RAISED;
/// Writes that are collected before they are sent together.
const PENDING_MAX: usize = 1024;
const IO_SIZE_MAX: usize = 1 << 20;

/// A volume for a thread that may block.
pub trait Device: Send + Sync + 'static {
    /// Carries out operations concurrently, and waits for all of them.
    fn run(&self, ops: Vec<BlockOp>) -> Result<Vec<BlockReply>, BlockError>;

    /// Lets the writes from now on use the reserve of full chunk servers, or not.
    fn set_reserve(&self, _reserve: Reserve) {}

    fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, BlockError> {
        let read = |at: usize| BlockOp::Read { offset: offset + at as u64, len: (len - at).min(IO_SIZE_MAX) as u32 };
        let mut bytes = Vec::with_capacity(len);
        for reply in self.run((0..len).step_by(IO_SIZE_MAX).map(read).collect())? {
            if let BlockReply::Data(pieces) = reply {
                pieces.iter().for_each(|piece| bytes.extend_from_slice(piece));
            }
        }
        if bytes.len() == len { Ok(bytes) } else { Err(BlockError::Other("short read".into())) }
    }

    /// Writes whole pages durably, padding with zeros.
    fn write_durably(&self, offset: u64, mut bytes: Vec<u8>) -> Result<(), BlockError> {
        bytes.resize(bytes.len().next_multiple_of(PAGE), 0);
        self.run(writes(offset, &bytes, true).collect()).map(drop)
    }
}

fn writes(offset: u64, bytes: &[u8], fua: bool) -> impl Iterator<Item = BlockOp> {
    let offsets = (offset..).step_by(IO_SIZE_MAX);
    bytes.chunks(IO_SIZE_MAX).zip(offsets).map(move |(it, offset)| BlockOp::Write {
        offset,
        data: Buf::copy_from(it),
        fua,
    })
}

impl Device for SharedVolume {
    fn run(&self, ops: Vec<BlockOp>) -> Result<Vec<BlockReply>, BlockError> {
        let all = futures::future::join_all(ops.into_iter().map(|op| SharedVolume::run(self, op)));
        futures::executor::block_on(all).into_iter().collect()
    }

    fn set_reserve(&self, reserve: Reserve) {
        SharedVolume::set_reserve(self, reserve);
    }
}

#[derive(Default)]
struct State {
    len: u64,
    /// The database has had its first commit. Until then the header records no length, and a crash starts over.
    is_ready: bool,
    is_raised: bool,
    /// Writes by their offset in the volume. None overlaps another.
    pending: BTreeMap<u64, Vec<u8>>,
}

/// The database file. Clones are handles to the same file.
#[derive(Clone)]
pub struct File {
    device: Arc<dyn Device>,
    state: Arc<Mutex<State>>,
}

impl std::fmt::Debug for File {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("File").finish_non_exhaustive()
    }
}

impl File {
    pub fn open(device: Arc<dyn Device>, volume_size: u64) -> Result<Self, Error> {
        let header = device.read(0, PAGE)?;
        let file = Self { device, state: Arc::default() };
        if header.iter().all(|byte| *byte == 0) {
            file.write_header(0, false)?;
            return Ok(file);
        }
        if !header.starts_with(MAGIC) {
            return Err(Error::Damaged("the volume is not an S3 index".into()));
        }
        let format = u32::from_le_bytes(header[8..12].try_into().expect("four bytes"));
        if !FORMATS_READ.contains(&format) {
            return Err(Error::Unavailable(format!("a later release wrote the index in format {format}")));
        }
        let len = u64::from_le_bytes(header[16..24].try_into().expect("eight bytes"));
        if len == 0 {
            file.device.run(vec![BlockOp::Discard { offset: FILE_START, len: volume_size - FILE_START }])?;
        }
        *lock(&file.state) =
            State { len, is_ready: len != 0, is_raised: format == FORMAT_RAISED, pending: BTreeMap::new() };
        Ok(file)
    }

    /// Records that the database is complete.
    pub fn set_ready(&self) -> Result<(), BlockError> {
        let mut state = lock(&self.state);
        state.is_ready = true;
        self.write_header(state.len, state.is_raised)
    }

    /// Whether the log and the database can grow. It writes zeros to an unused page beside each, and discards them.
    pub fn has_space(&self) -> Result<bool, BlockError> {
        let end = FILE_START + lock(&self.state).len.next_multiple_of(PAGE as u64);
        let pages = [LOG_START - PAGE as u64, end];
        let written =
            self.device.run(pages.map(|offset| BlockOp::Write { offset, data: Buf::zeroed(PAGE), fua: false }).into());
        self.device.run(pages.map(|offset| BlockOp::Discard { offset, len: PAGE as u64 }).into())?;
        match written {
            Err(BlockError::NoSpace) => Ok(false),
            written => written.map(|_| true),
        }
    }

    pub fn is_raised(&self) -> bool {
        lock(&self.state).is_raised
    }

    /// Keeps earlier releases from opening the index.
    pub fn raise(&self) -> Result<(), BlockError> {
        let mut state = lock(&self.state);
        assert!(state.is_ready, "the format is raised when the database is complete");
        if !state.is_raised {
            self.write_header(state.len, true)?;
            state.is_raised = true;
        }
        Ok(())
    }

    fn write_header(&self, len: u64, is_raised: bool) -> Result<(), BlockError> {
        let format = if is_raised { FORMAT_RAISED } else { FORMAT };
        self.device.write_durably(0, [&MAGIC[..], &format.to_le_bytes(), &[0; 4], &len.to_le_bytes()].concat())
    }

    /// Adjacent pages go in one write, which costs little more than a single page.
    fn send(&self, state: &mut State) -> io::Result<()> {
        let mut runs: Vec<(u64, Vec<u8>)> = Vec::new();
        for (offset, data) in std::mem::take(&mut state.pending) {
            match runs.last_mut() {
                Some((start, run)) if *start + run.len() as u64 == offset => run.extend_from_slice(&data),
                _ => runs.push((offset, data)),
            }
        }
        let ops = runs.iter().flat_map(|(offset, run)| writes(*offset, run, false));
        self.device.run(ops.collect()).map(drop).map_err(io::Error::other)
    }

    fn send_if_overlapping(&self, state: &mut State, start: u64, len: usize) -> io::Result<()> {
        let last = state.pending.range(..start + len as u64).next_back();
        let overlaps = last.is_some_and(|(offset, data)| start < offset + data.len() as u64);
        if state.pending.len() >= PENDING_MAX || overlaps { self.send(state) } else { Ok(()) }
    }
}

impl redb::StorageBackend for File {
    fn len(&self) -> Result<u64, redb::BackendError> {
        Ok(lock(&self.state).len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), redb::BackendError> {
        let mut state = lock(&self.state);
        if offset + out.len() as u64 > state.len {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        self.send_if_overlapping(&mut state, FILE_START + offset, out.len())?;
        out.copy_from_slice(&self.device.read(FILE_START + offset, out.len()).map_err(io::Error::other)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), redb::BackendError> {
        let mut state = lock(&self.state);
        if len < state.len {
            // What lies past the end must read as zeros when the file grows again.
            self.send(&mut state)?;
            for op in
                [BlockOp::Flush, BlockOp::Discard { offset: FILE_START + len, len: state.len - len }, BlockOp::Flush]
            {
                self.device.run(vec![op]).map_err(io::Error::other)?;
            }
        }
        state.len = len;
        if state.is_ready {
            self.write_header(len, state.is_raised).map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), redb::BackendError> {
        self.send(&mut lock(&self.state))?;
        self.device.run(vec![BlockOp::Flush]).map_err(io::Error::other)?;
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), redb::BackendError> {
        let mut state = lock(&self.state);
        self.send_if_overlapping(&mut state, FILE_START + offset, data.len())?;
        state.pending.insert(FILE_START + offset, data.to_vec());
        Ok(())
    }
}
