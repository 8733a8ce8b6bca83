//! Predicts that a flush will follow a write. The write is then sent with FUA, and the flush needs no round trip (rule
//! 6).
//!
//! A *round* lies between two flushes. Only a round of one write gains, because earlier writes may be on other servers.
//! A database's log has only such rounds. A file system's journal has one, the commit record, after each longer one. So
//! a round is predicted from every second one before it. A wrong prediction only makes a server flush early.

use super::operations::Kind;

/// The rounds that must have had one write: the second, fourth and sixth before this one.
const EVIDENCE: u8 = 0b10_1010;

#[derive(Default)]
pub(crate) struct FlushPredictor {
    /// Changes in this round that need a flush.
    changes: u32,
    /// A bit for each round that had exactly one. The latest is the lowest.
    singles: u8,
}

impl FlushPredictor {
    /// Notes an operation of the user, and makes it durable if it is a write that a flush will follow.
    pub(crate) fn note(&mut self, kind: &mut Kind) {
        match kind {
            Kind::Write { fua: fua @ false, .. } => *fua = self.changed(),
            Kind::Zero { fua: false, .. } | Kind::Compare { fua: false, .. } => _ = self.changed(),
            Kind::Flush { .. } => self.flushed(),
            _ => {}
        }
    }

    /// True when a flush is expected next. One wrong guess ends all guessing.
    fn changed(&mut self) -> bool {
        self.changes = self.changes.saturating_add(1);
        let is_predicted = self.singles & EVIDENCE == EVIDENCE;
        if is_predicted && self.changes > 1 {
            self.singles = 0;
        }
        is_predicted && self.changes == 1
    }

    fn flushed(&mut self) {
        if self.changes > 0 {
            self.singles = (self.singles << 1) | u8::from(self.changes == 1);
            self.changes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_env::Buf;

    /// Runs writes (`w`), durable writes (`d`), reads (`r`) and flushes. A write that carries a flush becomes `W`.
    fn run(operations: &str) -> String {
        let mut flush_predictor = FlushPredictor::default();
        let step = |letter: char| {
            let mut kind = match letter {
                'w' | 'd' => Kind::Write { offset: 0, data: Buf::default(), fua: letter == 'd' },
                'r' => Kind::Read { offset: 0, len: 1 },
                _ => Kind::flush(0, 0),
            };
            flush_predictor.note(&mut kind);
            let is_durable = matches!(kind, Kind::Write { fua: true, .. });
            assert!(is_durable || letter != 'd');
            if is_durable && letter == 'w' { 'W' } else { letter }
        };
        operations.chars().map(step).collect()
    }

    fn check(expected: &str) {
        assert_eq!(run(&expected.to_lowercase()), expected);
    }

    #[test]
    fn a_log_is_learned_in_six_rounds_whatever_else_needs_no_flush() {
        check("w.w.w.w.w.w.W.W.");
        check("wr.w..w.dw.w.rw.Wr..dW.");
    }

    #[test]
    fn a_journal_has_its_commit_records_carry_the_flush() {
        check("www.w.ww.w.wwww.w.ww.W.www.W.");
    }

    #[test]
    fn one_wrong_guess_ends_it() {
        check("w.w.w.w.w.w.W.Wwww.w.w.w.w.w.w.W.");
        check("ww.ww.ww.ww.ww.ww.ww.ww.");
    }
}
