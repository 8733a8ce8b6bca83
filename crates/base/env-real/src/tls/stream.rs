//! The two directions of a TCP socket after its TLS handshake.
//!
//! The socket receives into the caller's buffer, where the records are opened. Only the edges are copied: a record that
//! has arrived in part, and one for which the caller has no room.

use super::in_place::InPlace;
use super::opener::Opener;
use super::record::{self, RECORD_SIZE_MAX};
use super::sealer::Sealer;
use crate::tcp::{TcpRead, TcpWrite};
use cairn_env::{Buf, BufMut};
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use tokio::io::ReadBuf;

/// Payloads that are sealed in place. Each ends a send, which costs about as much as copying a smaller one. A larger
/// one would keep the other links waiting.
const IN_PLACE_SIZES: RangeInclusive<usize> = 256 << 10..=1 << 20;

pub struct TlsRead {
    pub socket: TcpRead,
    opener: Box<Opener>,
    /// The beginning of a record whose end has not been received.
    partial: Vec<u8>,
    /// Data for which the last caller had no room.
    surplus: Buf,
}

/// The sending direction. Its clones share the keys and the unsent records.
#[derive(Clone)]
pub struct TlsWrite {
    pub socket: TcpWrite,
    sending: Arc<Mutex<Sending>>,
}

struct Sending {
    sealer: Sealer,
    /// Records, and how many of their bytes the socket has taken. An idle link holds no buffer.
    batch: Option<(BufMut, usize)>,
    /// Payloads that only the link's output shares, in its order.
    claimed: VecDeque<Buf>,
    /// The payload behind `batch`. It can be changed once the caller has dropped it from the output.
    taken: Option<Buf>,
    in_place: Option<InPlace>,
}

impl TlsRead {
    pub(super) fn new(socket: TcpRead, opener: Opener) -> Self {
        Self { socket, opener: Box::new(opener), partial: Vec::new(), surplus: Buf::default() }
    }

    /// As [`AsyncRead::poll_read`]. It is pending only when nothing that has arrived can be decrypted.
    ///
    /// It overwrites more of `output` than it fills, but never with plaintext that is not authentic.
    pub fn poll_read(&mut self, cx: &mut Context<'_>, output: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.surplus.is_empty() {
            if output.remaining() >= RECORD_SIZE_MAX {
                let size = ready!(self.poll_open(cx, output.initialize_unfilled()))?;
                output.advance(size);
                return Poll::Ready(Ok(()));
            }
            let mut area = BufMut::recycled(RECORD_SIZE_MAX);
            let size = ready!(self.poll_open(cx, &mut area))?;
            self.surplus = area.freeze().slice(0, size);
        }
        let size = self.surplus.len().min(output.remaining());
        output.put_slice(&self.surplus[..size]);
        let rest = self.surplus.len() - size;
        self.surplus = if rest == 0 { Buf::default() } else { self.surplus.slice(size, rest) };
        Poll::Ready(Ok(()))
    }

    /// Receives until there is data at the front of `area`, which has room for a record. Zero is the end of the stream.
    fn poll_open(&mut self, cx: &mut Context<'_>, area: &mut [u8]) -> Poll<io::Result<usize>> {
        // The records of a large transfer are full, so a receive of this size ends where one of them does.
        let room = (area.len() / RECORD_SIZE_MAX).min(self.opener.batch_records_max()) * RECORD_SIZE_MAX;
        loop {
            if let Some(failure) = self.opener.failure() {
                return Poll::Ready(Err(io::Error::other(failure)));
            }
            let held = self.partial.len();
            let mut received = ReadBuf::new(&mut area[held..room]);
            ready!(self.socket.poll_read(cx, &mut received))?;
            let end = held + received.filled().len();
            if end == held {
                return Poll::Ready(Ok(0));
            }
            if record::size_of_first(&self.partial).is_some_and(|size| end < size) {
                self.partial.extend_from_slice(&area[held..end]);
                continue;
            }
            area[..held].copy_from_slice(&self.partial);
            let opened = self.opener.open(&mut area[..end]);
            self.partial.clear();
            if self.opener.failure().is_none() {
                self.partial.extend_from_slice(&area[opened.used_size..end]);
            }
            if opened.data_size > 0 {
                return Poll::Ready(Ok(opened.data_size));
            }
        }
    }
}

impl TlsWrite {
    pub(super) fn new(socket: TcpWrite, sealer: Sealer) -> Self {
        let sending = Sending { sealer, batch: None, claimed: VecDeque::new(), taken: None, in_place: None };
        Self { socket, sending: Arc::new(Mutex::new(sending)) }
    }

    /// Notes a payload that the caller is about to queue. It is sealed in place if it is large and has no other owner.
    pub fn claim(&self, payload: &mut Buf) {
        if IN_PLACE_SIZES.contains(&payload.len()) {
            let owned = std::mem::take(payload).try_into_mut();
            let is_owned = owned.is_ok();
            *payload = owned.map_or_else(|shared| shared, BufMut::freeze);
            if is_owned && let Ok(mut sending) = self.sending.try_lock() {
                sending.claimed.push_back(payload.clone());
            }
        }
    }

    /// Sends what was encrypted before, then encrypts a batch of `slices`. [`TlsWrite::try_flush`] sends the last one.
    ///
    /// A batch ends with a [claimed](TlsWrite::claim) payload, which is taken whole and encrypted as it is sent. The
    /// caller must drop it before the next call.
    pub fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.try_flush()?;
        let sending = &mut *self.sending()?;
        let found = slices.iter().enumerate().filter(|(_, slice)| IN_PLACE_SIZES.contains(&slice.len())).find_map(
            |(index, slice)| Some((index, sending.claimed.iter().position(|buf| std::ptr::eq(&**buf, &**slice))?)),
        );
        let copied = &slices[..found.map_or(slices.len(), |(index, _)| index)];
        let (size, records) = sending.sealer.seal(copied);
        sending.batch = Some((records, 0));
        if let Some((_, place)) = found.filter(|_| size == copied.iter().map(|slice| slice.len()).sum::<usize>()) {
            // Any before it have left the output in another way.
            sending.taken = sending.claimed.drain(..=place).next_back();
        }
        Ok(size + sending.taken.as_ref().map_or(0, |payload| payload.len()))
    }

    /// Sends all that is encrypted, or fails with [`io::ErrorKind::WouldBlock`].
    pub fn try_flush(&self) -> io::Result<()> {
        let Sending { sealer, batch, taken, in_place, .. } = &mut *self.sending()?;
        if let Some(payload) = taken.take() {
            let payload = payload.try_into_mut().expect("the caller has dropped what was taken");
            // A frame's head is short, and worth no send of its own.
            let head = batch.take_if(|(records, _)| records.len() <= RECORD_SIZE_MAX);
            *in_place = Some(InPlace::new(head.map_or(Vec::new(), |(records, _)| records.to_vec()), payload, sealer));
        }
        while let Some((records, sent)) = batch.as_mut().filter(|(records, sent)| *sent < records.len()) {
            match self.socket.try_write(&records[*sent..])? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                size => *sent += size,
            }
        }
        *batch = None;
        if let Some(payload) = in_place {
            payload.send(sealer, |slices| self.socket.try_write_vectored(slices))?;
        }
        *in_place = None;
        Ok(())
    }

    /// After a panic the number of the next record is in doubt, so the key is not used again.
    fn sending(&self) -> io::Result<MutexGuard<'_, Sending>> {
        self.sending.lock().map_err(|_| io::Error::other("sealing a TLS record has failed"))
    }
}
