//! The versions of a bucket's backup.

use super::catalogue::{Catalogue, Scan};
use super::left_out::mark_of;
use super::malformed;
use super::reading::{BATCH_SIZE_MAX, Batches, ITEM_OVERHEAD, Item, Reading};
use crate::Result;
use crate::format::rows::{object_name, object_of, object_prefix};
use crate::format::{Value, version_of};
use cairn_objects::Version;
use serde::{Deserialize, Serialize};

/// Some objects of a bucket. The default is all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Selection {
    /// Selects only the object with this key.
    pub object: Option<String>,
    /// One version of that.
    pub version: Option<String>,
    /// Otherwise, the start of their keys.
    pub prefix: String,
}

impl Selection {
    pub fn scan(&self) -> Scan {
        Scan::prefix(self.row_prefix())
    }

    fn row_prefix(&self) -> Vec<u8> {
        self.object.as_deref().map_or_else(|| object_prefix(self.prefix.as_bytes()), object_name)
    }

    /// True if the current version is wanted, and the backup has left out a newer one than that of this row.
    pub async fn is_outdated(&self, catalogue: &Catalogue<'_>, row: &[u8]) -> Result<bool> {
        let Some((key, _)) = object_of(row).filter(|_| self.version.is_none()) else { return Ok(false) };
        let mut newer = Scan::range(mark_of(&object_name(&key)), mark_of(row));
        while let Some(chunk) = newer.next(catalogue).await? {
            if !chunk.rows.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub fn admits(&self, version: &Version) -> bool {
        self.version.as_ref().is_none_or(|id| *id == version.id())
    }

    /// The error for one that has selected nothing.
    pub fn missing(&self) -> crate::Error {
        let what = match (&self.object, &self.version) {
            (Some(key), Some(id)) => format!("version {id:?} of {key:?}"),
            (Some(key), None) => format!("object {key:?}"),
            (None, _) => format!("object that begins with {:?}", self.prefix),
        };
        let advice = "`cairn backup ls` lists the versions, also of deleted objects";
        cairn_admin::Error::NotFound(format!("the backup has no {what}; {advice}")).into()
    }
}

/// The key of an object, and the version in a row.
pub(crate) fn decode(key: &[u8], value: &Value) -> Result<(String, Version)> {
    version_of(key, &value.bytes, value.content.size()).ok_or_else(|| malformed(key))
}

/// The versions that a selection admits.
pub(crate) struct Versions<'a> {
    catalogue: &'a Catalogue<'a>,
    selection: &'a Selection,
    scan: Scan,
    marks: Scan,
    is_partial: bool,
    /// It takes only the newest of each key, and not if that is a delete marker.
    is_current_only: bool,
    last_key: String,
    /// The number of items so far, with those that the backup has left out.
    pub count: u64,
}

impl<'a> Versions<'a> {
    pub fn new(catalogue: &'a Catalogue<'a>, selection: &'a Selection, is_current_only: bool) -> Self {
        let marks = Scan::prefix(mark_of(&selection.row_prefix()));
        Self {
            catalogue,
            selection,
            scan: selection.scan(),
            marks,
            is_partial: false,
            is_current_only,
            last_key: String::new(),
            count: 0,
        }
    }

    /// Tells `reading` which of the selected versions the backup has left out.
    pub async fn note_left_out(&mut self, reading: &Reading<'_>) -> Result<()> {
        while let Some(chunk) = self.marks.next(self.catalogue).await? {
            // The last page is read even if there are no marks, and a part may not need it.
            if *self.selection == Selection::default() {
                chunk
                    .damage
                    .iter()
                    .try_for_each(|why| reading.pass_over(&format!("the keys of some objects: {why}")))?;
            }
            for (mark, reason) in chunk.rows {
                let (key, sequence) = object_of(&mark[1..]).ok_or_else(|| malformed(&mark))?;
                let id = format!("{sequence:016x}");
                if self.selection.version.as_ref().is_none_or(|wanted| *wanted == id) {
                    reading.note_left_out(&format!("{key:?} (version {id})"), &String::from_utf8_lossy(&reason.bytes));
                    self.is_partial = true;
                    self.count += 1;
                }
            }
        }
        Ok(())
    }

    fn takes(&mut self, key: String, version: &Version) -> bool {
        if !self.selection.admits(version) {
            return false;
        }
        let is_newest = std::mem::replace(&mut self.last_key, key) != self.last_key;
        !self.is_current_only || (is_newest && !version.object.is_delete_marker)
    }
}

impl Batches for Versions<'_> {
    async fn next(&mut self, reading: &Reading<'_>) -> Result<Option<Vec<Item>>> {
        self.note_left_out(reading).await?;
        let may_be_outdated = self.is_partial && self.is_current_only;
        let mut items = Vec::new();
        let mut size = 0;
        while size < BATCH_SIZE_MAX
            && let Some(chunk) = self.scan.next(self.catalogue).await?
        {
            chunk.damage.iter().try_for_each(|why| reading.pass_over(&format!("the keys of some objects: {why}")))?;
            for (key, value) in chunk.rows {
                match decode(&key, &value).map(|(name, version)| self.takes(name, &version)) {
                    Ok(true) if may_be_outdated && self.selection.is_outdated(self.catalogue, &key).await? => {}
                    Ok(true) => {
                        size += ITEM_OVERHEAD + key.len() + value.bytes.len();
                        items.push(Item { key, value, names: Vec::new() });
                    }
                    Ok(false) => {}
                    Err(error) => reading.pass_over(&error.to_string())?,
                }
            }
        }
        self.count += items.len() as u64;
        Ok(Some(items).filter(|items| !items.is_empty()))
    }

    fn describe(&self, item: &Item) -> String {
        let (key, sequence) = object_of(&item.key).unwrap_or_default();
        format!("{key:?} (version {sequence:016x})")
    }
}
