//! Where an image is read from: a file, a block device, a stream, or the volume that holds a stream.

use super::{ImageTransferError, PIECE_SIZE, Result};
use blocking::{Unblock, unblock};
use cairn_env::block::{BlockOp, BlockReply};
use cairn_export::Volume;
use cairn_image::HEAD_SIZE;
use cairn_image::qcow2::Source;
use futures::{AsyncRead, AsyncReadExt};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Seek};
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::sync::Arc;

/// An image that is about to be imported.
pub struct Input(pub(super) Kind);

pub(super) enum Kind {
    File(FileSource),
    Stream(Stream),
}

impl Input {
    /// A file, a block device or a pipe. A pipe must deliver `size` bytes, if that is given.
    pub fn of_file(mut file: File, size: Option<u64>) -> io::Result<Self> {
        let kind = file.metadata()?.file_type();
        if kind.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        // Standard input may be a file of which a part has been read.
        if !(kind.is_file() || kind.is_block_device()) || file.stream_position()? > 0 {
            return Ok(Self::of_stream(Unblock::with_capacity(4 * PIECE_SIZE, file), size));
        }
        let found = file.seek(io::SeekFrom::End(0))?;
        check_size(found, size)?;
        Ok(Self(Kind::File(FileSource { file: Arc::new(file), size: found })))
    }

    /// A stream, which must deliver `size` bytes, if that is given.
    pub fn of_stream(reader: impl AsyncRead + Unpin + 'static, size: Option<u64>) -> Self {
        Self(Kind::Stream(Stream { reader: Box::new(reader), size, head: Vec::new(), received: 0 }))
    }

    /// The first bytes, from which the format is detected.
    pub(super) async fn head(&mut self) -> Result<Vec<u8>> {
        match &mut self.0 {
            Kind::File(file) => file.read(0, file.size.min(HEAD_SIZE as u64) as usize).await,
            Kind::Stream(stream) => stream.peek(HEAD_SIZE).await,
        }
    }

    pub(super) fn size(&self) -> Option<u64> {
        match &self.0 {
            Kind::File(file) => Some(file.size),
            Kind::Stream(stream) => stream.size,
        }
    }
}

fn check_size(found: u64, expected: Option<u64>) -> io::Result<()> {
    let text = match expected {
        Some(size) if found < size => format!("it is truncated: it ends after {found} of {size} bytes"),
        Some(size) if found > size => format!("it has more than the {size} bytes that were announced"),
        _ => return Ok(()),
    };
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

/// An image that can be read only once, from its start to its end.
pub(super) struct Stream {
    reader: Box<dyn AsyncRead + Unpin>,
    size: Option<u64>,
    /// What [`Stream::peek`] has read, until it is read again.
    head: Vec<u8>,
    received: u64,
}

impl Stream {
    /// The first `len` bytes, which the next read returns again. That must not be shorter.
    pub(super) async fn peek(&mut self, len: usize) -> Result<Vec<u8>> {
        self.head = self.read(len).await?;
        Ok(self.head.clone())
    }

    /// The next `len` bytes. There are fewer only at the end.
    pub(super) async fn read(&mut self, len: usize) -> Result<Vec<u8>> {
        let mut bytes = std::mem::take(&mut self.head);
        let mut filled = bytes.len();
        bytes.resize(len, 0);
        while filled < len {
            let count = self.reader.read(&mut bytes[filled..]).await.map_err(ImageTransferError::Read)?;
            filled += count;
            self.received += count as u64;
            if count == 0 || self.size.is_some_and(|size| self.received > size) {
                check_size(self.received, self.size).map_err(ImageTransferError::Read)?;
                break;
            }
        }
        bytes.truncate(filled);
        Ok(bytes)
    }
}

/// A file or a block device.
pub(super) struct FileSource {
    pub(super) file: Arc<File>,
    size: u64,
}

impl Source for FileSource {
    type Error = ImageTransferError;

    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>> {
        let file = Arc::clone(&self.file);
        let mut bytes = vec![0; len];
        unblock(move || file.read_exact_at(&mut bytes, offset).map(|()| bytes)).await.map_err(ImageTransferError::Read)
    }

    async fn next_data(&self, offset: u64) -> Result<Range<u64>> {
        let file = Arc::clone(&self.file);
        let size = self.size;
        let find = move || match seek(&*file, SeekFrom::Data(offset)) {
            Ok(start) => Ok(start.min(size)..seek(&*file, SeekFrom::Hole(start))?.min(size)),
            // Either the rest is a hole, or the file has shrunk.
            Err(Errno::NXIO) => check_size(seek(&*file, SeekFrom::End(0))?.min(size), Some(size)).map(|()| size..size),
            // Block devices and some file systems do not report holes.
            Err(_) => Ok(offset..size),
        };
        unblock(find).await.map_err(ImageTransferError::Read)
    }
}

/// The first `size` bytes of a volume.
pub(super) struct VolumeSource {
    pub(super) volume: Volume,
    pub(super) size: u64,
}

impl Source for VolumeSource {
    type Error = ImageTransferError;

    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>> {
        match self.volume.run(BlockOp::Read { offset, len: len as u32 }).await? {
            BlockReply::Data(parts) => Ok(parts.iter().map(|part| &part[..]).collect::<Vec<_>>().concat()),
            _ => Err(crate::Error::Refused("a read was not answered with data".to_owned()).into()),
        }
    }
}
