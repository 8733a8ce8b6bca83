//! Tracks the last known state of each chunk server's store, and rejects an older or duplicate copy of it (I3, I7).
//!
//! Chunk versions cannot detect such a copy, because they change with replica sets and not with writes. So each start
//! of a server names the previous start, and the store's log length is compared with the length that it once reported
//! as durable. `docs/design/chunk-server.md` says which cases this detects.

use crate::command::Answer;
use crate::handlers::NodeHandler;
use crate::state::Meta;
use crate::storage::keys;
use crate::tx::Tx;
use cairn_stdx::planted;
use cairn_types::CsId;
use cairn_wire::mds::facts::EventFact;
use cairn_wire::mds::{HeardLog, Lineage, MdsReply, Severity};
use serde::{Deserialize, Serialize};

/// Starts before the last one that are remembered, for clients that were away meanwhile.
const EARLIER_MAX: usize = 4;

/// No process has it: they draw odd numbers.
const NO_PROCESS: u64 = 2;

/// What speaks against any store of a server whose line has forked.
const FORKED: &str = "it was started from an older copy of its directory, or its disk lost confirmed writes, and \
     clients wrote to it before that was detected: no directory of it holds all the data that was written";

/// A start that was followed by another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Earlier {
    generation: u64,
    nonce: u64,
    boot: u64,
    durable: u64,
    written: bool,
    /// What the start after it found of the log.
    found: u64,
}

/// What is known of the last start of a server that was let in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Known {
    generation: u64,
    nonce: u64,
    /// Drawn by its process.
    boot: u64,
    /// The store has made durable that it was let in, so it may have served: nobody else can still be of this start.
    confirmed: bool,
    /// The highest log sequence number that the store said is durable.
    durable: u64,
    /// Clients have told of writes to it.
    written: bool,
    /// Another copy was turned away since, and reported.
    reported: bool,
    /// The starts before it, the latest first.
    earlier: [Earlier; EARLIER_MAX],
    /// A start was undone that clients had written to. So neither store holds all, and none is let in any more.
    forked: bool,
    /// The processes of starts that were undone, the latest first: clients may yet tell of writes to them.
    undone: [u64; EARLIER_MAX],
}

impl Known {
    /// No process is of this start, and only an empty store may follow it.
    fn of_nobody() -> Self {
        Self { boot: NO_PROCESS, confirmed: true, ..Self::default() }
    }

    /// The record once `told` is let in; else what speaks against it.
    fn next(&self, told: &Lineage) -> Result<Self, String> {
        if self.forked {
            return Err(FORKED.to_owned());
        }
        let known = Self {
            generation: told.generation,
            nonce: told.nonce,
            boot: told.boot,
            confirmed: told.previous == told.nonce,
            durable: self.durable.max(told.recovered),
            reported: false,
            ..*self
        };
        if told.nonce == self.nonce {
            // The same start again: the answer was lost, the link broke, or its process died before it served.
            let same = !self.confirmed || told.boot == self.boot;
            let known = Self { confirmed: known.confirmed || self.confirmed, ..known };
            return same.then_some(known).ok_or_else(|| {
                "another process was admitted with the same start number of this store and has served since: two \
                 copies of the directory were started"
                    .to_owned()
            });
        }
        if told.previous != self.nonce || told.previous == told.nonce {
            return Err(if told.generation > self.generation.saturating_add(1) {
                format!(
                    "the last start of this store that the cluster knows is number {}, but this would be number {}: \
                     the metadata is older than the chunk server",
                    self.generation, told.generation
                )
            } else {
                format!(
                    "the cluster has since seen start number {} of this store, which this directory does not know: \
                     it is an older or a second copy",
                    self.generation
                )
            });
        }
        if told.recovered < self.durable && !planted!("old_copy_judged_by_starts_only") {
            return Err(format!(
                "the store reported {} durable log groups and now has {}: it is an older copy of the directory, or \
                 its disk lost confirmed writes",
                self.durable, told.recovered
            ));
        }
        let mut earlier = self.earlier;
        earlier.rotate_right(1);
        let Self { generation, nonce, boot, durable, written, .. } = *self;
        earlier[0] = Earlier { generation, nonce, boot, durable, written, found: told.recovered };
        Ok(Self { earlier, written: false, ..known })
    }

