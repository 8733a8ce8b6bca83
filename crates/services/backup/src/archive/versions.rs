//! The versions of a bucket's backup.

use super::catalogue::{Catalogue, Scan};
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
    /// One key.
    pub object: Option<String>,
    /// One version of that.
    pub version: Option<String>,
    /// Otherwise, the start of their keys.
    pub prefix: String,
}

impl Selection {
    pub fn scan(&self) -> Scan {
        Scan::prefix(self.object.as_deref().map_or_else(|| object_prefix(self.prefix.as_bytes()), object_name))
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
    /// It takes only the newest of each key, and not if that is a delete marker.
    is_current_only: bool,
    last_key: String,
    /// The number of items so far.
    pub count: u64,
}

impl<'a> Versions<'a> {
    pub fn new(catalogue: &'a Catalogue<'a>, selection: &'a Selection, is_current_only: bool) -> Self {
        Self { catalogue, selection, scan: selection.scan(), is_current_only, last_key: String::new(), count: 0 }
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
        let (mut items, mut size) = (Vec::new(), 0);
        while size < BATCH_SIZE_MAX
            && let Some(chunk) = self.scan.next(self.catalogue).await?
        {
            chunk.damage.iter().try_for_each(|why| reading.pass_over(&format!("the keys of some objects: {why}")))?;
            for (key, value) in chunk.rows {
                match decode(&key, &value).map(|(name, version)| self.takes(name, &version)) {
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
