//! Opens the records that a session receives, in the buffer into which they were received.
//!
//! The cipher writes each record's content right behind that of the one before, so the headers and tags vanish without
//! a copy. A record counts only after its tag has been verified, and nothing counts after a record that failed.

use super::keys::TrafficKey;
use super::record::{
    self, ALERT, APPLICATION_DATA, CONTENT_SIZE_MAX, HANDSHAKE, KEY_UPDATE, OVERHEAD_SIZE, PIECE_RECORDS,
    RECORD_SIZE_MAX, RecordError,
};
use crate::workers::Workers;
use rustls::AlertDescription;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Records for one receive. They stay in the CPU's cache until they are decrypted.
const BATCH_RECORDS_MAX: usize = 16;
/// With workers: the largest payload of the data path.
const SHARED_BATCH_RECORDS_MAX: usize = 64;
/// Records in a row that carry no data.
const IDLE_RECORDS_MAX: usize = 64;
const NEW_SESSION_TICKET: u8 = 4;
const TICKET_SIZE_MAX: usize = 16 << 10;

/// The receiving keys of a session.
pub struct Opener {
    key: TrafficKey,
    /// The number of the next record under `key`.
    sequence: u64,
    /// Only a server may send tickets.
    is_client: bool,
    /// The beginning of a handshake message whose end is in a later record.
    message: Vec<u8>,
    idle_records: usize,
    failure: Option<RecordError>,
    /// Tells the sealer that the peer has asked for a key update.
    is_update_due: Arc<AtomicBool>,
    workers: Workers,
}

/// How far a buffer has been opened.
#[derive(Clone, Copy, Default)]
pub struct Opened {
    /// Bytes of authentic data at its front.
    pub data_size: usize,
    /// Where the first record begins that is not whole.
    pub used_size: usize,
}

impl Opener {
    /// Expects the record `sequence` next, and sets `due` when the peer asks for a key update.
    pub fn new(key: TrafficKey, sequence: u64, is_client: bool, due: Arc<AtomicBool>, workers: Workers) -> Self {
        let (message, idle_records, failure) = Default::default();
        Self { key, sequence, is_client, message, idle_records, failure, is_update_due: due, workers }
    }

    /// Most records worth receiving at once.
    pub(super) fn batch_records_max(&self) -> usize {
        if self.workers.count() > 0 { SHARED_BATCH_RECORDS_MAX } else { BATCH_RECORDS_MAX }
    }

    /// Why the session has ended, if it has.
    pub fn failure(&self) -> Option<RecordError> {
        self.failure
    }

    /// Opens the whole records at the front of `area`, up to a [failure](Opener::failure).
    pub fn open(&mut self, area: &mut [u8]) -> Opened {
        let mut opened = Opened::default();
        while self.failure.is_none() {
            let outcome = match self.shared_run(area, opened) {
                Some(count) => self.open_run(area, opened, count).map(Some),
                None => self.open_one(area, opened),
            };
            match outcome {
                Ok(Some(further)) => opened = further,
                Ok(None) => break,
                Err(error) => self.failure = Some(error),
            }
        }
        opened
    }

    /// None when the next record is not whole.
    fn open_one(&mut self, area: &mut [u8], opened: Opened) -> Result<Option<Opened>, RecordError> {
        let Opened { data_size, used_size } = opened;
        let Some(size) = record::size_of_first(&area[used_size..]) else { return Ok(None) };
        if area[used_size] != APPLICATION_DATA {
            return Err(RecordError::Unexpected);
        }
        if size > RECORD_SIZE_MAX {
            return Err(RecordError::Oversized(size));
        }
        let Some(span) = area.get_mut(data_size..used_size + size) else { return Ok(None) };
        let inner = self.key.open(self.sequence, span, used_size - data_size).ok_or(RecordError::NotAuthentic)?;
        self.sequence += 1;
        let content_size = inner.iter().rposition(|byte| *byte != 0).ok_or(RecordError::Unexpected)?;
        let new_size = self.accept(inner[content_size], &inner[..content_size])?;
        self.idle_records = if new_size == 0 { self.idle_records + 1 } else { 0 };
        if self.idle_records > IDLE_RECORDS_MAX {
            return Err(RecordError::NoData);
        }
        Ok(Some(Opened { data_size: data_size + new_size, used_size: used_size + size }))
    }

    /// Acts on an authentic record, and returns how much data it has.
    fn accept(&mut self, content_type: u8, content: &[u8]) -> Result<usize, RecordError> {
        match (content_type, content) {
            (HANDSHAKE, [_, ..]) => self.accept_handshake(content).map(|()| 0),
            _ if !self.message.is_empty() => Err(RecordError::Unexpected),
            (APPLICATION_DATA, _) => Ok(content.len()),
            (ALERT, &[_, description]) => match AlertDescription::from(description) {
                AlertDescription::UserCanceled => Ok(0),
                AlertDescription::CloseNotify => Err(RecordError::Closed),
                other => Err(RecordError::Alert(other)),
            },
            _ => Err(RecordError::Unexpected),
        }
    }

