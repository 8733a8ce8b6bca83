//! Keeps a program that does not preserve files from writing to one that a snapshot borrows.
//!
//! The metadata servers do that only until the session joins, which it also does to merge or to cut layers.

use super::LocalVolume;
use crate::config::OpenError;
use cairn_types::InodeId;
use cairn_wire::mds::directory_snapshots::{DirectorySnapshotReply, DirectorySnapshotRequest};
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};

type Opened = Box<dyn FnOnce(Result<LocalVolume, OpenError>)>;

/// `volume` is plain and held exclusively. No snapshot of its directory is taken meanwhile, so the answer stays true.
pub(super) fn refuse_if_borrowed(volume: LocalVolume, done: Opened) {
    let client = volume.0.client.clone();
    let file = InodeId(volume.id().0);
    if client.0.reactor.peek(|core| core.snapshots.preserves_files || !core.snapshots.are_in_use) {
        return done(Ok(volume));
    }
    client.call_with(MdsRequest::DirectorySnapshot(DirectorySnapshotRequest::IsBorrowed { file }), move |answer| {
        let refusal = match answer {
            Ok(MdsReply::DirectorySnapshot(DirectorySnapshotReply::Is(false))) => return done(Ok(volume)),
            Ok(_) => MdsError::Borrowed(file),
            Err(error) => error,
        };
        volume.release_with(move || done(Err(OpenError::Mds(refusal))));
    });
}
