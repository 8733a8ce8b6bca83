//! Whose data lies past the end of a file with layers.
//!
//! The flag `remains` of its inode says that there may be some. A dead writer has appended it, unless the file is
//! a clone that nobody has written yet: then it is what its source was given after the size was taken.

use super::files::{file_inode, file_of_head};
use super::reply;
use crate::command::Answer;
use crate::handlers::LayerHandler;
use crate::storage::keys;
use crate::storage::record::Inode;
use crate::tx::Tx;
use crate::{layers, since};
use cairn_stdx::planted;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::layers::LayerReply;

/// Among the tags of a file, it says that its flag `remains` does not stand for appends.
const INHERITED_TAG: &str = "cairn.inherited-tail";

impl LayerHandler<'_> {
    /// Moves the flag of a head whose writer has died to its file, because a cut may replace that head.
    pub(super) fn note_data_past_eof(&mut self, data: VolumeId) {
        let mut head = layers::data_inode(self.tx, &self.sessions, data);
        let Some((id, mut file)) = head.lease.remains.then(|| file_of_head(self.tx, data)).flatten() else { return };
        // A writer zeroes what was inherited, and clears the flag, before it changes anything.
        if !file.lease.remains && is_inherited(self.tx, VolumeId::of_inode(id)) && !planted!("clone_stays_inherited") {
            self.change_extras(VolumeId::of_inode(id), |extras| _ = extras.tags.remove(INHERITED_TAG));
        }
        file.lease.remains = true;
        head.lease.remains = false;
        self.tx.put_inode(id, &file);
        self.tx.put_inode(InodeId(data.0), &head);
    }
}

/// Call it for a clone that starts with the flag.
pub(crate) fn note_inherited(tx: &mut Tx, file: VolumeId) {
    if tx.level() >= since::INHERITED_TAILS {
        let mut extras = layers::extras(tx, file);
        extras.tags.insert(INHERITED_TAG.to_owned(), String::new());
        tx.put_row(&keys::one(keys::EXTRAS, file.0), &extras);
    }
}

/// Earlier levels did not record where the data came from, so any file that can be a clone counts as one.
pub(crate) fn adopt(tx: &mut Tx) {
    for (key, _) in tx.kv().scan_table(keys::EXTRAS, usize::MAX) {
        let file = VolumeId(keys::number(&key, 1));
        if layers::head_data(tx, file) != file && file_inode(tx, file).is_ok_and(|inode| inode.lease.remains) {
            note_inherited(tx, file);
        }
    }
}

fn is_inherited(tx: &Tx, file: VolumeId) -> bool {
    layers::extras(tx, file).tags.contains_key(INHERITED_TAG)
}

pub(super) fn has_appends(tx: &Tx, file: VolumeId) -> Answer {
    reply(LayerReply::HasAppends(file_inode(tx, file)?.lease.remains && !is_inherited(tx, file)))
}

/// True for a file that nobody writes, and whose last writer may have added more than its size says.
pub(crate) fn is_unsized(tx: &Tx, file: VolumeId, inode: &Inode, head: &Inode) -> bool {
    // The flag of a head moves to its file only with the next lease.
    let has_appends = if inode.lease.remains { !is_inherited(tx, file) } else { head.lease.remains };
    has_appends && head.chunks > 0 && head.lease.exclusive.is_none() && tx.level() >= since::UNSIZED_FILES
}
