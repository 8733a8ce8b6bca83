//! Keeps the mirrors of a cluster where they are while it is stopped on purpose.

use super::{REGISTRATION, Registration};
use crate::mirror::POLL;
use crate::mirror::records::Pair;
use crate::site::Site;
use cairn_admin::Result;
use cairn_admin::locks::Mark;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::sleep;
use cairn_macros::boxed;
use cairn_mirror::Standing;
use cairn_service::Batch;
use cairn_wire::mds::Severity;
use std::time::Duration;

/// Exists while the witness is disabled only for a stop.
pub(super) const PAUSED: &str = "bridge/witness-paused";

/// Disables the witness until [`resume_witness`], and waits until it can move no primary away. Returns the volumes that
/// it still could after `limit`.
#[boxed]
pub async fn pause_witness(site: &Site, limit: Duration) -> Result<Vec<String>> {
    let Some(old) = site.store.get::<Registration>(REGISTRATION).await? else { return Ok(Vec::new()) };
    if old.value.is_witness_enabled {
        let batch = Batch::new().expect(REGISTRATION, old.revision).put(PAUSED, &Mark {});
        let batch = batch.event(Severity::Info, "MSM-1001", "the witness is disabled until the cluster is started");
        site.store.commit(batch.put(REGISTRATION, &Registration { is_witness_enabled: false, ..old.value })).await?;
    }
    let deadline = monotonic() + limit;
    loop {
        let mut guarded = Vec::new();
        for pair in Pair::all(&site.store).await? {
            let (log, _) = pair.log(&site.store).await?;
            guarded.extend((log.standing != Standing::Alone && log.witness.is_some()).then_some(pair.name));
        }
        if guarded.is_empty() || monotonic() >= deadline {
            return Ok(guarded);
        }
        sleep(4 * POLL).await;
    }
}

/// Enables the witness if [`pause_witness`] has disabled it, and says whether it has.
#[boxed]
pub async fn resume_witness(site: &Site) -> Result<bool> {
    let is_paused = site.store.get::<Mark>(PAUSED).await?.is_some() && Registration::read(&site.store).await?.is_some();
    if is_paused {
        super::set_witness(site, true).await?;
    }
    Ok(is_paused)
}
