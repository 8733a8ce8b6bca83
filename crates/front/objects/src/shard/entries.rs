//! All that an index has of one key, as a split reads, copies and removes it.

use super::blobs::{self, StoredPiece};
use super::versions::{account, is_inline, parts_of};
use crate::Error;
use crate::index::Index;
use crate::keys::{self, UPLOADS, VERSIONS};
use crate::model::{Object, Part};
use crate::protocol::Blob;

/// Entries of the index that one step of a walk examines.
const WALKED_MAX: usize = 256;

/// A bucket and a key of it.
pub type Name = (u64, String);

/// A version or an upload.
#[derive(PartialEq)]
pub struct Entry {
    position: Vec<u8>,
    object: Object,
    parts: Vec<Part>,
    /// A body that is deleted together with its entry.
    inline: Option<StoredPiece>,
}

impl Entry {
    /// True for a version that has one body, and no parts.
    fn is_whole(&self) -> bool {
        self.is_counted() && self.object.parts == 0
    }

    fn is_counted(&self) -> bool {
        self.position[0] == VERSIONS && !self.object.is_delete_marker
    }

    fn blob(&self, nonce: u64) -> Blob {
        Blob { body: self.object.body, nonce }
    }

    /// Its blobs with their sizes, but for an inline body.
    pub fn blobs(&self) -> impl Iterator<Item = (Blob, u64)> {
        let whole = (self.is_whole() && !is_inline(&self.object)).then(|| (self.blob(0), self.object.size));
        self.parts.iter().map(|part| (self.blob(part.nonce), part.size)).chain(whole)
    }

    fn bytes(&self) -> i64 {
        let bytes = if self.is_whole() { self.object.size } else { self.parts.iter().map(|part| part.size).sum() };
        bytes.cast_signed()
    }
}

pub fn read(index: &Index, name: &Name) -> Result<Vec<Entry>, Error> {
    let (bucket, key) = name;
    let mut all = Vec::new();
    for table in [VERSIONS, UPLOADS] {
        for (position, object) in index.first::<Object>(&keys::name(table, *bucket, key), usize::MAX)? {
            let mut entry = Entry { position, object, parts: Vec::new(), inline: None };
            if table == UPLOADS || entry.object.parts > 0 {
                entry.parts = parts_of(index, entry.object.body)?;
            } else if entry.is_whole() && is_inline(&entry.object) {
                entry.inline = index.get(&keys::piece(entry.blob(0), 0))?;
            }
            all.push(entry);
        }
    }
    Ok(all)
}

/// Removes entries and makes their bodies garbage. The usage stays.
pub fn remove(index: &mut Index, entries: &[Entry]) {
    for entry in entries {
        index.delete(entry.position.clone());
        entry.parts.iter().for_each(|part| index.delete(keys::part(entry.object.body, part.number)));
        entry.blobs().for_each(|(blob, _)| blobs::release(index, blob));
        entry.inline.iter().for_each(|_| index.delete(keys::piece(entry.blob(0), 0)));
    }
}

/// Gives a key these entries and no others. The pieces of their blobs must be there.
pub fn replace(index: &mut Index, name: &Name, new: Vec<Entry>) -> Result<(), Error> {
    let old = read(index, name)?;
    if old == new {
        return Ok(());
    }
    remove(index, &old);
    old.iter().try_for_each(|entry| account(index, name.0, -i64::from(entry.is_counted()), -entry.bytes()))?;
    for entry in new {
        index.put(entry.position.clone(), &entry.object);
        entry.parts.iter().for_each(|part| index.put(keys::part(entry.object.body, part.number), part));
        entry.blobs().try_for_each(|(blob, size)| blobs::claim(index, blob, size))?;
        entry.inline.iter().for_each(|piece| index.put(keys::piece(entry.blob(0), 0), piece));
        account(index, name.0, entry.is_counted().into(), entry.bytes())?;
    }
    Ok(())
}

/// Some of the keys that have versions or uploads, from the index key `from` on, and where to go on.
pub fn walk(index: &Index, from: &[u8]) -> Result<(Vec<Name>, Option<Vec<u8>>), Error> {
    let table = if from.first() == Some(&UPLOADS) { UPLOADS } else { VERSIONS };
    let mut names = Vec::new();
    for entry in index.scan::<()>(&[table], from)?.take(WALKED_MAX) {
        let position = entry?.0;
        names.push((keys::number_of(&position)?, keys::key_of(&position)?));
    }
    names.dedup();
    let next = names.last().map(|(bucket, key)| keys::after_name(table, *bucket, key));
    Ok((names, next.or((table == VERSIONS).then(|| vec![UPLOADS]))))
}
