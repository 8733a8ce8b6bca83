//! An index of the audit log in the memory of a management instance. Commands ask it through a mailbox.

use super::Audit;
use super::search::{CANDIDATES_MAX, Candidates, Search, bare_name, recorded, user_names};
use super::terms::Terms;
use crate::Result;
use crate::access::Role;
use crate::events::{self, names};
use cairn_client::LocalClient;
use cairn_env_real::runtime;
use cairn_macros::boxed;
use cairn_service::Store;
use cairn_service::mailbox::Mailbox;
use cairn_types::Timestamp;
use cairn_wire::mds::{ClusterEvent, LIST_MAX};
use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hasher};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The prefix of the searches that commands post.
pub const REQUESTS: &str = "audit-search/requests/";
/// Where commands post their searches.
pub const MAILBOX: Mailbox<Search, Candidates> = Mailbox::new(REQUESTS, "audit-search/replies/");

/// 128 MiB of rows.
const ROWS_MAX: usize = 1 << 22;
const _: () = assert!(size_of::<Row>() == 32);
/// A search reads at most this many pages that the index lacks.
const PAGES_BEHIND_MAX: usize = 2;
const REPLY_TIME_MAX: Duration = Duration::from_secs(1);
const REPLY_POLL_PERIOD: Duration = Duration::from_millis(20);

/// The hashes of what the newest audit events say.
#[derive(Default)]
pub struct Index(Mutex<Rows>);

/// It has every audit event with a number above `dropped`, up to `newest`.
#[derive(Default)]
struct Rows {
    /// By number.
    rows: VecDeque<Row>,
    dropped: u64,
    newest: u64,
    /// The time of the event `newest`, by which it is recognized.
    newest_ns: u64,
}

/// One object of one event.
struct Row {
    number: u64,
    time: Timestamp,
    user: u32,
    action: u32,
    object: u32,
    /// The least role that sees the object. Otherwise the cursor of a page would tell of hidden names.
    role: Role,
}