    /// The record once a client has told how long the log was under a process, and whether it wrote there.
    ///
    /// When a later start has been let in with less, it is undone with all that followed: the store it was made from
    /// names a start that nobody knows any more, while the one that ran under that process is let in if it comes.
    /// If clients wrote to a start that is undone, the line has forked and no store is let in.
    fn heard(&self, log: &HeardLog) -> Self {
        let forked = Self { forked: true, ..Self::of_nobody() };
        let may_fork = !planted!("writes_to_undone_start_forgotten");
        if log.boot == 0 {
            return *self;
        }
        if log.boot == self.boot {
            return Self { durable: self.durable.max(log.durable), written: self.written || log.written, ..*self };
        }
        let Some(at) = self.earlier.iter().position(|start| start.boot == log.boot) else {
            return if log.written && self.undone.contains(&log.boot) && may_fork { forked } else { *self };
        };
        let mut earlier = self.earlier;
        earlier[at].written |= log.written;
        let later = &self.earlier[..at];
        let start = earlier[at];
        if log.durable <= start.found {
            return Self { earlier, ..*self };
        }
        if (self.written || later.iter().any(|start| start.written)) && may_fork {
            return forked;
        }
        let mut boots = [self.boot].into_iter().chain(later.iter().map(|start| start.boot)).chain(self.undone);
        let Earlier { generation, nonce, boot, written, .. } = start;
        Self {
            generation,
            nonce,
            boot,
            confirmed: true,
            durable: log.durable.max(start.durable),
            written,
            reported: false,
            earlier: std::array::from_fn(|nth| earlier.get(at + 1 + nth).copied().unwrap_or_default()),
            forked: false,
            undone: std::array::from_fn(|_| boots.next().unwrap_or_default()),
        }
    }
}

impl Meta {
    /// True when a process is of the start of its server that was let in last.
    pub fn is_of_last_start(&self, cs: CsId, boot: u64) -> bool {
        is_of_last_start(&self.tx, cs, boot)
    }
}

impl NodeHandler<'_> {
    /// Judges a registration: none when it is let in, else the answer that turns it away.
    pub(crate) fn judge_lineage(&mut self, cs: CsId, told: &Lineage) -> Option<MdsReply> {
        let known = lineage(self.tx, cs);
        let first = Known {
            generation: told.generation,
            nonce: told.nonce,
            boot: told.boot,
            confirmed: told.previous == told.nonce,
            durable: told.recovered,
            ..Known::default()
        };
        match known.map_or(Ok(first), |known| known.next(told)) {
            Ok(next) => {
                if told.follows_dropped_log() && known.is_none_or(|known| known.nonce != told.nonce) {
                    self.damage().note_dropped_log(cs);
                }
                if known != Some(next) {
                    self.tx.put_record(&keys::server(keys::LINEAGE, cs), &next);
                }
                None
            }
            Err(why) => Some(self.turn_away(cs, &why)),
        }
    }

    fn turn_away(&mut self, cs: CsId, why: &str) -> MdsReply {
        let (why, advice) = if lineage(self.tx, cs).is_some_and(|known| known.forked) {
            (FORKED, "Remove")
        } else {
            (why, "Start the directory that ran last; if that one is lost, remove")
        };
        let reason = format!(
            "{cs} is rejected and serves nothing: {why}. Its data may be stale and is not used. {advice} the server \
             with `cairn cs delete -f {}` and create an empty one: its replicas are rebuilt from the others",
            cs.0
        );
        if let Some(known) = lineage(self.tx, cs).filter(|known| !known.reported) {
            let known = Known { reported: true, ..known };
            self.tx.put_record(&keys::server(keys::LINEAGE, cs), &known);
            let text = super::legacy_wording::stored_text(&reason, self.tx.level());
            self.tx.event_with_fact(Severity::Error, "MDS-4004", text, EventFact::CsRejected { cs });
        }
        MdsReply::CsTurnedAway { reason }
    }

    /// The answer to a process whose server was started from another copy of its directory meanwhile.
    pub(crate) fn judge_start(&mut self, cs: CsId, boot: u64) -> Option<MdsReply> {
        let overtaken = !is_of_last_start(self.tx, cs, boot);
        overtaken
            .then(|| self.turn_away(cs, "another process was admitted, with a copy of this store or with a new disk"))
    }

    /// Notes how much of a store's log is durable, and that its server is about to stop.
    pub(crate) fn cs_mark(&mut self, cs: CsId, boot: u64, durable: u64, stopping: bool) -> Answer {
        if let Some(answer) = self.judge_start(cs, boot) {
            return Ok(answer);
        }
        if let Some(known) = lineage(self.tx, cs).filter(|known| known.durable < durable) {
            self.tx.put_record(&keys::server(keys::LINEAGE, cs), &Known { durable, ..known });
        }
        if let Some(server) = self.fleet.servers.get_mut(&cs).filter(|server| stopping && !server.stopped) {
            server.stopped = true;
            self.tx.changed();
            self.tx.digest(&cairn_wire::encode(&(cs, stopping)));
        }
        Ok(MdsReply::Done)
    }

    /// Notes how long clients know the logs of servers to have been. What a server made durable within the second
    /// before it stopped only they can tell ([`MdsRequest::CsMark`](cairn_wire::mds::MdsRequest::CsMark) comes once a
    /// second), and what they have settled since rests on it.
    pub(crate) fn cs_heard(&mut self, logs: &[HeardLog]) -> Answer {
        for log in logs {
            let Some(known) = lineage(self.tx, log.cs) else { continue };
            let next = known.heard(log);
            if next == known || planted!("heard_logs_ignored") {
                continue;
            }
            self.tx.put_record(&keys::server(keys::LINEAGE, log.cs), &next);
            if next.boot != known.boot {
                let why = format!(
                    "it reported {} durable log groups to clients and came back with fewer: it was started from an \
                     older copy of the directory, or its disk lost confirmed writes",
                    log.durable
                );
                self.turn_away(log.cs, &why);
                // The answer to its heartbeat ends the process.
                self.tx.push_orders(log.cs);
            }
        }
        let refused = logs.iter().find(|log| log.now != 0 && !is_of_last_start(self.tx, log.cs, log.now));
        Ok(refused.map_or(MdsReply::Done, |log| MdsReply::CsTurnedAway {
            reason: format!("the process that responds as {} is not the one that the cluster admitted", log.cs),
        }))
    }
}

