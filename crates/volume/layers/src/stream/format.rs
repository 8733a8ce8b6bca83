//! The bytes of a snapshot stream, version 1. Layout: `docs/formats/layers.md`.

use crate::Error;
use cairn_env::{Buf, BufMut};
use cairn_stdx::checksum::crc64;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64};
use cairn_wire::mds::encryption::Encryption;
use cairn_wire::mds::layers::{LAYERED_SIZE_MAX, SnapshotLabel};
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use serde::{Deserialize, Serialize};

const MAGIC: [u8; 8] = *b"CAIRNSNP";
const VERSION: u32 = 1;
/// Largest payload of a record.
pub const PAYLOAD_MAX: usize = 1 << 20;

const BEGIN: u32 = 1;
const DATA: u32 = 2;
const ZERO: u32 = 3;
const END: u32 = 4;
/// Replaces `BEGIN` in a stream whose data records hold ciphertext.
const BEGIN_ENCRYPTED: u32 = 5;

/// What a stream holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begin {
    pub snapshot: SnapshotLabel,
    /// The snapshot that the receiver must have; absent in a full stream.
    pub base: Option<SnapshotLabel>,
    /// Size of the snapshot in bytes.
    pub size: u64,
    /// An upper bound of the bytes in data records, for progress bars.
    pub data_size: u64,
}

/// A record after the first. Offsets and lengths are bytes, in whole blocks, ascending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// The content at an offset.
    Data(u64, Buf),
    /// Offset and length of a range that reads as zeros.
    Zero(u64, u64),
}

/// The checksum of a record covers the one before it, so a missing or repeated record is noticed.
fn chained(previous: u64, header: &[u8; 24], payload: &[u8]) -> u64 {
    crc64(&[&previous.to_le_bytes()[..], header, &crc64(payload).to_le_bytes()].concat())
}

fn refused(why: impl Into<String>) -> Error {
    Error::Stream(why.into())
}

pub struct Writer<W> {
    out: W,
    checksum: u64,
}

/// Every function fails with [`Error::Io`] when the output does.
impl<W: AsyncWrite + Unpin> Writer<W> {
    /// Writes the start of a stream.
    pub async fn begin(out: W, begin: &Begin) -> Result<Self, Error> {
        Self::begin_with(out, begin, None).await
    }

    /// As [`Writer::begin`], for a snapshot that may be encrypted.
    pub async fn begin_with(mut out: W, begin: &Begin, encryption: Option<Encryption>) -> Result<Self, Error> {
        out.write_all(&[&MAGIC[..], &VERSION.to_le_bytes()].concat()).await?;
        let mut writer = Self { out, checksum: 0 };
        match encryption {
            None => writer.put(BEGIN, 0, 0, &cairn_wire::encode(begin)).await?,
            Some(encryption) => writer.put(BEGIN_ENCRYPTED, 0, 0, &cairn_wire::encode(&(begin, encryption))).await?,
        }
        Ok(writer)
    }

    pub async fn record(&mut self, record: &Record) -> Result<(), Error> {
        match record {
            Record::Data(offset, data) => self.put(DATA, *offset, data.len() as u64, data).await,
            Record::Zero(offset, len) => self.put(ZERO, *offset, *len, &[]).await,
        }
    }

    /// Writes the end and flushes.
    pub async fn end(mut self) -> Result<(), Error> {
        self.put(END, 0, 0, &[]).await?;
        Ok(self.out.flush().await?)
    }

    async fn put(&mut self, kind: u32, offset: u64, len: u64, payload: &[u8]) -> Result<(), Error> {
        assert!(payload.len() <= PAYLOAD_MAX, "a record of {} bytes", payload.len());
        let fields =
            [&kind.to_le_bytes()[..], &(payload.len() as u32).to_le_bytes(), &offset.to_le_bytes(), &len.to_le_bytes()];
        let header: [u8; 24] = fields.concat().try_into().expect("24 bytes");
        self.checksum = chained(self.checksum, &header, payload);
        self.out.write_all(&[&header[..], &self.checksum.to_le_bytes()].concat()).await?;
        Ok(self.out.write_all(payload).await?)
    }
}