impl Index {
    /// Reads up to `pages` pages of new events. Returns true if it has reached the end of the log.
    pub async fn catch_up(&self, client: &LocalClient, pages: usize) -> Result<bool> {
        self.forget_lost(client).await?;
        for _ in 0..pages {
            let newest = self.rows().newest;
            let page = events::after(client, newest, LIST_MAX as u32).await?;
            let audits = events::audits(client, &page).await?;
            let mut rows = self.rows();
            // Another reader has restarted the index.
            if rows.newest < newest {
                continue;
            }
            for event in &page {
                rows.add(event, audits.get(&event.number), ROWS_MAX);
            }
            if page.len() < LIST_MAX {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The log loses its start to retention, and its end to a recovery of the metadata, which uses the numbers again.
    async fn forget_lost(&self, client: &LocalClient) -> Result<()> {
        let (newest, newest_ns) = {
            let rows = self.rows();
            (rows.newest, rows.newest_ns)
        };
        let oldest = events::after(client, 0, 1).await?.pop().map_or(0, |event| event.number);
        let known = events::after(client, newest.saturating_sub(1), 1).await?.pop();
        let mut rows = self.rows();
        if known.is_none_or(|event| event.number == newest && event.wall_ns != newest_ns) {
            *rows = Rows::default();
        }
        let expired = rows.rows.partition_point(|row| row.number < oldest);
        rows.rows.drain(..expired);
        if rows.dropped < oldest {
            rows.dropped = 0;
        }
        Ok(())
    }

    /// None while the index is being built, and for the part of the log that it has dropped.
    pub async fn candidates(&self, client: &LocalClient, search: &Search, role: Role) -> Result<Option<Candidates>> {
        let is_current = self.catch_up(client, PAGES_BEHIND_MAX).await?;
        Ok(if is_current { self.rows().candidates(search, role) } else { None })
    }

    fn rows(&self) -> MutexGuard<'_, Rows> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The candidates of any instance's index. None if no instance answers in time.
#[boxed]
pub async fn ask(store: &Store, search: &Search) -> Option<Candidates> {
    let mut posted = MAILBOX.post(store, search.clone()).await.ok()?;
    let wait = async {
        loop {
            runtime::sleep(REPLY_POLL_PERIOD).await;
            if let Some(reply) = posted.new_replies(store).await.ok()?.pop() {
                return Some(reply.value);
            }
        }
    };
    let reply = runtime::timeout(REPLY_TIME_MAX, wait).await.ok().flatten();
    posted.withdraw(store).await;
    reply
}

fn hash(text: &str) -> u32 {
    let mut hasher = DefaultHasher::new();
    hasher.write(text.as_bytes());
    hasher.finish() as u32
}

impl Rows {
    fn add(&mut self, event: &ClusterEvent, audit: Option<&Audit>, rows_max: usize) {
        // Two readers may have fetched the same page.
        if event.number <= self.newest {
            return;
        }
        self.newest = event.number;
        self.newest_ns = event.wall_ns;
        let Some(audit) = recorded(event, audit).filter(|_| events::is_audit(event)) else { return };
        let Terms { action, mut objects } = Terms::of(&audit);
        if objects.is_empty() {
            objects.push(String::new());
        }
        let time = Timestamp::from_nanos(event.wall_ns);
        let action = hash(action);
        let shown = [Role::Viewer, Role::Operator].map(|role| {
            let mut audit = audit.clone();
            names::hide_from(role, &mut event.clone(), Some(&mut audit));
            (role, Terms::of(&audit).objects)
        });
        for object in objects {
            let role = shown.iter().find(|(_, seen)| seen.contains(&object)).map_or(Role::Admin, |(role, _)| *role);
            for user in user_names(&audit).map(hash) {
                if self.rows.len() == rows_max
                    && let Some(oldest) = self.rows.pop_front()
                {
                    self.dropped = oldest.number;
                }
                self.rows.push_back(Row { number: event.number, time, user, action, object: hash(&object), role });
            }
        }
    }

    fn candidates(&self, search: &Search, role: Role) -> Option<Candidates> {
        let first_after = |number: u64| self.rows.partition_point(|row| row.number <= number);
        if !search.newest_first {
            let from = search.from.unwrap_or(0);
            return (from >= self.dropped).then(|| matching(&mut self.rows.range(first_after(from)..), search, role));
        }
        let last = search.from.unwrap_or(u64::MAX).saturating_sub(1);
        if last <= self.dropped {
            return None;
        }
        let found = matching(&mut self.rows.range(first_after(self.dropped)..first_after(last)).rev(), search, role);
        let rest = (self.dropped > 0).then_some(self.dropped + 1);
        Some(Candidates { next: found.next.or(rest), ..found })
    }
}

fn matching(rows: &mut dyn Iterator<Item = &Row>, search: &Search, role: Role) -> Candidates {
    let filter = &search.filter;
    let user = filter.user.as_deref().map(bare_name).map(hash);
    let action = filter.action.as_deref().map(hash);
    let object = filter.object.as_deref().map(hash);
    let mut numbers = Vec::new();
    for row in rows {
        let is_match = object.is_none_or(|object| object == row.object && row.role <= role)
            && user.is_none_or(|user| user == row.user)
            && action.is_none_or(|action| action == row.action)
            && filter.covers(row.time);
        if !is_match || numbers.last() == Some(&row.number) {
            continue;
        }
        if numbers.len() == CANDIDATES_MAX {
            return Candidates { next: numbers.last().copied(), numbers };
        }
        numbers.push(row.number);
    }
    Candidates { numbers, next: None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::search::Filter;
    use crate::audit::search::tests::{entry, filter};

    fn add(rows: &mut Rows, number: u64, user: &str, line: &str, rows_max: usize) {
        let (event, audit) = entry(number, user, line);
        rows.add(&event, Some(&audit), rows_max);
    }

    fn find(rows: &Rows, filter: Filter, from: Option<u64>, newest_first: bool) -> Option<(Vec<u64>, Option<u64>)> {
        rows.candidates(&Search { filter, from, newest_first }, Role::Admin).map(|found| (found.numbers, found.next))
    }

    #[test]
    fn among_a_million_events_only_the_matching_ones_are_read() {
        let mut rows = Rows::default();
        add(&mut rows, 1, "cli:ann", "volume delete db other", ROWS_MAX);
        add(&mut rows, 1, "cli:ann", "volume delete db other", ROWS_MAX);
        // The user and the action are each common, but meet only in the first event.
        let common = [("ann", "create"), ("bob", "delete")].map(|(user, action)| (hash(user), hash(action)));
        let object = hash("vm");
        for number in 2..=1_000_000_u64 {
            let (user, action) = common[number as usize % 2];
            let time = Timestamp::from_secs(number);
            rows.rows.push_back(Row { number, time, user, action, object, role: Role::Viewer });
        }
        assert_eq!(find(&rows, filter("db", "", ""), None, true), Some((vec![1], None)));
        assert_eq!(find(&rows, filter("", "ann", "delete"), None, true), Some((vec![1], None)));
        let since = Some(Timestamp::from_secs(500_000));
        let until = Some(Timestamp::from_secs(500_004));
        let window = Filter { since, until, ..filter("", "bob", "") };
        assert_eq!(find(&rows, window, None, false), Some((vec![500_001, 500_003], None)));
        let (first, next) = find(&rows, filter("vm", "", ""), None, true).unwrap();
        assert_eq!((first[0], first.len(), next), (1_000_000, CANDIDATES_MAX, Some(999_501)));
        assert_eq!(find(&rows, filter("vm", "", ""), next, true).unwrap().0[0], 999_500);
    }

    #[test]
    fn a_full_index_leaves_the_oldest_events_to_a_scan() {
        let mut rows = Rows::default();
        for number in 1..=4 {
            add(&mut rows, number, "ann", "volume delete a b", 5);
        }
        assert_eq!(rows.rows.len(), 5);
        assert_eq!(find(&rows, filter("b", "", ""), None, true), Some((vec![4, 3], Some(3))));
        assert_eq!(find(&rows, filter("b", "", ""), Some(3), true), None);
        assert_eq!(find(&rows, filter("b", "", ""), None, false), None);
        assert_eq!(find(&rows, filter("b", "", ""), Some(2), false), Some((vec![3, 4], None)));
    }
}
