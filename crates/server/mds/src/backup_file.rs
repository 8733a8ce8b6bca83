//! The file `cairn metadata backup` writes. Table: `docs/formats/metadata.md`.
//!
//! It has a header, blocks of pairs with a checksum each, and a trailer that counts the pairs, which reveals a
//! truncated file.

use crate::base::Pairs;
use cairn_stdx::checksum::crc64;
use cairn_types::{ClusterId, Timestamp};
use std::io::{self, Read, Write};
use std::ops::RangeInclusive;

/// Version of the file.
const VERSION: u32 = 1;
/// Versions that are read. The lower bound never moves.
const VERSIONS_READ: RangeInclusive<u32> = 1..=VERSION;
/// The start of a backup.
pub const MAGIC: [u8; 8] = *b"CAIRNMDB";
const HEADER: usize = 64;
const BLOCK_HEADER: usize = 16;
/// Largest block read: a page of pairs, and one pair may be as large as a value of the key-value store.
const BLOCK_MAX: usize = 8 << 20;
/// Longest name of a cluster read.
const NAME_MAX: usize = 256;

/// What the file says of the state in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupHeader {
    pub cluster: ClusterId,
    pub name: String,
    /// Log index of the state.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// When it was made.
    pub wall_ns: Timestamp,
}

