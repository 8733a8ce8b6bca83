//! The reads and block status requests of an open export. Any number of them share its connection.

use super::handshake::{self, Terms, malformed};
use super::{Source, Stream};
use cairn_env::block::{BlockError, Extent};
use cairn_env::{Buf, BufMut};
use cairn_env_real::runtime::{Tasks, spawn};
use cairn_export::Error;
use cairn_nbd_proto::Errno;
use cairn_nbd_proto::wire::{
    REQUEST_MAGIC, SIMPLE_REPLY_MAGIC, STATE_ZERO, STRUCTURED_REPLY_MAGIC, chunk, command, command_flag,
};
use cairn_types::BLOCK_SIZE_U64;
use futures::future::{LocalBoxFuture, try_join_all};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{mpsc, oneshot};

/// `NBD_REPLY_TYPE_OFFSET_HOLE`, which Cairn's server never sends, and the bit of all errors.
const CHUNK_OFFSET_HOLE: u16 = 2;
const CHUNK_ERROR_BIT: u16 = 1 << 15;
/// The most that the protocol allows in one chunk of block status.
const STATUS_SIZE_MAX: u32 = 4 + (8 << 20);

/// A request, and what has come of its reply.
struct Pending {
    offset: u64,
    /// Empty for block status.
    data: BufMut,
    filled: usize,
    /// The length and the state of each extent.
    status: Vec<(u32, u32)>,
    errno: Option<u32>,
}

#[derive(Default)]
struct Requests {
    pending: RefCell<BTreeMap<u64, (Pending, oneshot::Sender<Pending>)>>,
    last_cookie: Cell<u64>,
    /// Why the connection has ended.
    failure: RefCell<Option<String>>,
}

/// An open export.
pub struct Export {
    terms: Terms,
    requests: Rc<Requests>,
    outbox: mpsc::UnboundedSender<Vec<u8>>,
    _receiver: Tasks,
}

fn request(kind: u16, flags: u16, cookie: u64, offset: u64, len: u32) -> Vec<u8> {
    let head = [REQUEST_MAGIC, u32::from(flags) << 16 | u32::from(kind)].map(u32::to_be_bytes);
    [head.as_flattened(), [cookie, offset].map(u64::to_be_bytes).as_flattened(), &len.to_be_bytes()].concat()
}

impl Export {
    /// Opens the export `name` of the server at the other end.
    ///
    /// # Errors
    /// When the server refuses, or the export is writable.
    pub async fn open(mut stream: Box<dyn Stream>, name: &str) -> io::Result<Self> {
        let terms = handshake::open(&mut stream, name).await?;
        let (reader, mut writer) = tokio::io::split(stream);
        let (outbox, mut queued) = mpsc::unbounded_channel::<Vec<u8>>();
        // It outlives the export, to say goodbye. The receiver notices a broken connection.
        spawn(async move {
            while let Some(bytes) = queued.recv().await {
                if writer.write_all(&bytes).await.is_err() {
                    return;
                }
            }
            let _ = writer.write_all(&request(command::DISC, 0, 0, 0, 0)).await;
        });
        let requests = Rc::new(Requests::default());
        let mut receiver = Tasks::default();
        let shared = Rc::clone(&requests);
        receiver.spawn(async move {
            let Err(error) = shared.receive(&mut BufReader::new(reader), terms.context).await;
            let has_closed = error.kind() == io::ErrorKind::UnexpectedEof;
            let why = if has_closed { "the server has closed the connection".to_owned() } else { error.to_string() };
            shared.failure.replace(Some(why));
            shared.pending.take();
        });
        Ok(Self { terms, requests, outbox, _receiver: receiver })
    }

    async fn send(&self, kind: u16, flags: u16, bytes: &Range<u64>) -> Result<Pending, Error> {
        let requests = &self.requests;
        let len = (bytes.end - bytes.start) as u32;
        let (sender, reply) = oneshot::channel();
        if requests.failure.borrow().is_none() {
            let cookie = requests.last_cookie.replace(requests.last_cookie.get() + 1);
            let data = BufMut::zeroed(if kind == command::READ { len as usize } else { 0 });
            let pending = Pending { offset: bytes.start, data, filled: 0, status: Vec::new(), errno: None };
            requests.pending.borrow_mut().insert(cookie, (pending, sender));
            let _ = self.outbox.send(request(kind, flags, cookie, bytes.start, len));
        } else {
            drop(sender);
        }
        let ended = |_| {
            Error::Failed(format!("NBD: {}", requests.failure.borrow().as_deref().unwrap_or("a reply was cut off")))
        };
        reply.await.map_err(ended)
    }

    async fn ask(&self, kind: u16, bytes: Range<u64>) -> Result<Pending, Error> {
        // QEMU reports a read error only for a whole read. For one in chunks it ends the connection.
        let is_whole = kind == command::READ && self.terms.has_whole_reads;
        let mut reply = self.send(kind, if is_whole { command_flag::DF } else { 0 }, &bytes).await?;
        if is_whole && reply.errno == Some(Errno::Overflow as u32) {
            reply = self.send(kind, 0, &bytes).await?;
        }
        match reply.errno {
            None => Ok(reply),
            Some(errno) if errno == Errno::Io as u32 => {
                Err(BlockError::Damaged { offset: bytes.start, detail: "the NBD server cannot read it".to_owned() }
                    .into())
            }
            Some(errno) => Err(Error::Failed(format!("NBD: {}", io::Error::from_raw_os_error(errno as i32)))),
        }
    }

