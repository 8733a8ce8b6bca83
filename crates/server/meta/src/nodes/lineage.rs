//! Tracks the last known state of each chunk server's store, and rejects an older or duplicate copy of it (I3, I7).
//!
//! Chunk versions cannot detect such a copy, because they change with replica sets and not with writes. So each start
//! of a server names the previous start, and the store's log length is compared with the length that it once reported
//! as durable. `docs/design/chunk-server.md` says which cases this detects.

use crate::command::Answer;
use crate::handlers::NodeHandler;
use crate::recover::FoundStart;
use crate::state::Meta;
use crate::storage::keys;
use crate::tx::Tx;
use cairn_stdx::planted;
use cairn_types::CsId;
use cairn_wire::mds::facts::EventFact;
use cairn_wire::mds::{HeardLog, Lineage, MdsReply, Severity};
use serde::{Deserialize, Serialize};

/// How many earlier starts are remembered, for clients that report late.
const EARLIER_MAX: usize = 4;

/// A boot number that no process has, because they generate odd ones.
const NO_PROCESS: u64 = 2;

/// The reason for rejecting every store of a forked server.
const FORKED: &str = "it was started from an older copy of its directory, or its disk lost confirmed writes, and \
     clients wrote to it before that was detected: no directory of it holds all the data that was written";

/// What a store is told that has had a start of which these metadata know nothing.
const AFTER_RECOVERY: &str = ". But if the metadata were recovered, keep the store: it has served another group of \
     metadata servers. Stop the old group for good. If this is the recovered one, scan and recover again";

/// A start that was followed by another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Earlier {
    generation: u64,
    nonce: u64,
    boot: u64,
    durable: u64,
    written: bool,
    /// The log length that the next start found.
    found: u64,
}

/// The last admitted start of a chunk server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Known {
    generation: u64,
    nonce: u64,
    /// The boot number, which its process has generated.
    boot: u64,
    /// The store has persisted its admission, so it may have served clients. No other process can continue this start.
    confirmed: bool,
    /// The highest log sequence number that the store said is durable.
    durable: u64,
    /// Clients have reported writes to it.
    written: bool,
    /// Another copy of the store was rejected since, and an event says so.
    reported: bool,
    /// The starts before it, the latest first.
    earlier: [Earlier; EARLIER_MAX],
    /// A start that clients had written to was undone. Neither store has all writes, so both are rejected.
    forked: bool,
    /// The boot numbers of undone starts, the latest first. Clients may still report writes to them.
    undone: [u64; EARLIER_MAX],
}

impl Known {
    /// A start that matches no process. Only an empty store may follow it.
    fn unstarted() -> Self {
        Self { boot: NO_PROCESS, confirmed: true, ..Self::default() }
    }

    /// True if the store was admitted for a later start than this one.
    fn is_behind(&self, claim: &Lineage) -> bool {
        let is_pending = claim.previous != claim.nonce;
        !self.forked && claim.generation.saturating_sub(is_pending.into()) > self.generation
    }

    /// The record after this registration is admitted, or the reason to reject it.
    fn next(&self, claim: &Lineage) -> Result<Self, String> {
        if self.forked {
            return Err(FORKED.to_owned());
        }
        let known = Self {
            generation: claim.generation,
            nonce: claim.nonce,
            boot: claim.boot,
            confirmed: claim.previous == claim.nonce,
            durable: self.durable.max(claim.recovered),
            reported: false,
            ..*self
        };
        if claim.nonce == self.nonce {
            // The same start again: the answer was lost, the link broke, or its process died before it served.
            let same = !self.confirmed || claim.boot == self.boot;
            let known = Self { confirmed: known.confirmed || self.confirmed, ..known };
            return same.then_some(known).ok_or_else(|| {
                "another process was admitted with the same start number of this store and has served since: two \
                 copies of the directory were started"
                    .to_owned()
            });
        }
        if claim.previous != self.nonce || claim.previous == claim.nonce {
            return Err(if claim.generation > self.generation.saturating_add(1) {
                format!(
                    "the last start of this store that the cluster knows is number {}, but this would be number {}: \
                     the metadata is older than the chunk server",
                    self.generation, claim.generation
                )
            } else {
                format!(
                    "the cluster has since seen start number {} of this store, which this directory does not know: \
                     it is an older or a second copy",
                    self.generation
                )
            });
        }
        if claim.recovered < self.durable && !planted!("old_copy_judged_by_starts_only") {
            return Err(format!(
                "the store reported {} durable log groups and now has {}: it is an older copy of the directory, or \
                 its disk lost confirmed writes",
                self.durable, claim.recovered
            ));
        }
        let mut earlier = self.earlier;
        earlier.rotate_right(1);
        let Self { generation, nonce, boot, durable, written, .. } = *self;
        earlier[0] = Earlier { generation, nonce, boot, durable, written, found: claim.recovered };
        Ok(Self { earlier, written: false, ..known })
    }

