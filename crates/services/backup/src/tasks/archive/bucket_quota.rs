//! Holds a restore to the quotas of the receiving bucket and of its owner.
//!
//! Shards publish their usage with a delay, in which a restore writes thousands of objects. So it counts its own too.

use crate::access::of_store;
use crate::{Error, Result};
use cairn_objects::Error::{NoSuchKey, NoSuchVersion};
use cairn_objects::Objects;
use cairn_objects::catalog::{Bucket, Quota};
use cairn_objects::model::{Object, Usage, Versioning, Which};
use std::cell::Cell;

pub(super) struct BucketQuota {
    /// What the quotas left when the attempt began.
    headroom: Quota,
    added: Cell<Usage>,
}

impl BucketQuota {
    pub async fn read(objects: &Objects, bucket: &Bucket) -> Result<Self> {
        Ok(Self { headroom: objects.catalog().headroom(bucket).await?, added: Cell::default() })
    }

    /// Counts a version that is about to be written, or refuses it.
    pub async fn charge(&self, objects: &Objects, bucket: &Bucket, key: &str, object: &Object) -> Result<()> {
        if object.is_delete_marker {
            return Ok(());
        }
        let mut more = Usage { objects: 1, bytes: object.size };
        if self.headroom != Quota::default()
            && let Some(replaced) = replaced_by(objects, bucket, key, object).await?
        {
            more = Usage { objects: 0, bytes: object.size.saturating_sub(replaced.size) };
        }
        let before = self.added.get();
        self.added.set([before, more].into_iter().sum());
        if self.headroom.admits(before, more)
            && let Some(admission) = objects.catalog().admit(bucket, "", more).await?
        {
            // `added` counts it.
            admission.cancel();
            return Ok(());
        }
        Err(Error::refused(format!(
            "the quota of the bucket or of its owner has no room for {key:?}; raise it, and restore again"
        )))
    }
}

/// The version whose place it takes. That may be the same one, from an earlier attempt.
async fn replaced_by(objects: &Objects, bucket: &Bucket, key: &str, object: &Object) -> Result<Option<Object>> {
    let is_new_version = object.sequence == 0;
    if is_new_version && bucket.versioning == Versioning::Enabled {
        return Ok(None);
    }
    let which = if is_new_version || object.is_null { Which::Null } else { Which::Id(object.sequence) };
    match objects.get(bucket, key, which, false).await {
        Ok(found) => Ok(Some(found.object).filter(|present| !present.is_delete_marker)),
        Err(NoSuchKey | NoSuchVersion) => Ok(None),
        Err(error) => Err(of_store(error, &format!("look up {key:?}"))),
    }
}
