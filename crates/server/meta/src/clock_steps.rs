//! Notices when the clocks of the whole cluster step against the time for which it has run.
//! Design: `docs/design/clocks.md`.

use crate::command::Answer;
use crate::since;
use crate::state::Meta;
use crate::storage::keys;
use crate::tx::Tx;
use cairn_types::{Duration, Instant, Level, Timestamp};
use cairn_wire::mds::clocks::{ClockStep, HOLD_MAX, STEP_MAX, TOLERANCE, offset_seconds};
use cairn_wire::mds::services::Change;
use cairn_wire::mds::{MdsReply, Severity};
use serde::{Deserialize, Serialize};

/// Smaller steps are accepted this often at most, so that a series of them adds up to one.
const ACCEPT_EVERY: Duration = Duration::from_secs(600);

/// A trusted wall-clock time, and the tick clock at that moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClockAnchor {
    wall_ns: Timestamp,
    clock_ns: Instant,
    /// When the wall clock moved too far from this anchor, on the tick clock.
    stepped_ns: Option<Instant>,
}

impl ClockAnchor {
    /// How far `wall` is ahead of the time that is expected at the tick clock's time `clock`.
    fn offset_seconds(&self, wall: Timestamp, clock: Instant) -> i64 {
        let expected = self.wall_ns + clock.saturating_since(self.clock_ns);
        offset_seconds(wall.as_nanos(), expected.as_nanos())
    }

    fn step(&self, wall: Timestamp, clock: Instant, level: Level) -> Option<ClockStep> {
        let seconds = self.offset_seconds(wall, clock);
        let held_for = self.stepped_ns.map_or(Duration::ZERO, |since| clock.saturating_since(since));
        let hold_seconds =
            if level >= since::CONFIRMED_STEPS { u64::MAX } else { HOLD_MAX.saturating_sub(held_for).as_secs() };
        (seconds.unsigned_abs() > STEP_MAX.as_secs()).then_some(ClockStep { seconds, hold_seconds })
    }
}

fn store(tx: &mut Tx, anchor: ClockAnchor) {
    tx.put_row(&[keys::CLOCK_ANCHOR], &anchor);
}

fn accept_present_time(tx: &mut Tx) {
    store(tx, ClockAnchor { wall_ns: tx.globals.wall_ns, clock_ns: tx.globals.clock_ns, stepped_ns: None });
}

fn end_hold(tx: &mut Tx, why: &str) {
    accept_present_time(tx);
    tx.event(Severity::Info, "MDS-1071", format!("expiry goes on, because {why}"));
    tx.note(Change::Config);
}

/// Suspends all expiry after a clock step, or resumes it. `tx.globals` has the times of this tick.
pub(crate) fn tick(tx: &mut Tx) {
    if tx.level() < since::CLOCKS {
        return;
    }
    let Some(anchor) = tx.row::<ClockAnchor>(&[keys::CLOCK_ANCHOR]) else { return accept_present_time(tx) };
    let wall = tx.globals.wall_ns;
    let clock = tx.globals.clock_ns;
    match (anchor.step(wall, clock, tx.level()), anchor.stepped_ns) {
        (Some(step), None) => {
            store(tx, ClockAnchor { stepped_ns: Some(clock), ..anchor });
            let direction = if step.seconds > 0 { "forward" } else { "back" };
            let limit = if tx.level() >= since::CONFIRMED_STEPS { "" } else { "for 7 days, or " };
            let text = format!(
                "the time has stepped {direction} by {} hours, or the cluster was down for so long; nothing expires \
                 {limit}until `cairn clock confirm`",
                step.seconds.unsigned_abs() / 3600
            );
            tx.event(Severity::Warning, "MDS-1070", text);
        }
        (Some(step), Some(_)) if step.hold_seconds == 0 => end_hold(tx, "the new time has lasted for 7 days"),
        (Some(_), Some(_)) => {}
        (None, Some(_)) => end_hold(tx, "the step of the time was undone"),
        (None, None) => {
            let is_off = anchor.offset_seconds(wall, clock).unsigned_abs() > TOLERANCE.as_secs();
            if is_off && clock.saturating_since(anchor.clock_ns) >= ACCEPT_EVERY {
                accept_present_time(tx);
            }
        }
    }
}

/// An operator confirms that the stepped time is right, so expiry resumes.
pub(crate) fn confirm(tx: &mut Tx) -> Answer {
    let anchor = tx.row::<ClockAnchor>(&[keys::CLOCK_ANCHOR]);
    if anchor.is_some_and(|anchor| anchor.step(tx.globals.wall_ns, tx.globals.clock_ns, tx.level()).is_some()) {
        end_hold(tx, "an operator has confirmed the time");
    }
    Ok(MdsReply::Done)
}

impl Meta {
    /// The clock step for which expiry is suspended, if the time is `wall`.
    pub fn clock_step(&self, wall: Timestamp) -> Option<ClockStep> {
        self.tx.row::<ClockAnchor>(&[keys::CLOCK_ANCHOR])?.step(wall, self.tx.globals.clock_ns, self.tx.level())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::versioned::decode_row;

    fn date(day: u64) -> Timestamp {
        Timestamp::from_secs(day * 86_400)
    }

    fn uptime(days: u64) -> Instant {
        Instant(0) + Duration::from_secs(days * 86_400)
    }

    #[test]
    fn a_stored_anchor_is_read() {
        let anchor: ClockAnchor = decode_row(&[1, 5, 6, 1, 7]);
        assert_eq!(
            anchor,
            ClockAnchor { wall_ns: Timestamp::from_nanos(5), clock_ns: Instant(6), stepped_ns: Some(Instant(7)) }
        );
    }

    #[test]
    fn a_step_is_measured_against_the_running_time() {
        let anchor = ClockAnchor { wall_ns: date(100), clock_ns: uptime(0), stepped_ns: None };
        let seconds = |day, days| anchor.step(date(day), uptime(days), Level::CURRENT).map(|step| step.seconds);
        assert_eq!(seconds(130, 30), None);
        assert_eq!(seconds(130, 1), Some(29 * 86_400));
        assert_eq!(seconds(90, 0), Some(-10 * 86_400));
    }

    #[test]
    fn a_hold_runs_out_only_below_level_7() {
        let held = ClockAnchor { wall_ns: date(100), clock_ns: uptime(0), stepped_ns: Some(uptime(0)) };
        let hold_seconds = |days, level| held.step(date(200 + days), uptime(days), level).unwrap().hold_seconds;
        assert_eq!([1, 7].map(|days| hold_seconds(days, Level(6))), [6 * 86_400, 0]);
        assert_eq!([7, 4000].map(|days| hold_seconds(days, Level(7))), [u64::MAX; 2]);
    }
}
