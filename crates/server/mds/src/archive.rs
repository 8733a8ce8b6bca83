//! Serves committed entries to the agent that keeps the log archive, and notices when the archive falls behind.
//! Design: `docs/design/log-archive.md`.
//!
//! Every server keeps the recent entries, so the agent goes on after an election.

use crate::calls::{ReplyTo, send_answer};
use cairn_meta::Meta;
use cairn_stdx::{limit, planted};
use cairn_types::{Duration, Instant, VolumeId};
use cairn_wire::Effects;
use cairn_wire::mds::archive::{ArchiveReply, ArchiveStatus, Entries, LAG_MAX, Position};
use cairn_wire::mds::ask::{Request, services};
use cairn_wire::mds::projects::ROSTER;
use cairn_wire::mds::{CsOrder, MdsError, MdsReply};
use std::collections::VecDeque;

/// An agent that is away for longer takes a new base.
const KEPT_FOR: Duration = Duration::from_secs(300);
/// Entries that are not lasting wait this long for one that is.
const ROUTINE_WAIT: Duration = Duration::from_secs(60);
/// Shorter than the silence after which a client gives up its link.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// One agent asks, and those that have yet to learn that they no longer lead.
const WAITING_MAX: usize = 16;

fn kept_bytes_max() -> usize {
    limit!(16 << 20, 256 << 10)
}

/// A reply ends with the entry that reaches this size.
fn reply_bytes() -> usize {
    limit!(1 << 20, 16 << 10)
}

/// An applied entry.
pub(crate) struct Entry {
    pub index: u64,
    pub term: u64,
    /// The digest of the state after it.
    pub digest: u64,
    /// Empty unless it is a command.
    pub bytes: Vec<u8>,
    pub is_lasting: bool,
    pub applied_at: Instant,
}

impl Entry {
    fn size(&self) -> usize {
        size_of::<Self>() + self.bytes.len()
    }
}

/// A request for entries.
pub(crate) struct Poll {
    pub reply_to: ReplyTo,
    pub after: Position,
    pub roster_revision: u64,
    pub asked_at: Instant,
}

#[derive(Default)]
pub(crate) struct ArchiveSource {
    /// `entries` has all after this index.
    floor: u64,
    entries: VecDeque<Entry>,
    size: usize,
    /// The lasting entries that are younger than [`LAG_MAX`].
    young: VecDeque<(u64, Instant)>,
    /// The newest lasting entry that is older.
    overdue: u64,
    last_lasting: u64,
    waiting: VecDeque<Poll>,
    progress: Progress,
}

/// What a leader knows of the archive.
#[derive(Default)]
struct Progress {
    volume: Option<VolumeId>,
    written: u64,
    /// The archive cannot have an entry after this one.
    served: u64,
    /// The entry that the chunk servers were last told.
    told: u64,
    behind_since: Option<Instant>,
}

impl ArchiveSource {
    pub fn starting_at(index: u64) -> Self {
        Self { floor: index, ..Self::default() }
    }

    /// The state was replaced by an image at this index.
    pub fn skip_to(&mut self, index: u64) {
        self.entries.clear();
        self.size = 0;
        self.floor = index;
    }

    pub fn last(&self) -> u64 {
        self.floor + self.entries.len() as u64
    }

    pub fn record(&mut self, entry: Entry) {
        if planted!("archive_takes_uncommitted") && entry.index <= self.last() {
            return;
        }
        assert_eq!(entry.index, self.last() + 1, "entries are applied in order");
        let now = entry.applied_at;
        if entry.is_lasting {
            self.last_lasting = entry.index;
            // Entries of one moment become overdue together.
            self.young.pop_back_if(|(_, at)| *at == now);
            self.young.push_back((entry.index, now));
        }
        self.size += entry.size();
        self.entries.push_back(entry);
        while let Some(oldest) =
            self.entries.pop_front_if(|oldest| self.size > kept_bytes_max() || oldest.applied_at + KEPT_FOR < now)
        {
            self.size -= oldest.size();
            self.floor = oldest.index;
        }
        self.age(now);
    }

    fn age(&mut self, now: Instant) {
        while let Some((index, _)) = self.young.pop_front_if(|(_, at)| *at + LAG_MAX <= now) {
            self.overdue = index;
        }
    }

    /// An earlier leader may have served all that this server has.
    pub fn begin_to_lead(&mut self) {
        self.progress = Progress { served: self.last(), ..Progress::default() };
    }

    /// Somebody reads the state, perhaps for a base.
    pub fn note_state_read(&mut self) {
        self.progress.served = self.last();
    }

    /// Brings the leader's view up to date. Returns whether the archive is behind.
    fn assess(&mut self, meta: &Meta, now: Instant) -> bool {
        self.age(now);
        if self.progress.volume != meta.archive() {
            self.progress.volume = meta.archive();
            self.progress.written = 0;
        }
        let is_behind = self.overdue > self.progress.written;
        self.progress.behind_since = is_behind.then(|| self.progress.behind_since.unwrap_or(now));
        is_behind
    }

