//! The time on which the metadata servers agree. Nothing is deleted or unlocked by any other.
//! See `docs/design/clocks.md`.

use cairn_types::{Duration, NodeId};
use serde::{Deserialize, Serialize};

/// Clocks that are no further apart agree.
pub const TOLERANCE: Duration = Duration::from_secs(3 * 60);
/// A larger step of the agreed time holds all expiry.
pub const STEP_MAX: Duration = Duration::from_secs(24 * 3600);
/// Below level 7, such a hold ends by itself when the cluster has run for so long.
pub const HOLD_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// A request about the clocks of the cluster's hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClockRequest {
    /// A metadata server tells another its clock, in [`super::Call::wall_ns`]. It is not answered.
    Tell,
    /// Answered by the leader with [`super::MdsReply::Clocks`].
    Status,
    /// An operator confirms that the agreed time is right, which ends the hold after a step.
    Confirm,
}

/// What the leader knows of the clocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockStatus {
    /// The time of a majority of the metadata servers, in nanoseconds since 1970. None if no majority agrees.
    pub agreed_ns: Option<u64>,
    /// That time. Without a majority it is the last agreed one, run on, or else the latest clock that is known.
    pub believed_ns: u64,
    /// The step of that time for which expiry is held.
    pub step: Option<ClockStep>,
    /// Processes whose clock is not within [`TOLERANCE`] of the agreed time, one for each host.
    pub wrong: Vec<WrongClock>,
    /// The hold after a recovery of the metadata is in place.
    pub is_recovery_hold: bool,
}

/// The agreed time has moved by more than [`STEP_MAX`] against the time for which the cluster has run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockStep {
    /// Its size; negative for a step back.
    pub seconds: i64,
    /// How much longer the hold lasts unless an operator confirms the time; `u64::MAX` if it has no end.
    pub hold_seconds: u64,
}

/// A process whose clock is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrongClock {
    /// The name of its host, or the address of a metadata server.
    pub host: String,
    /// The server or the session.
    pub node: NodeId,
    /// How far it is ahead of the agreed time; negative if it is behind.
    pub offset_seconds: i64,
}

/// Why nothing may expire now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExpiryHold {
    /// No majority agrees on the time; see [`ClockStatus::agreed_ns`].
    #[error("no majority of the metadata servers agrees on the time")]
    NoMajority,
    /// This host's clock is ahead by so many seconds, or behind.
    #[error("the clock of this host differs from that of the metadata servers by {0} s")]
    WrongClock(i64),
    /// The clocks have jumped; see [`ClockStep`].
    #[error("the clocks of the cluster have stepped by {0} s; if the date is right, run `cairn clock confirm`")]
    Step(i64),
    /// The metadata was recovered; see [`ClockStatus::is_recovery_hold`].
    #[error("the hold after a recovery of the metadata is in place")]
    Recovery,
}

/// How many seconds `time_ns` is ahead of `reference_ns`.
pub fn offset_seconds(time_ns: u64, reference_ns: u64) -> i64 {
    let offset_ns = i128::from(time_ns) - i128::from(reference_ns);
    (offset_ns / 1_000_000_000) as i64
}

/// True when two clocks are within [`TOLERANCE`].
pub fn agree(one_ns: u64, other_ns: u64) -> bool {
    Duration::from_nanos(one_ns.abs_diff(other_ns)) <= TOLERANCE
}

impl ClockStatus {
    /// The time by which a host with this clock may delete or unlock: its own, if all is well.
    ///
    /// # Errors
    /// Why that work has to wait.
    pub fn expiry_time(&self, own_ns: u64) -> Result<u64, ExpiryHold> {
        if !agree(own_ns, self.believed_ns) {
            return Err(ExpiryHold::WrongClock(offset_seconds(own_ns, self.believed_ns)));
        }
        if self.agreed_ns.is_none() {
            return Err(ExpiryHold::NoMajority);
        }
        if let Some(step) = self.step {
            return Err(ExpiryHold::Step(step.seconds));
        }
        if self.is_recovery_hold {
            return Err(ExpiryHold::Recovery);
        }
        Ok(own_ns)
    }

    /// The best guess of the time on a host with this clock.
    pub fn present_time(&self, own_ns: u64) -> u64 {
        if agree(own_ns, self.believed_ns) { own_ns } else { self.believed_ns }
    }

    /// The date for something that expires later, on a host with this clock. After a step back it is the time before
    /// the step, because a date that is too early would end a retention too soon.
    pub fn creation_time(&self, own_ns: u64) -> u64 {
        let step_back_seconds = self.step.map_or(0, |step| step.seconds.min(0).unsigned_abs());
        self.present_time(own_ns).saturating_add(step_back_seconds.saturating_mul(1_000_000_000))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;
    const NOW_NS: u64 = 1_800_000_000 * SECOND_NS;

    #[test]
    fn expiry_needs_a_right_clock_and_no_hold() {
        let right = ClockStatus { agreed_ns: Some(NOW_NS), believed_ns: NOW_NS, ..ClockStatus::default() };
        assert_eq!(right.expiry_time(NOW_NS + 100 * SECOND_NS), Ok(NOW_NS + 100 * SECOND_NS));
        assert_eq!(right.expiry_time(NOW_NS + 200 * SECOND_NS), Err(ExpiryHold::WrongClock(200)));
        assert_eq!(right.expiry_time(NOW_NS - 200 * SECOND_NS), Err(ExpiryHold::WrongClock(-200)));
        let split = ClockStatus { agreed_ns: None, ..right.clone() };
        assert_eq!(split.expiry_time(NOW_NS), Err(ExpiryHold::NoMajority));
        let stepped = ClockStatus { step: Some(ClockStep { seconds: 90_000, hold_seconds: 1 }), ..right.clone() };
        assert_eq!(stepped.expiry_time(NOW_NS), Err(ExpiryHold::Step(90_000)));
        let recovered = ClockStatus { is_recovery_hold: true, ..right };
        assert_eq!(recovered.expiry_time(NOW_NS), Err(ExpiryHold::Recovery));
    }

    #[test]
    fn a_clock_that_is_behind_dates_nothing_too_early() {
        let right = ClockStatus { agreed_ns: Some(NOW_NS), believed_ns: NOW_NS, ..ClockStatus::default() };
        assert_eq!(right.creation_time(NOW_NS + 7), NOW_NS + 7);
        assert_eq!(right.creation_time(SECOND_NS), NOW_NS);
        assert_eq!(ClockStatus { agreed_ns: None, ..right.clone() }.creation_time(SECOND_NS), NOW_NS);
        let stepped = ClockStatus { step: Some(ClockStep { seconds: -90_000, hold_seconds: 1 }), ..right };
        assert_eq!(stepped.creation_time(NOW_NS), NOW_NS + 90_000 * SECOND_NS);
    }
}
