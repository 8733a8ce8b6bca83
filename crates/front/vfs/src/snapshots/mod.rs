//! A mount's part in the snapshots of directories. Design: `docs/design/directory-snapshots.md`.
//!
//! Every change of content passes the `gate`, which a `pause` closes. `tree` and `content` show `.snapshots` to the
//! ordinary operations of [`Core`], under inode numbers of its own.
//!
//! Invariants:
//! - M1: content changes only if the file was found not to be borrowed under the present lease and after the last
//!   pause.
//! - M2: once a mount has said that it has paused, it changes no content until it knows that the attempt has ended.
//!   Only changes that were in flight outside the root go on.
//! - M3: a change counts as in flight only while it waits for no other mount, and for no cut.
//! - M4: what was read from a live file is returned only if the snapshot has borrowed that file afterwards.

mod appearance;
pub(crate) mod content;
pub(crate) mod gate;
mod nodes;
mod numbers;
pub(crate) mod pause;
pub(crate) mod readers;
pub(crate) mod settling;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod tree;

pub use appearance::{is_shown_in_snapshot, shown_attr, shown_number};
pub use numbers::{Place, is_in_snapshot};

use crate::completion;
use crate::context::Context;
use crate::convert::TTL_SHARED;
use crate::core::{Core, Done};
use crate::quotas::QuotaRetries;
use cairn_types::InodeId;
use cairn_wire::mds::ask::Request;
use cairn_wire::mds::directory_snapshots::SNAPSHOTS_DIRECTORY;
use cairn_wire::mds::small_files::NAME_CACHE_TIME;
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};
use std::rc::Rc;
use std::time::Duration;

/// What one mount knows of snapshots.
pub(crate) struct Snapshots {
    pub gate: gate::Gate,
    pub attempts: pause::Attempts,
    pub readers: readers::Readers,
    numbers: numbers::Numbers,
    nodes: nodes::Nodes,
    flushes: settling::Flushes,

    context: Rc<Context>,
    quota_retries: Rc<QuotaRetries>,
}

impl Snapshots {
    pub(crate) fn new(context: &Rc<Context>, quota_retries: &Rc<QuotaRetries>) -> Rc<Self> {
        Rc::new(Self {
            gate: gate::Gate::default(),
            attempts: pause::Attempts::default(),
            readers: readers::Readers::default(),
            numbers: numbers::Numbers::default(),
            nodes: nodes::Nodes::default(),
            flushes: settling::Flushes::default(),
            context: Rc::clone(context),
            quota_retries: Rc::clone(quota_retries),
        })
    }

    pub fn check(&self) {
        assert!(
            self.gate.pause_count() <= self.attempts.pausing_count(),
            "M2: the mount stays paused after an attempt"
        );
    }

    /// True if the kernel may have inode numbers that another process could not resolve.
    pub fn has_private_numbers(&self) -> bool {
        self.numbers.has_slots()
    }

    /// Call it once a second, so that a deleted snapshot is not served for longer.
    pub fn expire(&self) {
        self.nodes.clear();
    }
}

/// The inode number under which `core` shows a place. None if there is no number for it.
pub fn number_of(core: &Core, place: Place) -> Option<InodeId> {
    core.snapshots.numbers.number(place)
}

/// What an inode number of `core` stands for. None for a live inode.
pub fn place_of(core: &Core, inode: InodeId) -> Option<Place> {
    core.snapshots.numbers.place(inode)
}

/// How long the kernel may cache a name, if snapshots decide that. No lease covers their coming and going, so a new one
/// shows at once, and a deleted one is found for a moment longer.
pub(crate) fn name_ttl(core: &Core, parent: InodeId, name: &[u8], found: Option<InodeId>) -> Option<Duration> {
    let briefly = if found.is_some_and(is_in_snapshot) { NAME_CACHE_TIME } else { Duration::ZERO };
    match place_of(core, parent) {
        Some(place) if place.is_listing() => Some(briefly),
        Some(_) => Some(TTL_SHARED),
        None => (name == SNAPSHOTS_DIRECTORY).then_some(briefly),
    }
}

/// Calls the metadata servers directly, bypassing [`tree`].
async fn call(snapshots: &Snapshots, request: MdsRequest) -> Result<MdsReply, MdsError> {
    let start = |done: Done<Result<MdsReply, MdsError>>| {
        snapshots.context.backend.call(request, Box::new(move |answer| done(Ok(answer))));
    };
    completion(start).await.unwrap_or(Err(MdsError::Unknown))
}

/// As [`call`], for a request that names its reply.
async fn ask<R: Request>(snapshots: &Snapshots, request: R) -> Result<R::Reply, MdsError> {
    R::read(call(snapshots, request.into()).await?)
}

/// Saves the current content of a file for the snapshots that borrow it.
async fn preserve(snapshots: &Snapshots, file: InodeId) -> Result<(), cairn_export::Error> {
    let start = |done: Done<Result<(), cairn_export::Error>>| {
        snapshots.context.backend.preserve(file, Box::new(move |outcome| done(Ok(outcome))));
    };
    completion(start).await.unwrap_or(Err(cairn_export::Error::Mds(MdsError::Unknown)))
}
