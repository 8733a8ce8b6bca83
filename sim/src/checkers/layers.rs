//! I13: a snapshot is a crash-consistent cut of its volumes, and a volume with layers reads back what was written.
//!
//! Each sector of a volume has a list of the writes to it. A session never has two operations on one sector in flight,
//! so the order of the list is the order of effect. An observer may see the value of a write unless a later write was
//! *certain* before it looked. A write is certain once it is acknowledged. After a chunk server has lost power it must
//! also have been flushed, or its session must have outlived the observation.

use std::ops::Range;
use std::rc::Rc;

/// The value of each sector: the number of the write that stamped it, or 0 for zeros.
pub type Content = Rc<[usize]>;

/// One open of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionId(usize);

/// A write, a rollback, or a read that settled the outcome of an unacknowledged write.
#[derive(Clone, Copy, Debug)]
pub struct WriteId(usize);

impl WriteId {
    /// The value that this write stamps into its sectors.
    pub fn value(self) -> usize {
        self.0 + 1
    }
}

#[derive(Debug)]
struct Write {
    session: Option<SessionId>,
    start: u64,
    acknowledged: u64,
    is_flushed: bool,
}

struct Session {
    volume: usize,
    /// The start of its latest successful read or write.
    alive_at: u64,
    unflushed: Vec<WriteId>,
}

struct Volume {
    base: Content,
    sectors: Vec<Vec<(usize, WriteId)>>,
}

/// The content of one snapshot, and the interval within which it was cut and frozen.
#[derive(Clone)]
pub struct Cut {
    /// The index of its volume.
    pub volume: usize,
    /// When it was requested, and when it was known to be frozen.
    pub during: Range<u64>,
    /// What the first complete read returned.
    pub content: Content,
}

#[derive(Default)]
pub struct History {
    time: u64,
    writes: Vec<Write>,
    sessions: Vec<Session>,
    volumes: Vec<Volume>,
    /// A chunk server has lost power.
    pub power_was_cut: bool,
}

impl History {
    /// Returns a time that is at least `now`, and later than all that were returned before.
    pub fn tick(&mut self, now: u64) -> u64 {
        self.time = now.max(self.time + 1);
        self.time
    }

    /// Adds a volume with this content and returns its index.
    pub fn add_volume(&mut self, base: Content) -> usize {
        self.volumes.push(Volume { sectors: vec![Vec::new(); base.len()], base });
        self.volumes.len() - 1
    }

    /// A volume was opened.
    pub fn open(&mut self, volume: usize) -> SessionId {
        self.sessions.push(Session { volume, alive_at: 0, unflushed: Vec::new() });
        SessionId(self.sessions.len() - 1)
    }

    fn begin(&mut self, session: Option<SessionId>, start: u64) -> WriteId {
        self.writes.push(Write { session, start, acknowledged: u64::MAX, is_flushed: false });
        WriteId(self.writes.len() - 1)
    }

    /// A write is submitted.
    pub fn write(&mut self, session: SessionId, start: u64, sectors: Range<usize>, is_zero: bool) -> WriteId {
        let write = self.begin(Some(session), start);
        let entry = (if is_zero { 0 } else { write.value() }, write);
        self.volumes[self.sessions[session.0].volume].sectors[sectors].iter_mut().for_each(|list| list.push(entry));
        write
    }

    /// A rollback is requested. Nobody writes to the volume until it is acknowledged.
    pub fn roll_back(&mut self, volume: usize, start: u64, content: &[usize]) -> WriteId {
        let write = self.begin(None, start);
        self.volumes[volume].sectors.iter_mut().zip(content).for_each(|(list, value)| list.push((*value, write)));
        write
    }

    /// A write or a rollback has succeeded.
    pub fn acknowledge(&mut self, id: WriteId, at: u64, is_durable: bool) {
        let write = &mut self.writes[id.0];
        write.acknowledged = at;
        write.is_flushed = is_durable;
        if let Some(session) = write.session.map(|session| &mut self.sessions[session.0]) {
            session.alive_at = session.alive_at.max(write.start);
            session.unflushed.push(id);
        }
    }

    /// A flush that was submitted at `start` has succeeded.
    pub fn flushed(&mut self, session: SessionId, start: u64) {
        self.sessions[session.0].unflushed.retain(|id| {
            let write = &mut self.writes[id.0];
            write.is_flushed |= write.acknowledged < start;
            !write.is_flushed
        });
    }

    fn is_certain(&self, write: &Write, during: &Range<u64>, observer: Option<SessionId>) -> bool {
        let survived = |session: SessionId| Some(session) == observer || self.sessions[session.0].alive_at > during.end;
        write.acknowledged < during.start
            && (write.is_flushed || !self.power_was_cut || write.session.is_some_and(survived))
    }

