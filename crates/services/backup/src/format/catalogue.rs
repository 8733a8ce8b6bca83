//! A page of the catalogue of a directory or a bucket: sorted rows, or the pages below it.

use super::Reference;
use super::codec::{Reader, put_bytes, put_number, put_reference};

/// Levels above the leaves. Each page there has at least two rows when it is split, so this is never reached.
const LEVEL_MAX: u8 = 64;
/// Bytes that a row takes beside its key and its value, about.
const ROW_OVERHEAD: usize = 32;

/// The objects that belong to a row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Content {
    #[default]
    Empty,
    /// These bytes of a bundle.
    Bundled { bundle: Reference, offset: u32, size: u32 },
    /// So many bytes, which are stored as those of a volume are.
    Indexed { root: Reference, size: u64 },
    /// The page of the next lower level that begins with the key of this row.
    Page(Reference),
}

impl Content {
    pub(crate) fn size(self) -> u64 {
        match self {
            Self::Empty | Self::Page(_) => 0,
            Self::Bundled { size, .. } => size.into(),
            Self::Indexed { size, .. } => size,
        }
    }

    fn encode(self, out: &mut Vec<u8>) {
        let (kind, object, numbers) = match self {
            Self::Empty => (0, None, [None, None]),
            Self::Bundled { bundle, offset, size } => (1, Some(bundle), [Some(offset.into()), Some(size.into())]),
            Self::Indexed { root, size } => (2, Some(root), [Some(size), None]),
            Self::Page(page) => (3, Some(page), [None, None]),
        };
        out.push(kind);
        object.into_iter().for_each(|object| put_reference(out, object));
        numbers.into_iter().flatten().for_each(|number| put_number(out, number));
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        Some(match reader.array::<1>()? {
            [0] => Self::Empty,
            [1] => Self::Bundled { bundle: reader.reference()?, offset: reader.short()?, size: reader.short()? },
            [2] => {
                let root = reader.reference()?;
                Self::Indexed { root, size: reader.number().filter(|size| *size <= cairn_wire::mds::SIZE_MAX)? }
            }
            [3] => Self::Page(reader.reference()?),
            _ => return None,
        })
    }
}

/// A row within its page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowRef<'a> {
    /// Its first byte names its table.
    pub key: &'a [u8],
    /// What that table stores.
    pub bytes: &'a [u8],
    pub content: Content,
}

/// A row without its key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Value {
    pub bytes: Vec<u8>,
    pub content: Content,
}

pub(crate) type Row = (Vec<u8>, Value);

impl Value {
    pub fn plain(bytes: Vec<u8>) -> Self {
        Self { bytes, content: Content::Empty }
    }

    pub fn with_key<'a>(&'a self, key: &'a [u8]) -> RowRef<'a> {
        RowRef { key, bytes: &self.bytes, content: self.content }
    }
}

impl<'a> RowRef<'a> {
    /// Bytes of a key and its value. An inode has up to 1 MiB of attributes, and an object 10,000 parts.
    pub(crate) const SIZE_MAX: usize = 3 << 20;

    pub(crate) fn value(self) -> Value {
        Value { bytes: self.bytes.to_vec(), content: self.content }
    }

    pub(crate) fn size(self) -> usize {
        self.key.len() + self.bytes.len() + ROW_OVERHEAD
    }

    fn decode(reader: &mut Reader<'a>) -> Option<Self> {
        Some(Self { key: reader.bytes()?, bytes: reader.bytes()?, content: Content::decode(reader)? })
    }
}

/// See the module. It has at least one row.
#[derive(Debug)]
pub struct CataloguePage {
    bytes: Vec<u8>,
    /// Where each row begins.
    starts: Vec<u32>,
}

impl CataloguePage {
    pub(crate) const SIZE_MAX: usize = 8 << 20;

