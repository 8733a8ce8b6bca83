//! The change feed: what recent commands changed, and the subscribers that wait for more.
//!
//! A position is a log index, so it means the same on every metadata server and survives a change of leader.

use crate::calls::{Asked, send_answer};
use cairn_types::{Duration, Instant};
use cairn_wire::Effects;
use cairn_wire::mds::MdsReply;
use cairn_wire::mds::services::{Change, ServiceReply};
use std::collections::VecDeque;

/// Changes kept. A subscriber that falls further behind reads everything again.
const CHANGES_MAX: usize = 32_768;
/// A reply ends with the command that reaches this many changes.
const PAGE_MAX: usize = 2048;
/// Subscribers that may wait; further ones are answered at once.
const WAITING_MAX: usize = 16_384;
/// Shorter than the silence after which a client gives up its link.
const WAIT_MAX: Duration = Duration::from_secs(1);

pub(crate) struct Feed {
    /// All changes after this position are in `changes`.
    floor: u64,
    changes: VecDeque<(u64, Change)>,
    /// In the order of their deadlines.
    waiting: VecDeque<(Instant, Asked, u64)>,
    has_news: bool,
}

impl Feed {
    pub fn starting_at(position: u64) -> Self {
        Self { floor: position, changes: VecDeque::new(), waiting: VecDeque::new(), has_news: false }
    }

    /// The state was replaced by an image at this position.
    pub fn skip_to(&mut self, position: u64) {
        self.changes.clear();
        self.floor = position;
    }

    pub fn record(&mut self, index: u64, changes: impl IntoIterator<Item = Change>) {
        for change in changes {
            self.changes.push_back((index, change));
            self.has_news = true;
            if self.changes.len() > CHANGES_MAX {
                self.floor = self.changes.pop_front().map_or(index, |(index, _)| index);
            }
        }
    }

    /// Answers a subscriber or lets it wait. `last` is the end of this server's log.
    pub fn subscribe(&mut self, now: Instant, asked: Asked, after: Option<u64>, at: (u64, u64), effects: &mut Effects) {
        let (applied, last) = at;
        let reply = match after {
            None => ServiceReply::Changes { position: applied, changes: Vec::new(), missed: false },
            // The metadata was recovered, and positions began again.
            Some(after) if after > last => ServiceReply::Changes { position: applied, changes: vec![], missed: true },
            Some(after) if self.has_after(after) || self.waiting.len() >= WAITING_MAX => self.page(after, applied),
            Some(after) => return self.waiting.push_back((now + WAIT_MAX, asked, after)),
        };
        send_answer(asked, &Ok(MdsReply::Service(reply)), effects);
    }

    /// Answers the subscribers for which there are changes, and those that have waited long enough.
    pub fn wake(&mut self, now: Instant, applied: u64, effects: &mut Effects) {
        let has_news = std::mem::take(&mut self.has_news);
        while let Some((_, asked, after)) = self.waiting.pop_front_if(|(deadline, ..)| has_news || *deadline <= now) {
            send_answer(asked, &Ok(MdsReply::Service(self.page(after, applied))), effects);
        }
    }

    fn has_after(&self, after: u64) -> bool {
        after < self.floor || self.changes.back().is_some_and(|(index, _)| *index > after)
    }

    fn page(&self, after: u64, applied: u64) -> ServiceReply {
        if after < self.floor {
            return ServiceReply::Changes { position: applied, changes: Vec::new(), missed: true };
        }
        let first = self.changes.partition_point(|(index, _)| *index <= after);
        let position = self.changes.get(first + PAGE_MAX - 1).map_or(applied.max(after), |(index, _)| *index);
        let changes = self.changes.range(first..).take_while(|(index, _)| *index <= position).cloned().collect();
        ServiceReply::Changes { position, changes, missed: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(feed: &Feed, after: u64, applied: u64) -> (u64, Vec<u64>, bool) {
        let ServiceReply::Changes { position, changes, missed } = feed.page(after, applied) else { unreachable!() };
        (position, changes.into_iter().map(|(index, _)| index).collect(), missed)
    }

    #[test]
    fn a_page_never_splits_the_changes_of_one_command() {
        let mut feed = Feed::starting_at(10);
        feed.record(11, [Change::Config]);
        feed.record(12, (0..PAGE_MAX as u64).map(Change::Job));
        feed.record(14, [Change::Servers]);
        let (position, indexes, missed) = page(&feed, 10, 15);
        assert_eq!((position, indexes.len(), missed), (12, PAGE_MAX + 1, false));
        assert_eq!(page(&feed, 12, 15), (15, vec![14], false));
        assert_eq!(page(&feed, 15, 15), (15, vec![], false));
    }

    #[test]
    fn a_subscriber_behind_the_kept_changes_learns_that_it_missed_some() {
        let mut feed = Feed::starting_at(10);
        assert_eq!(page(&feed, 9, 10), (10, vec![], true));
        let last = 11 + CHANGES_MAX as u64;
        (11..=last).for_each(|index| feed.record(index, [Change::Clients]));
        assert_eq!(page(&feed, 10, last), (last, vec![], true));
        assert_eq!(page(&feed, 11, last).1[0], 12);
    }
}
