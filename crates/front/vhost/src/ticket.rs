//! The record with which a guest's disk passes from one server to the next. Design: `docs/design/vhost.md`.
//!
//! The guest's memory carries a token, and the record with that token says what the disk was when the guest stopped.
//! Whoever starts the guest uses the record up, so only one copy of it goes on.

use cairn_access::{Baseline, Site};
use cairn_env_real::clock;
use cairn_records::volumes::ticket_key as key;
use cairn_service::{Batch, Record};
use cairn_types::{Timestamp, VolumeId};
use cairn_wire::mds::layers::ChainOf;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A guest without a token that starts so soon after a switchover is taken for the one that migrates. It has none if it
/// has made no request since its last reset.
const SWITCHOVER_MAX: Duration = Duration::from_secs(30);
/// A queue that has had no request has no token, and waits so long for one that has.
const OTHER_QUEUES_MAX: Duration = Duration::from_millis(100);
const LOOK_EVERY: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Ticket {
    token: u16,
    baseline: Option<Baseline>,
    /// The wall time of a switchover; none for a guest that was paused or has ended.
    switchover_ns: Option<Timestamp>,
    /// A random number of the arrival that has used it.
    used_by: Option<u64>,
}

impl Record for Ticket {}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The guest has no history.
    Start,
    Resume,
    /// Its source has not let it go, or never will.
    Wait,
    Refuse,
}

/// A guest whose queues start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    pub token: Option<u16>,
    /// False if the guest has stayed, and its server has restarted.
    pub has_moved: bool,
    /// Random. It tells the arrival's own use of a ticket from that of another copy.
    pub id: u64,
}

fn judge(ticket: Option<Ticket>, Arrival { token, has_moved, id }: Arrival, now: Timestamp) -> Verdict {
    let is_recent = |switchover: Timestamp| now.abs_diff(switchover) <= SWITCHOVER_MAX;
    let is_free = ticket.is_some_and(|ticket| ticket.used_by.is_none_or(|user| user == id));
    match (ticket, token) {
        (Some(ticket), None) if has_moved && is_free && ticket.switchover_ns.is_some_and(is_recent) => Verdict::Resume,
        (Some(ticket), Some(token)) if ticket.token == token && is_free => Verdict::Resume,
        (Some(ticket), Some(token)) if ticket.token == token => Verdict::Refuse,
        (_, Some(_)) if has_moved => Verdict::Wait,
        _ => Verdict::Start,
    }
}

/// Records that the guest with this token has stopped.
pub(crate) async fn issue(
    site: &Site,
    volume: VolumeId,
    token: u16,
    baseline: Option<Baseline>,
    is_switchover: bool,
) -> Result<(), cairn_service::Error> {
    let ticket = Ticket { token, baseline, switchover_ns: is_switchover.then(clock::wall), used_by: None };
    site.store.commit(Batch::new().put(key(volume), &ticket)).await.map(drop)
}

/// Lets a guest start, and returns what its disk must still be. It waits while the cluster does not answer.
pub(crate) async fn admit(site: &Site, volume: VolumeId, arrival: Arrival) -> Result<Option<Baseline>, &'static str> {
    if arrival.token.is_none() && arrival.has_moved {
        tokio::time::sleep(OTHER_QUEUES_MAX).await;
    }
    let mut was_free = false;
    loop {
        if let Ok(stored) = site.store.get::<Ticket>(&key(volume)).await {
            match (judge(stored.as_ref().map(|it| it.value), arrival, clock::wall()), stored) {
                (Verdict::Resume, Some(stored)) => {
                    let used = Ticket { used_by: Some(arrival.id), ..stored.value };
                    let batch = Batch::new().expect(key(volume), stored.revision).put(key(volume), &used);
                    if site.store.commit(batch).await.is_ok() {
                        return Ok(used.baseline);
                    }
                }
                (Verdict::Refuse, _) => return Err("another copy of this guest has resumed; end this one"),
                // A source records the guest before it gives the lease back.
                (Verdict::Wait, _) if was_free => return Err("the disk is not as this guest left it; boot it again"),
                (Verdict::Wait, _) => {
                    let chain = site.cluster.chain(ChainOf::Volume(volume)).await;
                    was_free = chain.map_or_else(|error| error.is_not_found(), |chain| !chain.layers[0].held);
                }
                _ => return Ok(None),
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_admits_one_copy_of_the_guest_that_it_names() {
        let paused = Ticket { token: 7, baseline: None, switchover_ns: None, used_by: None };
        let moving = Ticket { switchover_ns: Some(Timestamp::from_secs(100)), ..paused };
        let [own, used] = [1, 2].map(|id| Ticket { used_by: Some(id), ..moving });
        let verdicts = |token, has_moved, second: u64| {
            let arrival = Arrival { token, has_moved, id: 1 };
            [None, Some(paused), Some(moving), Some(own), Some(used)]
                .map(|it| judge(it, arrival, Timestamp::from_secs(second)))
        };
        use Verdict::*;
        assert_eq!(verdicts(Some(7), true, 9000), [Wait, Resume, Resume, Resume, Refuse]);
        assert_eq!(verdicts(Some(7), false, 9000), [Start, Resume, Resume, Resume, Refuse]);
        assert_eq!(verdicts(Some(6), true, 101), [Wait; 5]);
        assert_eq!(verdicts(None, true, 101), [Start, Start, Resume, Resume, Start]);
        assert_eq!(verdicts(None, false, 101), [Start; 5]);
        assert_eq!(verdicts(None, true, 200), [Start; 5]);
    }

    #[test]
    fn a_ticket_of_version_1_is_read() {
        let json = r#"{"token":7,"baseline":null,"switchover_ns":5,"used_by":9}"#;
        let ticket =
            Ticket { token: 7, baseline: None, switchover_ns: Some(Timestamp::from_nanos(5)), used_by: Some(9) };
        assert_eq!(serde_json::from_str::<Ticket>(json).unwrap(), ticket);
    }
}
