//! A folder as a stream in the pax format of tar (POSIX.1-2001).

use super::folder::is_file_name;
use super::{BucketAccess, DirectError, Download, Folder, ListedObject, ObjectName, Result};
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use hyper::HeaderMap;
use std::io;

const BLOCK_SIZE: usize = 512;
/// What the fields of a header hold. An extended header has the rest.
const NAME_SIZE_MAX: usize = 100;
const NUMBER_MAX: u64 = 0o777_7777_7777;

type Pieces = BoxStream<'static, io::Result<Bytes>>;

impl Folder {
    /// The name of the directory in its archive: its own, or `otherwise`.
    pub fn archive_name<'a>(&'a self, otherwise: &'a str) -> &'a str {
        self.prefix.split_terminator('/').next_back().filter(|name| is_file_name(name)).unwrap_or(otherwise)
    }
}

impl BucketAccess {
    /// The objects of a folder, read one after the other. The stream ends with an error at one that cannot be read.
    pub fn archive(&self, folder: &Folder) -> Result<Pieces> {
        let top = folder.archive_name(&self.bucket);
        let mut members = Vec::new();
        for entry in &folder.entries {
            members.extend(folder.path_of(entry).map(|path| (format!("{top}/{path}"), entry.clone())));
        }
        let odd = folder.entries.len() - members.len();
        if odd > 0 {
            let why = format!("{odd} key(s) in the folder cannot be paths of files, as with `..` or `//` in them");
            return Err(DirectError::Refused(format!("{why}; download the objects one by one")));
        }
        let access = self.clone();
        let members = stream::iter(members).then(move |(path, entry)| member(access.clone(), path, entry));
        Ok(members.try_flatten().chain(piece(vec![0; 2 * BLOCK_SIZE])).boxed())
    }
}

async fn member(access: BucketAccess, path: String, entry: ListedObject) -> io::Result<Pieces> {
    let modified = entry.modified.unwrap_or(0);
    if path.ends_with('/') {
        return Ok(piece(headers(&path, 0, modified)));
    }
    let name = ObjectName { key: entry.key, version: entry.version };
    let no_range = HeaderMap::new();
    let Download { size, body, .. } = access.download(name, &no_range).await.map_err(io::Error::other)?;
    let padding = vec![0; (size.next_multiple_of(BLOCK_SIZE as u64) - size) as usize];
    Ok(piece(headers(&path, size, modified)).chain(body).chain(piece(padding)).boxed())
}

fn piece(bytes: Vec<u8>) -> Pieces {
    stream::iter((!bytes.is_empty()).then(|| Ok(Bytes::from(bytes)))).boxed()
}

/// The header of a file or directory, after an extended one if it needs that.
fn headers(path: &str, size: u64, modified: u64) -> Vec<u8> {
    let mut all = Vec::new();
    if path.len() > NAME_SIZE_MAX || !path.is_ascii() || size > NUMBER_MAX {
        let records = [record("path", path), record("size", &size.to_string())].concat();
        all.extend(header("PaxHeader", records.len() as u64, modified, b'x'));
        all.extend(records.bytes());
        all.resize(all.len().next_multiple_of(BLOCK_SIZE), 0);
    }
    all.extend(header(path, size, modified, if path.ends_with('/') { b'5' } else { b'0' }));
    all
}

/// A record starts with its own length, which counts its digits too.
fn record(key: &str, value: &str) -> String {
    let rest = format!(" {key}={value}\n");
    let with_digits = |length: usize| rest.len() + length.to_string().len();
    format!("{}{rest}", with_digits(with_digits(rest.len())))
}

fn header(path: &str, size: u64, modified: u64, kind: u8) -> [u8; BLOCK_SIZE] {
    let mut block = [0; BLOCK_SIZE];
    let mut put = |at: usize, bytes: &[u8]| block[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, &path.as_bytes()[..path.len().min(NAME_SIZE_MAX)]);
    put(100, if kind == b'5' { b"0000755" } else { b"0000644" });
    put(108, b"0000000");
    put(116, b"0000000");
    put(124, format!("{:011o}", size.min(NUMBER_MAX)).as_bytes());
    put(136, format!("{:011o}", modified.min(NUMBER_MAX)).as_bytes());
    // The checksum counts its own field as spaces.
    put(148, b"        ");
    put(156, &[kind]);
    put(257, b"ustar");
    put(263, b"00");
    let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
    block[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    block
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_has_its_own_length_also_where_that_gains_a_digit() {
        for size in (0..20).chain(85..100).chain(985..1000) {
            let record = record("path", &"a".repeat(size));
            assert_eq!(record.split(' ').next().unwrap().parse(), Ok(record.len()));
        }
    }

    #[test]
    fn a_long_name_and_a_large_size_get_an_extended_header() {
        assert_eq!(headers("d/a", NUMBER_MAX, 1).len(), BLOCK_SIZE);
        let large = headers("d/é", 5 << 40, 1);
        assert_eq!((large.len(), large[156], large[2 * BLOCK_SIZE + 156]), (3 * BLOCK_SIZE, b'x', b'0'));
        assert!(large[BLOCK_SIZE..].starts_with("13 path=d/é\n22 size=5497558138880\n\0".as_bytes()));
    }
}
