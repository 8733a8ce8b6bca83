//! Reports the servers that hold up reads, or the writes of volumes, one call at a time.

use cairn_types::{CsId, Duration, Epoch, Instant, VolumeId};
use cairn_wire::mds::MdsRequest;
use std::collections::BTreeMap;

/// A server is reported this often at most for one volume, and for reads.
const REPORT_EVERY: Duration = Duration::from_secs(2);
/// Reports that wait or were made lately. Further ones are dropped, and come again with the next request.
const REPORTS_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct SlowReports {
    /// When each arose, and the request until it is sent.
    reports: BTreeMap<(Option<VolumeId>, CsId), (Instant, Option<MdsRequest>)>,
    is_asking: bool,
}

impl SlowReports {
    /// `write` has the volume, its epoch and the chunk, and is none for a read.
    pub fn add(&mut self, now: Instant, cs: CsId, lag: Duration, write: Option<(VolumeId, Epoch, u64)>) {
        self.reports.retain(|_, (at, request)| now < *at + REPORT_EVERY || request.is_some());
        if self.reports.len() < REPORTS_MAX {
            let lag_ms = u32::try_from(lag.as_millis()).unwrap_or(u32::MAX);
            let request = match write {
                Some((volume, epoch, index)) => MdsRequest::ReplicaSlow { volume, epoch, cs, index, lag_ms },
                None => MdsRequest::ReadsSlow { cs, lag_ms },
            };
            self.reports.entry((write.map(|write| write.0), cs)).or_insert((now, Some(request)));
        }
        assert!(self.reports.len() <= REPORTS_MAX, "{} reports are kept", self.reports.len());
    }

    /// The call to make now, if any; [`SlowReports::answered`] has to follow.
    pub fn next_request(&mut self) -> Option<MdsRequest> {
        let (_, request) = self.reports.values_mut().find(|(_, request)| !self.is_asking && request.is_some())?;
        self.is_asking = true;
        request.take()
    }

    pub fn answered(&mut self) {
        self.is_asking = false;
    }
}