    /// The bytes of a page with these rows, which ascend. A leaf has level 0.
    pub fn encode(level: u8, rows: &[RowRef<'_>]) -> Vec<u8> {
        let mut out = vec![level];
        for row in rows {
            put_bytes(&mut out, row.key);
            put_bytes(&mut out, row.bytes);
            row.content.encode(&mut out);
        }
        out
    }

    /// The inverse of [`CataloguePage::encode`].
    pub fn decode(mut bytes: Vec<u8>) -> Option<Self> {
        let (level, rest) = bytes.split_first().filter(|_| bytes.len() <= Self::SIZE_MAX)?;
        let mut reader = Reader(rest);
        let mut starts = Vec::new();
        let mut previous = None;
        while !reader.0.is_empty() {
            starts.push((bytes.len() - reader.0.len()) as u32);
            let row = RowRef::decode(&mut reader)?;
            let is_ascending = previous.replace(row.key) < Some(row.key);
            (is_ascending && matches!(row.content, Content::Page(_)) == (*level > 0)).then_some(())?;
        }
        let is_sound = *level <= LEVEL_MAX && !starts.is_empty();
        bytes.shrink_to_fit();
        is_sound.then_some(Self { bytes, starts })
    }

    /// 0 for a leaf.
    pub fn level(&self) -> u8 {
        self.bytes[0]
    }

    /// The rows in ascending order of their keys.
    pub fn rows(&self) -> impl Iterator<Item = RowRef<'_>> {
        self.rows_from(&[])
    }

    pub(crate) fn rows_from<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = RowRef<'a>> + use<'a> {
        let first = self.starts.partition_point(|start| self.key_at(*start) < key);
        (first..self.count()).map(move |index| self.row(index))
    }

    pub(crate) fn count(&self) -> usize {
        self.starts.len()
    }

    pub(crate) fn memory_size(&self) -> usize {
        self.bytes.len() + self.starts.capacity() * size_of::<u32>()
    }

    pub(crate) fn row(&self, index: usize) -> RowRef<'_> {
        RowRef::decode(&mut Reader(&self.bytes[self.starts[index] as usize..])).expect("each row was decoded before")
    }

    fn key_at(&self, start: u32) -> &[u8] {
        Reader(&self.bytes[start as usize..]).bytes().expect("each row was decoded before")
    }

    /// The last row whose key is not above this one, or else the first.
    pub(crate) fn index_of(&self, key: &[u8]) -> usize {
        self.starts.partition_point(|start| self.key_at(*start) <= key).saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::Timestamp;

    const OBJECT: Reference = Reference { time_ns: Timestamp::from_nanos(1), number: 2, checksum: 3 };

    fn row(key: &'static str, content: Content) -> RowRef<'static> {
        RowRef { key: key.as_bytes(), bytes: b"v", content }
    }

    #[test]
    fn a_page_has_its_documented_bytes() {
        let rows = [row("a", Content::Empty), row("b", Content::Bundled { bundle: OBJECT, offset: 300, size: 5 })];
        let words = Vec::from_iter([1_u64, 2, 3].into_iter().flat_map(u64::to_le_bytes));
        let bytes = [&b"\0\x01a\x01v\0\x01b\x01v\x01"[..], &words[..], &[0xac, 2, 5][..]].concat();
        assert_eq!(CataloguePage::encode(0, &rows), bytes);
        assert_eq!(Vec::from_iter(CataloguePage::decode(bytes).unwrap().rows()), rows);
    }

    #[test]
    fn a_page_that_is_empty_unsorted_truncated_or_of_the_wrong_level_is_refused() {
        let a = row("a", Content::Indexed { root: OBJECT, size: 9 });
        let b = row("b", Content::Empty);
        let branch = row("c", Content::Page(OBJECT));
        let huge = Content::Indexed { root: OBJECT, size: u64::MAX };
        let is_read = |level, rows: &[RowRef<'_>]| CataloguePage::decode(CataloguePage::encode(level, rows)).is_some();
        assert!(is_read(0, &[a, b]) && is_read(1, &[branch]));
        assert!(!is_read(0, &[]) && !is_read(0, &[b, a]) && !is_read(0, &[a, a]) && !is_read(0, &[row("a", huge)]));
        assert!(!is_read(0, &[branch]) && !is_read(1, &[a]) && !is_read(LEVEL_MAX + 1, &[branch]));
        let bytes = CataloguePage::encode(0, &[a]);
        assert!((0..bytes.len()).all(|size| CataloguePage::decode(bytes[..size].to_vec()).is_none()));
    }
}