    /// What a heartbeat tells its chunk server while the archive is behind.
    pub fn order(&mut self, meta: &Meta, now: Instant) -> Option<CsOrder> {
        if !self.assess(meta, now) || !meta.has_had_archive() || planted!("lag_is_not_flagged") {
            return None;
        }
        // Each new index is written to a file on every server, and one that the archive surely lacks says it all.
        if self.progress.told <= self.progress.served {
            self.progress.told = self.overdue;
        }
        Some(CsOrder::ArchiveNeeds { index: self.progress.told })
    }

    pub fn status(&mut self, meta: &Meta, now: Instant) -> ArchiveStatus {
        self.assess(meta, now);
        let oldest = self.young.iter().find(|(index, _)| *index > self.progress.written);
        let lag = match self.progress.behind_since {
            Some(since) => LAG_MAX + now.saturating_since(since),
            None => oldest.map_or(Duration::ZERO, |(_, at)| now.saturating_since(*at)),
        };
        ArchiveStatus {
            is_reported: self.progress.written > 0,
            lag_ms: lag.as_millis() as u64,
            ..meta.archive_status()
        }
    }

    /// Takes the report of the agent that writes `archive`, and lets it wait for entries.
    pub fn poll(&mut self, meta: &Meta, archive: VolumeId, written: u64, poll: Poll, effects: &mut Effects) {
        let Position { index, digest } = poll.after;
        let own = index.checked_sub(self.floor + 1).and_then(|at| self.entries.get(at as usize));
        let refusal = if meta.archive() != Some(archive) {
            Some(MdsError::NotFound("this log archive".to_owned()))
        } else if own.zip(digest).is_some_and(|(own, digest)| own.digest != digest) {
            let text = "the log archive has changes that the metadata servers lack, so they were started from an older \
                        copy; recover from the archive, or give it up by switching mds.log_archive off and on";
            Some(MdsError::Refused(text.to_owned()))
        } else if index > self.last() || self.waiting.len() >= WAITING_MAX {
            Some(MdsError::Unavailable("the metadata leader has not reached the end of the log archive".to_owned()))
        } else {
            None
        };
        if let Some(refusal) = refusal {
            return send_answer(poll.reply_to, &Err(refusal), effects);
        }
        self.assess(meta, poll.asked_at);
        self.progress.written = self.progress.written.max(written);
        self.waiting.push_back(poll);
    }

    /// Answers the polls for which there is something to write, and those that have waited long enough.
    pub fn wake(&mut self, meta: &Meta, now: Instant, effects: &mut Effects) {
        for poll in std::mem::take(&mut self.waiting) {
            let after = poll.after.index;
            let entries = if after < self.floor {
                // The base that this calls for has all that is applied.
                self.empty_at(self.last())
            } else if self.last_lasting > after || self.after(after).next().is_some_and(|next| has_waited(next, now)) {
                self.page(after)
            } else if now >= poll.asked_at + WAIT_MAX {
                self.empty_at(after)
            } else {
                self.waiting.push_back(poll);
                continue;
            };
            self.progress.served = self.progress.served.max(entries.last.index);
            let roster = (!entries.commands.is_empty()).then(|| roster(meta)).flatten();
            let entries =
                Entries { roster: roster.filter(|(revision, _)| *revision != poll.roster_revision), ..entries };
            send_answer(poll.reply_to, &Ok(MdsReply::Archive(ArchiveReply::Entries(entries))), effects);
        }
    }

    fn after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.entries.iter().skip((index - self.floor) as usize)
    }

    fn empty_at(&self, index: u64) -> Entries {
        Entries { after: index, last: Position { index, digest: None }, ..Entries::default() }
    }

    fn page(&self, after: u64) -> Entries {
        let mut page = self.empty_at(after);
        let mut size = 0;
        for entry in self.after(after) {
            page.last = Position { index: entry.index, digest: Some(entry.digest) };
            page.term = entry.term;
            if !entry.bytes.is_empty() {
                page.commands.push((entry.index, entry.bytes.clone()));
            }
            size += entry.size();
            if size >= reply_bytes() {
                break;
            }
        }
        page
    }

    pub fn check(&self, applied: u64) {
        let is_complete = self.last() == applied || planted!("archive_takes_uncommitted");
        assert!(is_complete, "the entries for the archive end at {}, and {applied} is applied", self.last());
        assert!(self.size <= kept_bytes_max() && self.waiting.len() <= WAITING_MAX, "the limits hold");
    }
}

fn has_waited(entry: &Entry, now: Instant) -> bool {
    entry.applied_at + ROUTINE_WAIT <= now
}

/// The revision and the record of the roster.
fn roster(meta: &Meta) -> Option<(u64, Vec<u8>)> {
    let reply = meta.query(&services::Get { key: ROSTER.to_owned() }.into()).ok()?;
    services::Get::read(reply).ok()?.map(|entry| (entry.revision, entry.value))
}
