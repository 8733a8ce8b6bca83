//! The record with which a guest's disk passes from one server to the next. Design: `docs/design/vhost.md`.
//!
//! The guest's memory carries a token, and the record with that token says what the disk was when the guest stopped.
//! Whoever starts the guest uses the record up, so only one copy of it goes on.

use cairn_access::{Baseline, Site};
use cairn_env_real::clock;
use cairn_service::{Batch, Record};
use cairn_types::VolumeId;
use cairn_wire::mds::layers::ChainOf;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A guest without a token that starts so soon after a switchover is taken for the one that migrates. It has none if it
/// has made no request since its last reset.
const SWITCHOVER_MAX: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Ticket {
    token: u16,
    baseline: Option<Baseline>,
    /// The wall time of a switchover; none for a guest that was paused or has ended.
    switchover_ns: Option<u64>,
    is_used: bool,
}

impl Record for Ticket {}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// The guest has no history.
    Start,
    Resume,
    /// Its source has not let it go, or never will.
    Wait,
    Refuse,
}

fn judge(ticket: Option<Ticket>, token: Option<u16>, now_ns: u64) -> Verdict {
    let is_recent = |at_ns: u64| u128::from(now_ns.abs_diff(at_ns)) <= SWITCHOVER_MAX.as_nanos();
    match (ticket, token) {
        (Some(ticket), None) if !ticket.is_used && ticket.switchover_ns.is_some_and(is_recent) => Verdict::Resume,
        (_, None) => Verdict::Start,
        (Some(ticket), Some(token)) if ticket.token == token && ticket.is_used => Verdict::Refuse,
        (Some(ticket), Some(token)) if ticket.token == token => Verdict::Resume,
        (_, Some(_)) => Verdict::Wait,
    }
}

fn key(volume: VolumeId) -> String {
    format!("migrations/{}", volume.0)
}

/// Records that the guest with this token has stopped.
pub(crate) async fn issue(
    site: &Site,
    volume: VolumeId,
    (token, baseline): (u16, Option<Baseline>),
    is_switchover: bool,
) -> Result<(), cairn_service::Error> {
    let ticket = Ticket { token, baseline, switchover_ns: is_switchover.then(clock::wall_ns), is_used: false };
    site.store.commit(Batch::new().put(key(volume), &ticket)).await.map(drop)
}

/// Lets a guest start, and returns what its disk must still be. It waits while the cluster does not answer.
pub(crate) async fn admit(site: &Site, volume: VolumeId, token: Option<u16>) -> Result<Option<Baseline>, &'static str> {
    let mut was_free = false;
    loop {
        if let Ok(stored) = site.store.get::<Ticket>(&key(volume)).await {
            match (judge(stored.as_ref().map(|it| it.value), token, clock::wall_ns()), stored) {
                (Verdict::Resume, Some(stored)) => {
                    let used = Ticket { is_used: true, ..stored.value };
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
        let (second, paused) =
            (1_000_000_000, Ticket { token: 7, baseline: None, switchover_ns: None, is_used: false });
        let moving = Ticket { switchover_ns: Some(100 * second), ..paused };
        let used = Ticket { is_used: true, ..moving };
        let verdicts =
            |token, at| [None, Some(paused), Some(moving), Some(used)].map(|it| judge(it, token, at * second));
        use Verdict::*;
        assert_eq!(verdicts(Some(7), 9000), [Wait, Resume, Resume, Refuse]);
        assert_eq!(verdicts(Some(6), 101), [Wait, Wait, Wait, Wait]);
        assert_eq!(verdicts(None, 101), [Start, Start, Resume, Start]);
        assert_eq!(verdicts(None, 200), [Start, Start, Start, Start]);
    }

    #[test]
    fn a_ticket_of_version_1_is_read() {
        let json = r#"{"token":7,"baseline":null,"switchover_ns":5,"is_used":true}"#;
        let ticket = Ticket { token: 7, baseline: None, switchover_ns: Some(5), is_used: true };
        assert_eq!(serde_json::from_str::<Ticket>(json).unwrap(), ticket);
    }
}
