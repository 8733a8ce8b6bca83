//! A client's part in the snapshots of directories. Design: `docs/design/directory-snapshots.md`.

use crate::core::ClientCore;
use crate::io::Ctx;
use crate::session::Waiter;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::directory_snapshots::{DirectorySnapshotRequest, Readiness, SnapshotNews};

/// Both flags outlast the session.
#[derive(Default)]
pub(crate) struct Snapshots {
    /// The user of this client pauses for snapshots, and has a file preserved before it changes it.
    pub preserves_files: bool,
    /// A file under an exclusive lease of this client may be borrowed.
    pub are_in_use: bool,
}

impl ClientCore {
    /// The caller promises to answer each [`cairn_wire::mds::Push::DirectorySnapshot`], and to have a borrowed file
    /// preserved before it changes its content. Without that, the exclusive open of such a file fails with
    /// [`cairn_wire::mds::MdsError::Borrowed`].
    pub fn promise_to_preserve_files(&mut self) {
        self.snapshots.preserves_files = true;
    }

    /// False as long as no snapshot of a directory can have borrowed a file that this client holds exclusively.
    pub fn has_met_snapshots(&self) -> bool {
        self.snapshots.are_in_use
    }
}

/// Lets this session have the exclusive leases of borrowed files. If that fails, the next refusal repeats it.
pub(crate) fn join(ctx: &mut Ctx<'_>) {
    ctx.snapshots.are_in_use = true;
    ctx.call(MdsRequest::DirectorySnapshot(DirectorySnapshotRequest::Join), Waiter::Nobody);
}

/// Answers for a user that cannot pause.
pub(crate) fn hear(ctx: &mut Ctx<'_>, news: SnapshotNews) {
    ctx.snapshots.are_in_use = true;
    if !ctx.snapshots.preserves_files {
        let (SnapshotNews::Prepare(attempt) | SnapshotNews::Pause(attempt)) = news;
        let report = DirectorySnapshotRequest::Report { attempt, readiness: Readiness::Bystander };
        ctx.call(MdsRequest::DirectorySnapshot(report), Waiter::Nobody);
    }
}
