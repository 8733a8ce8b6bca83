//! The health of the volumes that were listed lately. It changes without an entry in the feed, so it is read on demand.

use cairn_admin::health::{Survey, VolumeHealth};
use cairn_service::{Handle, Local};
use cairn_types::VolumeId;
use cairn_wire::mds::ClusterStat;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// A reader of an older result starts a survey.
const REFRESH_AGE: Duration = Duration::from_secs(3);
/// While a survey runs, a result is served up to this age.
const AGE_MAX: Duration = Duration::from_secs(60);
/// A survey outlasts the reader that started it, so that the next reader finds even a large volume examined.
const SURVEY_TIME_MAX: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct HealthCache {
    known: Mutex<BTreeMap<VolumeId, (Instant, VolumeHealth)>>,
    /// Held during a survey, so the load on the metadata servers does not grow with the number of readers.
    surveying: Arc<tokio::sync::Mutex<()>>,
}

impl HealthCache {
    pub fn get(&self, volume: VolumeId) -> VolumeHealth {
        let known = self.known().get(&volume).copied();
        known.filter(|(time, _)| time.elapsed() < AGE_MAX).map_or(VolumeHealth::Unknown, |(_, health)| health)
    }

    pub fn clear(&self) {
        self.known().clear();
    }

    /// Examines those of `volumes` that have no recent result, the longest unexamined first.
    pub async fn refresh(self: &Arc<Self>, handle: &Handle, stat: Arc<ClusterStat>, mut volumes: Vec<VolumeId>) {
        let surveying = Arc::clone(&self.surveying).lock_owned().await;
        {
            let mut known = self.known();
            known.retain(|_, (time, _)| time.elapsed() < AGE_MAX);
            volumes.retain(|volume| known.get(volume).is_none_or(|(time, _)| time.elapsed() >= REFRESH_AGE));
            volumes.sort_by_key(|volume| known.get(volume).map(|(time, _)| *time));
        }
        if volumes.is_empty() {
            return;
        }
        let cache = Arc::clone(self);
        let survey = handle.run(async move |local: Local| {
            let _surveying = surveying;
            let report = |volume, health| cache.known().extend([(volume, (Instant::now(), health))]);
            local.cluster.within(SURVEY_TIME_MAX, Survey::new(&local, &stat).report_health(volumes, report)).await;
            Ok::<_, cairn_admin::Error>(())
        });
        // Without a result, a volume's health is unknown.
        let _ = tokio::spawn(survey).await;
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<VolumeId, (Instant, VolumeHealth)>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
