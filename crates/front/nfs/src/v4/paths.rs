//! Remembers the names by which clients reached files, so that a listing of locks can show paths.

use crate::export::ExportRecord;
use cairn_stdx::FixedMap;
use cairn_types::InodeId;

/// Names in each of the two generations.
const NAMES_MAX: usize = 32_768;
const PATH_SIZE_MAX: usize = 4096;

type Names = FixedMap<InodeId, (InodeId, Vec<u8>)>;

#[derive(Default)]
pub(super) struct Paths {
    recent: Names,
    older: Names,
}

impl Paths {
    pub fn note(&mut self, directory: InodeId, name: &[u8], inode: InodeId) {
        if self.recent.len() >= NAMES_MAX {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(inode, (directory, name.to_vec()));
        // Clients look up a directory once, and then keep its handle.
        let mut ancestor = directory;
        while let Some(entry) = self.older.remove(&ancestor) {
            ancestor = self.recent.entry(ancestor).or_insert(entry).0;
        }
    }

    /// The path from the cluster's root. It may be out of date.
    pub fn of(&self, export: &ExportRecord, mut inode: InodeId) -> Option<String> {
        let mut path = String::new();
        while inode.0 != export.root {
            let entry = self.recent.get(&inode).or(self.older.get(&inode));
            let (directory, name) = entry.filter(|_| path.len() < PATH_SIZE_MAX)?;
            path = format!("/{}{path}", str::from_utf8(name).ok()?);
            inode = *directory;
        }
        Some(format!("{}{path}", export.path.trim_end_matches('/')))
    }
}