/// The file is not a backup, or is damaged.
#[derive(Debug, thiserror::Error)]
pub enum BackupFileError {
    /// An I/O error, or the file is truncated.
    #[error("{}", if .0.kind() == io::ErrorKind::UnexpectedEof { "the file is truncated".to_owned() } else { .0.to_string() })]
    Io(#[from] io::Error),
    /// Not what a backup looks like.
    #[error("{0}")]
    Content(&'static str),
    /// Of a later version.
    #[error("version {0} was written by a newer cairn; use that one")]
    Version(u32),
}

pub struct BackupWriter<W> {
    to: W,
    count: u64,
}

impl<W: Write> BackupWriter<W> {
    /// Begins with the header.
    ///
    /// # Errors
    /// When the write fails.
    pub fn begin(mut to: W, header: &BackupHeader) -> io::Result<Self> {
        let name = header.name.as_bytes();
        let mut bytes = Vec::with_capacity(HEADER + name.len());
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&u32::try_from(name.len()).expect("a name is short").to_le_bytes());
        bytes.extend_from_slice(&header.cluster.0);
        for number in [header.index, header.term, header.wall_ns.as_nanos()] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.extend_from_slice(name);
        let crc = crc64(&bytes);
        bytes.splice(HEADER - 8..HEADER - 8, crc.to_le_bytes()).for_each(drop);
        to.write_all(&bytes)?;
        Ok(Self { to, count: 0 })
    }

    /// Appends pairs, in as many blocks as they need.
    ///
    /// # Errors
    /// When the write fails.
    pub fn pairs(&mut self, pairs: &Pairs) -> io::Result<()> {
        let size = |(key, value): &(Vec<u8>, Vec<u8>)| 8 + key.len() + value.len();
        let mut rest = &pairs[..];
        while !rest.is_empty() {
            // A page may hold one large value behind many small ones.
            let mut bytes = 0;
            let fits = |pair: &&(Vec<u8>, Vec<u8>)| {
                bytes += size(pair);
                bytes <= BLOCK_MAX / 2
            };
            let (block, after) = rest.split_at(rest.iter().take_while(fits).count().max(1));
            self.block(block)?;
            rest = after;
        }
        Ok(())
    }

    fn block(&mut self, pairs: &[(Vec<u8>, Vec<u8>)]) -> io::Result<()> {
        let mut body = Vec::new();
        for (key, value) in pairs {
            for part in [key, value] {
                body.extend_from_slice(&u32::try_from(part.len()).expect("keys and values are bounded").to_le_bytes());
            }
            body.extend_from_slice(key);
            body.extend_from_slice(value);
        }
        assert!(body.len() <= BLOCK_MAX, "a pair larger than a block");
        self.count += pairs.len() as u64;
        self.to.write_all(&(body.len() as u32).to_le_bytes())?;
        self.to.write_all(&(pairs.len() as u32).to_le_bytes())?;
        self.to.write_all(&crc64(&body).to_le_bytes())?;
        self.to.write_all(&body)
    }

    /// Ends the file; returns how many pairs it has.
    ///
    /// # Errors
    /// When the write fails.
    pub fn end(mut self) -> io::Result<(W, u64)> {
        self.to.write_all(&[0; 8])?;
        self.to.write_all(&self.count.to_le_bytes())?;
        self.to.flush()?;
        Ok((self.to, self.count))
    }
}

/// Reads a whole backup.
///
/// # Errors
/// [`BackupFileError`] saying what is wrong with it.
pub fn read(mut from: impl Read) -> Result<(BackupHeader, Pairs), BackupFileError> {
    let header = read_header(&mut from)?;
    let mut pairs = Pairs::new();
    loop {
        let mut head = [0; BLOCK_HEADER];
        from.read_exact(&mut head)?;
        let size = half(&head, 0) as usize;
        let count = half(&head, 4);
        let crc = word(&head, 8);
        if size == 0 && count == 0 {
            if crc != pairs.len() as u64 {
                return Err(BackupFileError::Content("the file is missing some of its records"));
            }
            if from.read(&mut [0])? != 0 {
                return Err(BackupFileError::Content("there is data after the end of the backup"));
            }
            return Ok((header, pairs));
        }
        if size > BLOCK_MAX {
            return Err(BackupFileError::Content("a block is too large"));
        }
        // The buffer grows as data arrives, so a forged size costs no memory.
        let mut body = Vec::new();
        from.by_ref().take(size as u64).read_to_end(&mut body)?;
        if body.len() != size || crc64(&body) != crc {
            return Err(BackupFileError::Content("a block is damaged"));
        }
        read_pairs(&body, count, &mut pairs)?;
    }
}

fn half(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn word(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// Reads only the header of a backup.
///
/// # Errors
/// As [`read`].
pub fn read_header(from: &mut impl Read) -> Result<BackupHeader, BackupFileError> {
    let mut head = [0; HEADER];
    from.read_exact(&mut head)?;
    if head[..8] != MAGIC {
        return Err(BackupFileError::Content("this is not a metadata backup"));
    }
    if !VERSIONS_READ.contains(&half(&head, 8)) {
        return Err(BackupFileError::Version(half(&head, 8)));
    }
    let size = half(&head, 12) as usize;
    if size > NAME_MAX {
        return Err(BackupFileError::Content("the header is damaged"));
    }
    let mut name = vec![0; size];
    from.read_exact(&mut name)?;
    let sealed = [&head[..HEADER - 8], &name].concat();
    if crc64(&sealed) != word(&head, HEADER - 8) {
        return Err(BackupFileError::Content("the header is damaged"));
    }
    let name = String::from_utf8(name).map_err(|_| BackupFileError::Content("the header is damaged"))?;
    let cluster = ClusterId(head[16..32].try_into().expect("sixteen bytes"));
    Ok(BackupHeader {
        cluster,
        name,
        index: word(&head, 32),
        term: word(&head, 40),
        wall_ns: Timestamp::from_nanos(word(&head, 48)),
    })
}

fn read_pairs(mut body: &[u8], count: u32, pairs: &mut Pairs) -> Result<(), BackupFileError> {
    for _ in 0..count {
        let (head, rest) = body.split_at_checked(8).ok_or(BackupFileError::Content("a record is truncated"))?;
        let key = half(head, 0) as usize;
        let value = half(head, 4) as usize;
        let (key, rest) = rest.split_at_checked(key).ok_or(BackupFileError::Content("a key is truncated"))?;
        let (value, rest) = rest.split_at_checked(value).ok_or(BackupFileError::Content("a value is truncated"))?;
        if pairs.last().is_some_and(|(last, _)| last.as_slice() >= key) {
            return Err(BackupFileError::Content("keys are out of order"));
        }
        pairs.push((key.to_vec(), value.to_vec()));
        body = rest;
    }
    if body.is_empty() { Ok(()) } else { Err(BackupFileError::Content("a block has trailing bytes")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_stdx::Rng;

    fn sample() -> (BackupHeader, Pairs, Vec<u8>) {
        let header = BackupHeader {
            cluster: ClusterId([3; 16]),
            name: "stor1".into(),
            index: 900,
            term: 4,
            wall_ns: Timestamp::from_nanos(77),
        };
        let pairs: Pairs = (0u32..300).map(|n| (n.to_be_bytes().to_vec(), vec![n as u8; n as usize])).collect();
        let mut writer = BackupWriter::begin(Vec::new(), &header).unwrap();
        pairs.chunks(70).for_each(|page| writer.pairs(&page.to_vec()).unwrap());
        let (bytes, count) = writer.end().unwrap();
        assert_eq!(count, 300);
        (header, pairs, bytes)
    }

    #[test]
    fn a_backup_is_read_as_it_was_written() {
        let (header, pairs, bytes) = sample();
        assert_eq!(&bytes[..16], b"CAIRNMDB\x01\0\0\0\x05\0\0\0");
        assert_eq!(bytes.len(), HEADER + 5 + 5 * BLOCK_HEADER + BLOCK_HEADER + 300 * 12 + (0..300).sum::<usize>());
        assert_eq!(read(&bytes[..]).unwrap(), (header, pairs));
    }

    #[test]
    fn a_backup_with_any_byte_changed_or_cut_is_refused_or_the_same() {
        let (_, _, bytes) = sample();
        for end in 0..bytes.len() {
            assert!(read(&bytes[..end]).is_err(), "cut at {end}");
        }
        let mut rng = Rng::new(1);
        for _ in 0..2000 {
            let mut bytes = bytes.clone();
            let at = rng.below(bytes.len() as u64) as usize;
            bytes[at] ^= 1 << rng.below(8);
            assert!(read(&bytes[..]).is_err(), "byte {at} changed");
        }
        assert!(read(&[&bytes[..], &[0]].concat()[..]).is_err(), "trailing bytes");
    }
}
