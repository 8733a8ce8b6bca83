//! The change feed: what recent commands changed, and the subscribers that wait for more.
//!
//! A position is a log index, so it means the same on every metadata server and survives a change of leader.

use crate::calls::{ReplyTo, send_answer};
use cairn_meta::Meta;
use cairn_types::{Duration, Instant};
use cairn_wire::Effects;
use cairn_wire::mds::services::{Change, FILTER_PREFIXES_MAX, Filter, KEY_SIZE_MAX, ServiceReply};
use cairn_wire::mds::{MdsError, MdsReply};
use cairn_wire::pass::HostKey;
use std::collections::VecDeque;

/// Changes kept. A subscriber that falls further behind reads everything again.
const CHANGES_MAX: usize = 32_768;
/// A reply ends with the command that reaches this many changes.
const PAGE_MAX: usize = 2048;
const _: () = assert!(PAGE_MAX <= CHANGES_MAX);
/// Subscribers that may wait; further ones are answered at once.
const WAITING_MAX: usize = 16_384;
/// Shorter than the silence after which a client gives up its link.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Most changes that a filter skips for one request. The reply then has only the position that was reached.
const SKIPPED_MAX: usize = PAGE_MAX;

/// The indexes of the last applied entry and of the last entry in this server's log.
#[derive(Clone, Copy)]
pub(crate) struct LogBounds {
    pub applied: u64,
    pub last: u64,
}

/// Who asks for changes, and for which.
pub(crate) struct Audience {
    pub reply_to: ReplyTo,
    pub filter: Option<Filter>,
    /// A limited host hears only of what it may read.
    pub host: Option<HostKey>,
}

impl Audience {
    fn send(&self, meta: &Meta, mut reply: ServiceReply, effects: &mut Effects) {
        if let (Some(host), ServiceReply::Changes { changes, .. }) = (self.host, &mut reply) {
            let view = meta.view_of(host);
            changes.retain(|(_, change)| view.sees(change));
        }
        send_answer(self.reply_to, &Ok(MdsReply::Service(reply)), effects);
    }
}

struct Subscriber {
    deadline: Instant,
    audience: Audience,
    /// No change up to here is for it.
    after: u64,
}

pub(crate) struct Feed {
    /// All changes after this position are in `changes`.
    floor: u64,
    changes: VecDeque<(u64, Change)>,
    /// In the order of their deadlines.
    waiting: VecDeque<Subscriber>,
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
        assert!(self.changes.len() <= CHANGES_MAX, "{} changes are kept", self.changes.len());
        assert!(self.waiting.len() <= WAITING_MAX, "{} subscribers wait", self.waiting.len());
    }

    /// Answers a subscriber or lets it wait.
    pub fn subscribe(
        &mut self,
        meta: &Meta,
        now: Instant,
        audience: Audience,
        after: Option<u64>,
        log: LogBounds,
        effects: &mut Effects,
    ) {
        let LogBounds { applied, last } = log;
        let Audience { reply_to, ref filter, .. } = audience;
        let prefixes = filter.as_ref().map_or(&[][..], |filter| &filter.prefixes);
        if prefixes.len() > FILTER_PREFIXES_MAX || prefixes.iter().any(|prefix| prefix.len() > KEY_SIZE_MAX) {
            let text = format!("a filter has at most {FILTER_PREFIXES_MAX} prefixes of {KEY_SIZE_MAX} bytes");
            return send_answer(reply_to, &Err(MdsError::Invalid(text)), effects);
        }
        let reply = match after {
            None => ServiceReply::Changes { position: applied, changes: Vec::new(), missed: false },
            // The metadata was recovered, and positions began again.
            Some(after) if after > last => ServiceReply::Changes { position: applied, changes: vec![], missed: true },
            Some(after) if self.has_after(after, filter.as_ref()) || self.waiting.len() >= WAITING_MAX => {
                self.page(after, applied, filter.as_ref())
            }
            Some(after) => {
                let after = after.max(applied);
                return self.waiting.push_back(Subscriber { deadline: now + WAIT_MAX, audience, after });
            }
        };
        audience.send(meta, reply, effects);
    }

    /// Answers the subscribers for which there are changes, and those that have waited long enough.
    pub fn wake(&mut self, meta: &Meta, now: Instant, applied: u64, effects: &mut Effects) {
        if std::mem::take(&mut self.has_news) {
            for subscriber in std::mem::take(&mut self.waiting) {
                if self.has_after(subscriber.after, subscriber.audience.filter.as_ref()) {
                    self.answer(meta, &subscriber, applied, effects)
                } else {
                    self.waiting.push_back(Subscriber { after: subscriber.after.max(applied), ..subscriber })
                }
            }
        }
        while let Some(subscriber) = self.waiting.pop_front_if(|subscriber| subscriber.deadline <= now) {
            self.answer(meta, &subscriber, applied, effects);
        }
    }

    fn answer(&self, meta: &Meta, subscriber: &Subscriber, applied: u64, effects: &mut Effects) {
        let page = self.page(subscriber.after, applied, subscriber.audience.filter.as_ref());
        subscriber.audience.send(meta, page, effects);
    }

    fn has_after(&self, after: u64, filter: Option<&Filter>) -> bool {
        let mut later = self.changes.iter().rev().take_while(|(index, _)| *index > after).enumerate();
        after < self.floor || later.any(|(skipped, (_, change))| skipped >= SKIPPED_MAX || passes(filter, change))
    }

    fn page(&self, after: u64, applied: u64, filter: Option<&Filter>) -> ServiceReply {
        if after < self.floor {
            return ServiceReply::Changes { position: applied, changes: Vec::new(), missed: true };
        }
        let first = self.changes.partition_point(|(index, _)| *index <= after);
        let position = self.changes.get(first + PAGE_MAX - 1).map_or(applied.max(after), |(index, _)| *index);
        let changes = self.changes.range(first..).take_while(|(index, _)| *index <= position);
        let changes = changes.filter(|(_, change)| passes(filter, change)).cloned().collect();
        ServiceReply::Changes { position, changes, missed: false }
    }

    pub fn check(&self, applied: u64) {
        assert!(self.changes.front().is_none_or(|(index, _)| *index >= self.floor), "a change is below the floor");
        assert!(self.changes.back().is_none_or(|(index, _)| *index <= applied), "a change is not applied yet");
    }
}

fn passes(filter: Option<&Filter>, change: &Change) -> bool {
    filter.map_or(!matches!(change, Change::Encoded(_)), |filter| filter.passes(change))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(feed: &Feed, after: u64, applied: u64) -> (u64, Vec<u64>, bool) {
        let ServiceReply::Changes { position, changes, missed } = feed.page(after, applied, None) else {
            unreachable!()
        };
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