/// Reads and checks a stream. It holds one record at a time.
pub struct Reader<R> {
    input: R,
    checksum: u64,
    /// Bytes read so far.
    position: u64,
    /// The part of the snapshot that later records may cover.
    rest: std::ops::Range<u64>,
    encryption: Option<Encryption>,
}

/// Every function fails with [`Error::Stream`] for bytes that are not a whole, undamaged stream.
impl<R: AsyncRead + Unpin> Reader<R> {
    /// Reads the start of a stream.
    pub async fn begin(input: R) -> Result<(Self, Begin), Error> {
        let mut reader = Self { input, checksum: 0, position: 0, rest: 0..0, encryption: None };
        let mut magic = [0; 8];
        let mut version = [0; 4];
        if reader.input.read(&mut magic[..1]).await? == 0 {
            return Err(refused("it is empty"));
        }
        reader.position = 1;
        match reader.fill(&mut magic[1..]).await {
            Ok(()) if magic == MAGIC => reader.fill(&mut version).await?,
            Ok(()) | Err(Error::Stream(_)) => return Err(refused("it was not written by `cairn snapshot send`")),
            Err(error) => return Err(error),
        }
        if let version @ (0 | 2..) = u32::from_le_bytes(version) {
            return Err(refused(format!("it has format version {version}, and this release reads version {VERSION}")));
        }
        let (kind, _, _, payload) = reader.take().await?;
        let is_valid =
            |begin: &Begin| (1..=LAYERED_SIZE_MAX).contains(&begin.size) && begin.size.is_multiple_of(BLOCK_SIZE_U64);
        let begin = match kind {
            BEGIN => cairn_wire::decode("stream header", &payload).ok(),
            BEGIN_ENCRYPTED => cairn_wire::decode("stream header", &payload).ok().map(|(begin, encryption)| {
                reader.encryption = Some(encryption);
                begin
            }),
            _ => None,
        };
        let begin = begin.filter(is_valid).ok_or_else(|| refused("its header is malformed"))?;
        reader.rest = 0..begin.size;
        Ok((reader, begin))
    }

    /// The encryption of its data records.
    pub fn encryption(&self) -> Option<Encryption> {
        self.encryption
    }

    /// The next record; none once the end was read and nothing follows it.
    pub async fn next(&mut self) -> Result<Option<Record>, Error> {
        let at = self.position;
        let (kind, offset, len, payload) = self.take().await?;
        let fits = len > 0
            && self.rest.contains(&offset)
            && len <= self.rest.end - offset
            && (offset | len) % BLOCK_SIZE as u64 == 0;
        let record = match kind {
            END if self.input.read(&mut [0]).await? > 0 => return Err(refused("more data follow its end")),
            END => return Ok(None),
            DATA if fits && len == payload.len() as u64 => Record::Data(offset, payload),
            ZERO if fits && payload.is_empty() => Record::Zero(offset, len),
            _ => return Err(refused(format!("the record at byte {at} is malformed"))),
        };
        self.rest.start = offset + len;
        Ok(Some(record))
    }

    async fn take(&mut self) -> Result<(u32, u64, u64, Buf), Error> {
        let at = self.position;
        let mut header = [0; 24];
        let mut checksum = [0; 8];
        let damaged = || refused(format!("it is damaged in the record at byte {at}"));
        self.fill(&mut header).await?;
        self.fill(&mut checksum).await?;
        let number = |from: usize| u64::from_le_bytes(header[from..from + 8].try_into().expect("eight bytes"));
        let kind = number(0) as u32;
        let size = (number(0) >> 32) as usize;
        if size > PAYLOAD_MAX {
            return Err(damaged());
        }
        let mut payload = BufMut::recycled(size);
        self.fill(&mut payload).await?;
        self.checksum = chained(self.checksum, &header, &payload);
        if self.checksum.to_le_bytes() != checksum {
            return Err(damaged());
        }
        Ok((kind, number(8), number(16), payload.freeze()))
    }

    async fn fill(&mut self, bytes: &mut [u8]) -> Result<(), Error> {
        match self.input.read_exact(bytes).await {
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Err(refused("it is truncated")),
            outcome => {
                self.position += bytes.len() as u64;
                Ok(outcome?)
            }
        }
    }
}
