//! For how long a gateway has got no answer from the one that holds a volume.
//!
//! The age of a single request would not tell, because iSCSI, NVMe/TCP and S3 fail theirs after less than 30 seconds.

use cairn_types::{Duration, Instant, VolumeId};
use std::collections::BTreeMap;

/// A stall outlasts the pause before a failed request is repeated.
const GAP_MAX: Duration = Duration::from_secs(10);

struct Stall {
    since: Instant,
    expires: Instant,
}

#[derive(Default)]
pub(super) struct ForwardingStalls(BTreeMap<VolumeId, Stall>);

impl ForwardingStalls {
    pub fn note(&mut self, now: Instant, volume: VolumeId) {
        self.0.retain(|_, stall| now < stall.expires);
        let stall = self.0.entry(volume).or_insert(Stall { since: now, expires: now });
        stall.expires = now + GAP_MAX;
    }

    pub fn end(&mut self, volume: VolumeId) {
        self.0.remove(&volume);
    }

    pub fn oldest(&self, now: Instant) -> Option<(Instant, VolumeId)> {
        let current = self.0.iter().filter(|(_, stall)| now < stall.expires);
        current.map(|(volume, stall)| (stall.since, *volume)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_lasts_through_retries_and_ends_with_an_answer_or_with_the_requests() {
        let at = |second| Instant(0) + Duration::from_secs(second);
        let volume = VolumeId(7);
        let mut stalls = ForwardingStalls::default();
        stalls.note(at(1), volume);
        stalls.note(at(9), volume);
        assert_eq!(stalls.oldest(at(18)), Some((at(1), volume)));
        assert_eq!(stalls.oldest(at(19)), None);
        stalls.note(at(20), volume);
        assert_eq!(stalls.oldest(at(21)), Some((at(20), volume)));
        stalls.end(volume);
        assert_eq!(stalls.oldest(at(21)), None);
    }
}
