//! An object with the contents of many small files or objects, each behind the key of its row.

use super::codec::{Reader, put_bytes};

#[derive(Debug, Default)]
pub struct Bundle(pub Vec<u8>);

impl Bundle {
    /// A bundle is closed at this size. Content of this size or more gets an index instead.
    pub(crate) const SIZE: u64 = 1 << 20;
    pub(crate) const SIZE_MAX: usize = 4 << 20;

    /// Adds a record, and returns the offset of its content.
    pub fn push(&mut self, key: &[u8], content: &[u8]) -> u32 {
        put_bytes(&mut self.0, key);
        put_bytes(&mut self.0, content);
        (self.0.len() - content.len()) as u32
    }

    /// The key, the offset and the content of each record, up to the first that is malformed.
    pub fn records(&self) -> impl Iterator<Item = (&[u8], u32, &[u8])> {
        let mut reader = Reader(&self.0);
        std::iter::from_fn(move || {
            let key = reader.bytes()?;
            let content = reader.bytes()?;
            Some((key, (self.0.len() - reader.0.len() - content.len()) as u32, content))
        })
    }

    /// These bytes of it.
    pub fn content(&self, offset: u32, size: u32) -> Option<&[u8]> {
        self.0.get(offset as usize..)?.get(..size as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bundle_has_its_documented_bytes_and_nothing_is_read_beyond_them() {
        let mut bundle = Bundle::default();
        assert_eq!([bundle.push(b"k", b"one"), bundle.push(b"l", b"2")], [3, 9]);
        assert_eq!(bundle.0, b"\x01k\x03one\x01l\x012");
        assert_eq!(Vec::from_iter(bundle.records()), [(&b"k"[..], 3, &b"one"[..]), (&b"l"[..], 9, &b"2"[..])]);
        assert_eq!(bundle.content(3, 3), Some(&b"one"[..]));
        assert!(bundle.content(9, 2).is_none() && bundle.content(u32::MAX, u32::MAX).is_none());
        bundle.0.pop();
        assert_eq!(bundle.records().count(), 1);
    }
}