    fn check_sector(
        &self,
        volume: usize,
        sector: usize,
        value: usize,
        during: &Range<u64>,
        observer: Option<SessionId>,
    ) -> Result<(), String> {
        let Volume { base, sectors } = &self.volumes[volume];
        let wrong = |expected: String| Err(format!("sector {sector} holds {value} during {during:?}, not {expected}"));
        for &(written, id) in sectors[sector].iter().rev() {
            let write = &self.writes[id.0];
            if written == value && write.start < during.end {
                return Ok(());
            }
            if self.is_certain(write, during, observer) {
                return wrong(format!("{written} of {write:?}"));
            }
        }
        if base[sector] == value { Ok(()) } else { wrong(format!("its initial {}", base[sector])) }
    }

    /// A read of a volume has returned `values` from sector `first` on.
    ///
    /// # Errors
    /// A description of the first sector that holds a value that it may not.
    pub fn read(
        &mut self,
        session: SessionId,
        during: Range<u64>,
        first: usize,
        values: &[usize],
    ) -> Result<(), String> {
        let volume = self.sessions[session.0].volume;
        let mut settling = None;
        for (sector, &value) in (first..).zip(values) {
            self.check_sector(volume, sector, value, &during, Some(session))?;
            // Once the outcome of a doubtful write was seen, it may not change.
            let last = self.volumes[volume].sectors[sector].last().map(|(_, id)| &self.writes[id.0]);
            if last.is_some_and(|last| last.start < during.start && !self.is_certain(last, &during, Some(session))) {
                let id = *settling.get_or_insert_with(|| self.begin(Some(session), during.start));
                self.volumes[volume].sectors[sector].push((value, id));
            }
        }
        if let Some(id) = settling {
            self.acknowledge(id, during.end, false);
        }
        let alive_at = &mut self.sessions[session.0].alive_at;
        *alive_at = during.start.max(*alive_at);
        Ok(())
    }

    /// Checks the snapshots of one request. They were cut at one instant, after the start of every write that any of
    /// them holds, so each must hold all that was certain by then.
    ///
    /// # Errors
    /// As [`History::read`].
    pub fn check_cuts(&self, cuts: &[Cut]) -> Result<(), String> {
        let newest = cuts.iter().flat_map(|cut| cut.content.iter()).max().and_then(|value| value.checked_sub(1));
        let started = newest.and_then(|id| self.writes.get(id)).map_or(0, |write| write.start);
        cuts.iter().try_for_each(|Cut { volume, during, content }| {
            let during = during.start.max(started)..during.end;
            let check = |(sector, value): (usize, &usize)| self.check_sector(*volume, sector, *value, &during, None);
            content.iter().enumerate().try_for_each(check).map_err(|what| format!("v{volume}: {what}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two volumes of one sector. Write 1 goes to the first during 10..11, write 2 to the second during 20..21.
    fn two_writes() -> (History, [SessionId; 2]) {
        let mut history = History::default();
        let sessions = [10, 20].map(|start| {
            let volume = history.add_volume([0].into());
            let session = history.open(volume);
            let write = history.write(session, start, 0..1, false);
            history.acknowledge(write, start + 1, false);
            session
        });
        (history, sessions)
    }

    fn cut(volume: usize, during: Range<u64>, value: usize) -> Cut {
        Cut { volume, during, content: [value].into() }
    }

    #[test]
    fn a_snapshot_holds_earlier_writes_and_no_later_ones() {
        let (history, _) = two_writes();
        history.check_cuts(&[cut(0, 12..13, 1)]).unwrap();
        history.check_cuts(&[cut(0, 12..13, 0)]).unwrap_err();
        history.check_cuts(&[cut(0, 1..9, 1)]).unwrap_err();
    }

    #[test]
    fn a_group_holds_no_write_without_those_before_it() {
        let (history, _) = two_writes();
        let check = |first, second| history.check_cuts(&[cut(0, 1..30, first), cut(1, 1..30, second)]).is_ok();
        assert_eq!([check(0, 0), check(1, 0), check(1, 2), check(0, 2)], [true, true, true, false]);
    }

    #[test]
    fn only_unflushed_writes_of_a_dead_session_are_lost_with_power() {
        let (mut history, [first, second]) = two_writes();
        history.power_was_cut = true;
        let may_be_lost =
            |history: &History| [0, 1].map(|volume| history.check_cuts(&[cut(volume, 30..31, 0)]).is_ok());
        assert_eq!(may_be_lost(&history), [true, true]);
        history.flushed(first, 40);
        history.read(second, 40..41, 0, &[2]).unwrap();
        assert_eq!(may_be_lost(&history), [false, false]);
    }

    #[test]
    fn the_outcome_of_a_doubtful_write_does_not_change_once_seen() {
        let (mut history, [first, _]) = two_writes();
        let doubtful = history.write(first, 30, 0..1, false).value();
        let next = history.open(0);
        history.read(next, 40..41, 0, &[1]).unwrap();
        history.read(next, 42..43, 0, &[doubtful]).unwrap_err();
    }
}