    /// The record after a client has reported the log length that it saw under one boot number, and whether it wrote.
    ///
    /// A later start that was admitted with a shorter log is undone, with all that followed it. Its store is then
    /// rejected, and the store that the client saw is admitted if it returns. If clients wrote to an undone start, the
    /// server is forked and no store is admitted.
    fn heard(&self, log: &HeardLog) -> Self {
        let forked = Self { forked: true, ..Self::unstarted() };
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
    /// True when `boot` is the process of the server's last admitted start.
    pub fn is_of_last_start(&self, cs: CsId, boot: u64) -> bool {
        is_of_last_start(&self.tx, cs, boot)
    }
}

impl NodeHandler<'_> {
    /// Admits a registration, or returns the reply that rejects it.
    pub(crate) fn admit_lineage(&mut self, cs: CsId, claim: &Lineage) -> Option<MdsReply> {
        let known = lineage(self.tx, cs);
        let first = Known {
            generation: claim.generation,
            nonce: claim.nonce,
            boot: claim.boot,
            confirmed: claim.previous == claim.nonce,
            durable: claim.recovered,
            ..Known::default()
        };
        match known.map_or(Ok(first), |known| known.next(claim)) {
            Ok(next) => {
                if claim.follows_dropped_log() && known.is_none_or(|known| known.nonce != claim.nonce) {
                    self.damage().note_dropped_log(cs);
                }
                if known != Some(next) {
                    self.tx.put_record(&keys::server(keys::LINEAGE, cs), &next);
                }
                None
            }
            Err(why) => {
                let mut reply = self.reject(cs, &why);
                if let MdsReply::CsTurnedAway { reason } = &mut reply
                    && known.is_some_and(|known| known.is_behind(claim))
                {
                    reason.push_str(AFTER_RECOVERY);
                }
                Some(reply)
            }
        }
    }