    /// Messages may share a record or span several, but a key update must end its record (RFC 8446, section 5.1).
    fn accept_handshake(&mut self, content: &[u8]) -> Result<(), RecordError> {
        self.message.extend_from_slice(content);
        loop {
            match self.message[..] {
                [KEY_UPDATE, 0, 0, 1, request @ (0 | 1)] => {
                    self.is_update_due.fetch_or(request == 1, Ordering::Relaxed);
                    self.key = self.key.updated();
                    self.sequence = 0;
                    self.message.clear();
                }
                // Sessions are never resumed.
                [NEW_SESSION_TICKET, 0, high, low, ref rest @ ..] if self.is_client => {
                    match usize::from(u16::from_be_bytes([high, low])) {
                        size if size > TICKET_SIZE_MAX => return Err(RecordError::Unexpected),
                        size if size > rest.len() => return Ok(()),
                        size => drop(self.message.drain(..4 + size)),
                    }
                }
                [] | [_] | [_, _] | [_, _, _] | [KEY_UPDATE, 0, 0, 1] => return Ok(()),
                _ => return Err(RecordError::Unexpected),
            }
        }
    }

    /// How many of the next records can be opened on several threads, if that is worth it.
    ///
    /// They must be full of data. Then the place of each one's content is known, and no key update is among them: the
    /// records behind one would be destroyed by the attempt with the old key.
    fn shared_run(&self, area: &[u8], Opened { data_size, used_size }: Opened) -> Option<usize> {
        let records = area[used_size..].chunks_exact(RECORD_SIZE_MAX);
        if self.workers.count() == 0 || records.len() <= PIECE_RECORDS || !self.message.is_empty() {
            return None;
        }
        let is_full = |(sequence, record): &(u64, &[u8])| {
            record[0] == APPLICATION_DATA
                && record::size_of_first(record) == Some(RECORD_SIZE_MAX)
                && self.key.looks_full_of_data(*sequence, record)
        };
        let count = (self.sequence..).zip(records).take_while(is_full).count();
        let shift_max = used_size - data_size + count * OVERHEAD_SIZE;
        (count > PIECE_RECORDS && shift_max <= CONTENT_SIZE_MAX).then_some(count)
    }

    /// Opens `count` records that are full of data: all of them, or none.
    fn open_run(&mut self, area: &mut [u8], opened: Opened, count: usize) -> Result<Opened, RecordError> {
        let Opened { data_size, used_size } = opened;
        let key = &self.key;
        let first = self.sequence;
        let pieces = area[used_size..][..count * RECORD_SIZE_MAX].chunks_mut(PIECE_RECORDS * RECORD_SIZE_MAX);
        let mut heads = vec![None; pieces.len()];
        self.workers.for_each(pieces.zip(&mut heads).enumerate(), |(index, (piece, head))| {
            let before = index * PIECE_RECORDS;
            *head = open_piece(key, first + before as u64, piece, used_size - data_size + before * OVERHEAD_SIZE);
        });
        for (index, head) in heads.into_iter().enumerate() {
            let head = head.ok_or(RecordError::NotAuthentic)?;
            area[data_size + index * PIECE_RECORDS * CONTENT_SIZE_MAX..][..head.len()].copy_from_slice(&head);
        }
        self.sequence = first + count as u64;
        self.idle_records = 0;
        Ok(Opened { data_size: data_size + count * CONTENT_SIZE_MAX, used_size: used_size + count * RECORD_SIZE_MAX })
    }
}

/// Opens records that are full of data. Their content belongs `shift` bytes before `piece`, where another thread may
/// still be reading, so those first bytes are returned. None if a record is not authentic.
fn open_piece(key: &TrafficKey, first: u64, piece: &mut [u8], shift: usize) -> Option<Vec<u8>> {
    let open = |index: usize, span: &mut [u8]| {
        let inner = key.open(first + index as u64, span, span.len() - RECORD_SIZE_MAX)?;
        (inner[CONTENT_SIZE_MAX] == APPLICATION_DATA).then_some(())
    };
    open(0, &mut piece[..RECORD_SIZE_MAX])?;
    let head = piece[..shift].to_vec();
    piece.copy_within(shift..CONTENT_SIZE_MAX, 0);
    for index in 1..piece.len() / RECORD_SIZE_MAX {
        open(index, &mut piece[index * CONTENT_SIZE_MAX - shift..(index + 1) * RECORD_SIZE_MAX])?;
    }
    Some(head)
}