fn lineage(tx: &Tx, cs: CsId) -> Option<Known> {
    tx.record(&keys::server(keys::LINEAGE, cs))
}

/// True when this very registration has been let in and confirmed.
pub(crate) fn is_admitted(tx: &Tx, cs: CsId, told: &Lineage) -> bool {
    lineage(tx, cs).is_some_and(|known| known.confirmed && known.next(told) == Ok(known))
}

/// A server begins anew with an empty store: a process that still runs with the old one is turned away, in silence.
pub(crate) fn forget_starts(tx: &mut Tx, cs: CsId) {
    let none = Known { reported: true, ..Known::of_nobody() };
    tx.put_record(&keys::server(keys::LINEAGE, cs), &none);
}

pub(crate) fn is_of_last_start(tx: &Tx, cs: CsId, boot: u64) -> bool {
    lineage(tx, cs).is_none_or(|known| known.boot == boot)
}

/// The process of a server that was let in last; zero when none is known.
pub(crate) fn last_boot(tx: &Tx, cs: CsId) -> u64 {
    lineage(tx, cs).map_or(0, |known| known.boot)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(generation: u64, previous: u64, nonce: u64, boot: u64, recovered: u64) -> Lineage {
        Lineage { generation, previous, nonce, boot, recovered }
    }

    /// A server at its third start (nonce 30, process 3), which has told of 500 durable groups.
    fn known() -> Known {
        Known { generation: 3, nonce: 30, boot: 3, confirmed: true, durable: 500, ..Known::default() }
    }

    fn read(boot: u64, durable: u64) -> HeardLog {
        HeardLog { cs: CsId(1025), boot, durable, written: false, now: 0 }
    }

    fn wrote(boot: u64, durable: u64) -> HeardLog {
        HeardLog { written: true, ..read(boot, durable) }
    }

    /// The next start was let in with 500 groups; and one more after it.
    fn started_anew() -> [Known; 2] {
        let next = known().next(&told(4, 30, 40, 4, 500)).unwrap().next(&told(4, 40, 40, 4, 500)).unwrap();
        [next, next.next(&told(5, 40, 50, 5, 900)).unwrap()]
    }

    #[test]
    fn what_clients_heard_undoes_a_start_that_found_less() {
        // Told before the next start: it is refused as if the server had told it.
        let heard = known().heard(&wrote(3, 507));
        assert_eq!(heard.durable, 507);
        assert!(heard.next(&told(4, 30, 40, 4, 506)).is_err());
        assert!(heard.next(&told(4, 30, 40, 4, 507)).is_ok());
        // Told after it: that start and those after it are undone, and the store that ran before is let in.
        for known in started_anew() {
            assert_eq!(known.heard(&read(3, 500)), known, "nothing is missing");
            assert_eq!(known.heard(&wrote(77, 9999)), known, "of a store that is gone");
            let undone = known.heard(&read(4, 501)).heard(&wrote(3, 507)).heard(&read(4, 502));
            assert_eq!((undone.boot, undone.durable), (3, 507));
            assert!(undone.next(&told(5, 40, 50, 5, 900)).is_err() && undone.next(&told(6, 50, 60, 6, 999)).is_err());
            assert!(undone.next(&told(4, 30, 41, 9, 507)).is_ok());
        }
        let [_, later] = started_anew();
        assert_eq!(later.heard(&read(4, 900)), later);
        assert_eq!(later.heard(&read(4, 901)).boot, 4);
    }

    #[test]
    fn after_writes_to_a_start_that_is_undone_no_store_is_let_in() {
        let undoing = wrote(3, 507);
        let right = told(4, 30, 41, 9, 507);
        for known in started_anew() {
            for write in [wrote(4, 501), wrote(known.boot, 501)] {
                // It is told before, afterwards, and when the right directory runs again.
                let undone = known.heard(&undoing);
                let runs = undone.next(&right).unwrap();
                for forked in [known.heard(&write).heard(&undoing), undone.heard(&write), runs.heard(&write)] {
                    assert!(forked.forked && forked.boot == NO_PROCESS);
                    assert!(forked.heard(&undoing).next(&right).is_err());
                }
            }
        }
    }

    #[test]
    fn whatever_a_crash_leaves_is_let_in() {
        // The next start, with all that was durable.
        let next = known().next(&told(4, 30, 40, 4, 500)).unwrap();
        assert!(!next.confirmed);
        // Its answer was lost; its process died before or after the label was written; a delayed call of the first.
        let again = next.next(&told(4, 30, 40, 4, 500)).unwrap();
        let other_process = again.next(&told(4, 30, 40, 5, 500)).unwrap();
        let delayed = other_process.next(&told(4, 30, 40, 4, 500)).unwrap();
        let confirmed = delayed.next(&told(4, 40, 40, 5, 500)).unwrap();
        assert!(confirmed.confirmed && confirmed.boot == 5);
        // The same process over a new link, and a delayed call of its own.
        assert_eq!(confirmed.next(&told(4, 40, 40, 5, 500)), Ok(confirmed));
        assert_eq!(confirmed.next(&told(4, 30, 40, 5, 500)), Ok(confirmed));
        // Acknowledged and died before it said so.
        assert!(again.next(&told(5, 40, 50, 6, 501)).is_ok());
    }

    #[test]
    fn whatever_is_an_older_or_a_second_copy_is_not() {
        // From before the last start, whether it was acknowledged there or under way.
        assert!(known().next(&told(3, 20, 31, 9, 600)).is_err());
        assert!(known().next(&told(3, 20, 30, 9, 600)).is_err());
        // Of the last start, with less than was durable.
        assert!(known().next(&told(4, 30, 40, 9, 499)).is_err());
        // A second process that goes on as if it were the one let in.
        assert!(known().next(&told(3, 30, 30, 9, 600)).is_err());
        // The copy was let in first: the process that ran is the second.
        let copy = known().next(&told(4, 30, 41, 9, 500)).unwrap();
        assert!(copy.next(&told(3, 30, 30, 3, 600)).is_err());
        assert!(copy.next(&told(4, 30, 42, 10, 600)).is_err());
        // The metadata are the older ones.
        let error = known().next(&told(9, 80, 90, 9, 900)).unwrap_err();
        assert!(error.contains("metadata is older"), "{error}");
    }
}