    fn reject(&mut self, cs: CsId, why: &str) -> MdsReply {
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
    pub(crate) fn reject_if_superseded(&mut self, cs: CsId, boot: u64) -> Option<MdsReply> {
        let overtaken = !is_of_last_start(self.tx, cs, boot);
        overtaken.then(|| self.reject(cs, "another process was admitted, with a copy of this store or with a new disk"))
    }

    /// Notes how much of a store's log is durable, and that its server is about to stop.
    pub(crate) fn cs_mark(&mut self, cs: CsId, boot: u64, durable: u64, stopping: bool) -> Answer {
        if let Some(answer) = self.reject_if_superseded(cs, boot) {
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

    /// Records the log lengths that clients have seen. A server reports its own only once a second, so only clients
    /// know of its last durable writes, and they rely on them.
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
                self.reject(log.cs, &why);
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

/// True when this very registration has been admitted and confirmed.
pub(crate) fn is_admitted(tx: &Tx, cs: CsId, claim: &Lineage) -> bool {
    lineage(tx, cs).is_some_and(|known| known.confirmed && known.next(claim) == Ok(known))
}

/// Resets the lineage for an empty store. A process that still runs with the old store is rejected without an event.
pub(crate) fn forget_starts(tx: &mut Tx, cs: CsId) {
    let none = Known { reported: true, ..Known::unstarted() };
    tx.put_record(&keys::server(keys::LINEAGE, cs), &none);
}

/// Admits a store only if no other start has followed the one that a recovery has found.
pub(crate) fn expect_start_after(tx: &mut Tx, cs: CsId, start: FoundStart) {
    // The scan may have read a label that was not durable yet, so that start may be repeated.
    let known =
        Known { generation: start.generation.into(), nonce: start.nonce, confirmed: false, ..Known::unstarted() };
    tx.put_record(&keys::server(keys::LINEAGE, cs), &known);
}

pub(crate) fn is_of_last_start(tx: &Tx, cs: CsId, boot: u64) -> bool {
    lineage(tx, cs).is_none_or(|known| known.boot == boot)
}

/// The boot number of the server's last admitted process, or zero if none is known.
pub(crate) fn last_boot(tx: &Tx, cs: CsId) -> u64 {
    lineage(tx, cs).map_or(0, |known| known.boot)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(generation: u64, previous: u64, nonce: u64, boot: u64, recovered: u64) -> Lineage {
        Lineage { generation, previous, nonce, boot, recovered }
    }

    /// A server at its third start (nonce 30, process 3), which has reported 500 durable groups.
    fn known() -> Known {
        Known { generation: 3, nonce: 30, boot: 3, confirmed: true, durable: 500, ..Known::default() }
    }

    fn read(boot: u64, durable: u64) -> HeardLog {
        HeardLog { cs: CsId(1025), boot, durable, written: false, now: 0 }
    }

    fn wrote(boot: u64, durable: u64) -> HeardLog {
        HeardLog { written: true, ..read(boot, durable) }
    }

    /// The next start was admitted with 500 groups; and one more after it.
    fn restarted() -> [Known; 2] {
        let next = known().next(&claim(4, 30, 40, 4, 500)).unwrap().next(&claim(4, 40, 40, 4, 500)).unwrap();
        [next, next.next(&claim(5, 40, 50, 5, 900)).unwrap()]
    }

    #[test]
    fn what_clients_heard_undoes_a_start_that_found_less() {
        // A client's report before the next start counts like the server's own.
        let heard = known().heard(&wrote(3, 507));
        assert_eq!(heard.durable, 507);
        assert!(heard.next(&claim(4, 30, 40, 4, 506)).is_err());
        assert!(heard.next(&claim(4, 30, 40, 4, 507)).is_ok());
        // A report after it undoes that start and the later ones, and admits the store that ran before.
        for known in restarted() {
            assert_eq!(known.heard(&read(3, 500)), known, "nothing is missing");
            assert_eq!(known.heard(&wrote(77, 9999)), known, "of a store that is gone");
            let undone = known.heard(&read(4, 501)).heard(&wrote(3, 507)).heard(&read(4, 502));
            assert_eq!((undone.boot, undone.durable), (3, 507));
            assert!(undone.next(&claim(5, 40, 50, 5, 900)).is_err() && undone.next(&claim(6, 50, 60, 6, 999)).is_err());
            assert!(undone.next(&claim(4, 30, 41, 9, 507)).is_ok());
        }
        let [_, later] = restarted();
        assert_eq!(later.heard(&read(4, 900)), later);
        assert_eq!(later.heard(&read(4, 901)).boot, 4);
    }

    #[test]
    fn after_writes_to_a_start_that_is_undone_no_store_is_let_in() {
        let undoing = wrote(3, 507);
        let right = claim(4, 30, 41, 9, 507);
        for known in restarted() {
            for write in [wrote(4, 501), wrote(known.boot, 501)] {
                // The write is reported before, afterwards, and when the right directory runs again.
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
        let next = known().next(&claim(4, 30, 40, 4, 500)).unwrap();
        assert!(!next.confirmed);
        // Its answer was lost; its process died before or after the label was written; a delayed call of the first.
        let again = next.next(&claim(4, 30, 40, 4, 500)).unwrap();
        let other_process = again.next(&claim(4, 30, 40, 5, 500)).unwrap();
        let delayed = other_process.next(&claim(4, 30, 40, 4, 500)).unwrap();
        let confirmed = delayed.next(&claim(4, 40, 40, 5, 500)).unwrap();
        assert!(confirmed.confirmed && confirmed.boot == 5);
        // The same process over a new link, and a delayed call of its own.
        assert_eq!(confirmed.next(&claim(4, 40, 40, 5, 500)), Ok(confirmed));
        assert_eq!(confirmed.next(&claim(4, 30, 40, 5, 500)), Ok(confirmed));
        // Acknowledged and died before it said so.
        assert!(again.next(&claim(5, 40, 50, 6, 501)).is_ok());
    }

    #[test]
    fn whatever_is_an_older_or_a_second_copy_is_not() {
        // From before the last start, whether it was acknowledged there or in progress.
        assert!(known().next(&claim(3, 20, 31, 9, 600)).is_err());
        assert!(known().next(&claim(3, 20, 30, 9, 600)).is_err());
        // Of the last start, with less than was durable.
        assert!(known().next(&claim(4, 30, 40, 9, 499)).is_err());
        // A second process that continues as if it were the one admitted.
        assert!(known().next(&claim(3, 30, 30, 9, 600)).is_err());
        // The copy was admitted first: the process that ran is the second.
        let copy = known().next(&claim(4, 30, 41, 9, 500)).unwrap();
        assert!(copy.next(&claim(3, 30, 30, 3, 600)).is_err());
        assert!(copy.next(&claim(4, 30, 42, 10, 600)).is_err());
        // The metadata are the older ones.
        let error = known().next(&claim(9, 80, 90, 9, 900)).unwrap_err();
        assert!(error.contains("metadata is older"), "{error}");
    }
}