    async fn read_padded(&self, bytes: Range<u64>) -> Result<Buf, Error> {
        let step = u64::from(self.terms.payload_max);
        let end = bytes.end.min(self.terms.size);
        let parts = (bytes.start..end).step_by(step as usize).map(|at| self.ask(command::READ, at..end.min(at + step)));
        let mut parts = try_join_all(parts).await?;
        if parts.len() == 1 && end == bytes.end {
            return Ok(parts.remove(0).data.freeze());
        }
        let mut whole = BufMut::zeroed((bytes.end - bytes.start) as usize);
        for Pending { offset, data, .. } in parts {
            whole[(offset - bytes.start) as usize..][..data.len()].copy_from_slice(&data);
        }
        Ok(whole.freeze())
    }

    async fn status(&self, bytes: Range<u64>) -> Result<Vec<Extent>, Error> {
        let end = bytes.end.min(self.terms.size);
        let mut offset = bytes.start;
        let mut extents = Vec::new();
        while offset < end && self.terms.context.is_some() {
            let reply = match self.ask(command::BLOCK_STATUS, offset..end).await {
                // The reads will show which blocks are affected.
                Err(Error::Block(_)) => break,
                reply => reply?,
            };
            for (len, state) in reply.status {
                let len = u64::from(len).min(end - offset);
                extents.extend((len > 0).then_some(Extent { offset, len, data: state & STATE_ZERO == 0 }));
                offset += len;
            }
        }
        extents.extend((offset < end).then(|| Extent { offset, len: end - offset, data: true }));
        Ok(extents)
    }
}

impl Source for Export {
    fn size(&self) -> u64 {
        self.terms.size.next_multiple_of(BLOCK_SIZE_U64)
    }

    fn extents(&self, bytes: Range<u64>) -> LocalBoxFuture<'_, Result<Vec<Extent>, Error>> {
        Box::pin(self.status(bytes))
    }

    fn read(&self, bytes: Range<u64>) -> LocalBoxFuture<'_, Result<Buf, Error>> {
        Box::pin(self.read_padded(bytes))
    }
}

impl Requests {
    async fn receive(&self, reader: &mut (impl AsyncRead + Unpin), context: Option<u32>) -> io::Result<!> {
        loop {
            let magic = reader.read_u32().await?;
            let word = reader.read_u32().await?;
            let cookie = reader.read_u64().await?;
            let (mut pending, sender) = self.pending.borrow_mut().remove(&cookie).ok_or_else(malformed)?;
            match magic {
                SIMPLE_REPLY_MAGIC if word != 0 => pending.errno = Some(word),
                SIMPLE_REPLY_MAGIC => pending.filled = reader.read_exact(&mut pending.data).await?,
                STRUCTURED_REPLY_MAGIC => {
                    pending.take_chunk(reader, word as u16, context).await?;
                    if (word >> 16) as u16 & chunk::FLAG_DONE == 0 {
                        self.pending.borrow_mut().insert(cookie, (pending, sender));
                        continue;
                    }
                }
                _ => return Err(malformed()),
            }
            let has_advanced = pending.status.first().is_some_and(|(len, _)| *len > 0);
            let is_whole = if pending.data.is_empty() { has_advanced } else { pending.filled == pending.data.len() };
            if pending.errno.is_none() && !is_whole {
                return Err(malformed());
            }
            let _ = sender.send(pending);
        }
    }
}

impl Pending {
    /// The part of the data at `offset`, which counts as filled from now on.
    fn part(&mut self, offset: u64, len: u32) -> io::Result<&mut [u8]> {
        let start = offset.checked_sub(self.offset).ok_or_else(malformed)? as usize;
        self.filled += len as usize;
        self.data.get_mut(start..).and_then(|rest| rest.get_mut(..len as usize)).ok_or_else(malformed)
    }

    async fn take_chunk(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
        kind: u16,
        context: Option<u32>,
    ) -> io::Result<()> {
        match (kind, reader.read_u32().await?) {
            (chunk::NONE, 0) => {}
            (chunk::OFFSET_DATA, size @ 9..) => {
                let offset = reader.read_u64().await?;
                reader.read_exact(self.part(offset, size - 8)?).await?;
            }
            (CHUNK_OFFSET_HOLE, 12) => {
                let offset = reader.read_u64().await?;
                self.part(offset, reader.read_u32().await?)?;
            }
            (chunk::BLOCK_STATUS, size @ 12..=STATUS_SIZE_MAX) if size % 8 == 4 && self.status.is_empty() => {
                if Some(reader.read_u32().await?) != context {
                    return Err(malformed());
                }
                for _ in 0..size / 8 {
                    self.status.push((reader.read_u32().await?, reader.read_u32().await?));
                }
            }
            (CHUNK_ERROR_BIT.., size @ 6..) => {
                self.errno = Some(reader.read_u32().await?);
                tokio::io::copy(&mut reader.take(u64::from(size) - 4), &mut tokio::io::sink()).await?;
            }
            _ => return Err(malformed()),
        }
        Ok(())
    }
}
