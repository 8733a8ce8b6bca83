//! Lets other clients have a file that a stateless front end keeps busy.
//!
//! Its calls overlap, so the file would never be closed. And the metadata servers keep no queue for a lease, so the
//! next call would take it back before the client that has recalled it asks again.

use crate::context::Context;
use crate::file::table::File;
use std::time::Duration;

/// How long a recalled lease is left to others. A client that waits for it asks more often than that.
pub(super) const YIELD_TIME: Duration = Duration::from_millis(250);

/// True while new writers wait, so that a recalled lease can go when the present ones are done.
pub(crate) fn is_draining(context: &Context, file: &File) -> bool {
    let is_kept = file.is_exclusive() && !file.lease.is_invalidating() && file.handles.writers() > 0;
    context.settings.is_stateless && file.lease.is_recalled() && is_kept
}

/// Resumes the waiting writers, unless the lease is still draining.
pub(super) fn resume(context: &Context, file: &File) {
    if !is_draining(context, file) {
        for open in file.lease.take_next_writers() {
            open();
        }
    }
}
