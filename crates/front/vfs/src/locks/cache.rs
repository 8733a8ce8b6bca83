//! Decides which locks a mount keeps in its record after its processes have released them.

use super::table::{Span, Table};

/// Seconds after a conflict with another host in which every lock is stored as it is taken and released.
const CONTENDED_TICKS: u64 = 10;
/// Beyond this, the released spans are dropped.
const SPANS_MAX: usize = 64;

/// What the mount's record of a file says, beside the locks that are held.
#[derive(Debug, Default)]
enum Stored {
    #[default]
    Exact,
    /// The mount may grant these spans for as long as its session lasts.
    Cached { spans: Vec<Span>, session: u64 },
    /// It is being replaced, or that has failed. It may still be marked as cached.
    Unknown,
}

/// The cached locks of one file.
#[derive(Debug, Default)]
pub(super) struct LockCache {
    stored: Stored,
    /// The tick of the last conflict with another host.
    contended_at: Option<u64>,
}

impl LockCache {
    pub fn is_exact(&self) -> bool {
        matches!(self.stored, Stored::Exact)
    }

    /// True when the file has neither cached locks nor a history.
    pub fn is_blank(&self) -> bool {
        self.is_exact() && self.contended_at.is_none()
    }

    /// The spans that may be granted without a commit.
    pub fn spans(&self, current_session: u64) -> &[Span] {
        match &self.stored {
            Stored::Cached { spans, session } if *session == current_session => spans,
            _ => &[],
        }
    }

    pub fn is_contended(&self, now: u64) -> bool {
        self.contended_at.is_some_and(|tick| now < tick + CONTENDED_TICKS)
    }

    pub fn note_contention(&mut self, now: u64) {
        self.contended_at = Some(now);
    }

    /// The span to cache for `wanted`: the whole file, unless other hosts use parts of it.
    pub fn widen(&self, wanted: Span, foreign: &[Span]) -> Span {
        let whole = Span { start: 0, end: u64::MAX, ..wanted };
        let is_shared = self.contended_at.is_some() || foreign.iter().any(|span| span.conflicts(&whole));
        if is_shared { wanted } else { whole }
    }

    pub fn invalidate(&mut self) {
        self.stored = Stored::Unknown;
    }

    pub fn set_exact(&mut self) {
        self.stored = Stored::Exact;
    }

    pub fn set_cached(&mut self, spans: Vec<Span>, session: u64) {
        self.stored = Stored::Cached { spans, session };
    }
}

/// True when one of `spans` excludes all that `wanted` does.
pub(super) fn covers(spans: &[Span], wanted: &Span) -> bool {
    spans.iter().any(|span| {
        let is_strong_enough = span.exclusive || !wanted.exclusive;
        span.flock == wanted.flock && is_strong_enough && span.start <= wanted.start && wanted.end <= span.end
    })
}

/// The spans of a record that caches `added` too, and covers all of `held`.
pub(super) fn extended(cached: &[Span], added: Span, held: &Table) -> Vec<Span> {
    let mut spans = vec![added];
    if cached.len() < SPANS_MAX {
        spans.extend(cached.iter().filter(|span| !covers(&[added], span)));
    }
    let mut uncovered = held.record().locks;
    uncovered.retain(|span| !covers(&spans, span));
    spans.append(&mut uncovered);
    spans
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locks::Lock;

    const READ: Span = Span { flock: false, exclusive: false, start: 10, end: 19 };
    const WRITE: Span = Span { exclusive: true, ..READ };
    const WHOLE: Span = Span { start: 0, end: u64::MAX, ..READ };

    #[test]
    fn the_whole_file_is_cached_until_another_host_needs_a_part() {
        let mut cache = LockCache::default();
        assert_eq!(cache.widen(READ, &[READ]), WHOLE);
        assert_eq!(cache.widen(READ, &[Span { start: 50, end: 50, ..WRITE }]), READ);
        cache.note_contention(5);
        assert_eq!(cache.widen(READ, &[]), READ);
        assert!(cache.is_contended(5));
        assert!(!cache.is_contended(5 + CONTENDED_TICKS));
    }

    #[test]
    fn a_cached_span_covers_only_weaker_locks_of_its_kind_in_its_session() {
        let mut cache = LockCache::default();
        cache.set_cached(vec![WHOLE], 1);
        assert!(covers(cache.spans(1), &READ));
        assert!(!covers(cache.spans(1), &WRITE));
        assert!(!covers(cache.spans(1), &Span { flock: true, ..READ }));
        assert!(!covers(cache.spans(2), &READ));
    }

    #[test]
    fn a_full_record_drops_released_spans_and_keeps_held_ones() {
        let held = Table(vec![Lock { span: WRITE, owner: 1, handle: 1, pid: 1 }]);
        assert_eq!(extended(&[WHOLE], READ, &held), [READ, WHOLE, WRITE]);
        assert_eq!(extended(&[WHOLE; SPANS_MAX], READ, &held), [READ, WRITE]);
    }
}
