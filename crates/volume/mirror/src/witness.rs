//! The witness: for each round it either lets the primary go on alone or promotes the secondary, never both.
//!
//! It stores nothing. A side makes its intention durable before it asks, or the outcome before it reports again, so the
//! reports of both sides rebuild all that an earlier witness may have granted. Until then it grants nothing.

use crate::SILENCE;
use cairn_stdx::planted;
use cairn_types::{Duration, Instant};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A pair of which nothing is heard for this long is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(3600);

/// Names the state of a pair at the witness. A report that repeats it was made after the witness had that state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    incarnation: u64,
    /// Rises with each promotion that is granted.
    revision: u64,
}

/// What a side is, and what it asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stance {
    /// The primary.
    Primary {
        /// It asks that this round and all earlier ones be revoked.
        revoked: u64,
    },
    /// The secondary.
    Secondary {
        /// Its round, if this witness may promote it.
        round: Option<u64>,
        /// It asks to take over.
        is_claiming: bool,
    },
}

/// The durable state of a side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Its generation.
    pub generation: u64,
    /// The token of the last verdict, if the state was read after that.
    pub token: Option<Token>,
    /// Its role.
    pub stance: Stance,
}

impl Report {
    /// True for a report of the home side.
    pub fn is_home(&self) -> bool {
        (self.generation % 2 == 1) == matches!(self.stance, Stance::Primary { .. })
    }
}

/// The answer to a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// For the next report.
    pub token: Token,
    /// The latest generation that a side has reported.
    pub generation: u64,
    /// What the report asked for is granted.
    pub is_granted: bool,
    /// Both sides have confirmed their state since the witness started.
    pub is_confirmed: bool,
    /// The primary has reported recently.
    pub is_primary_alive: bool,
    /// The secondary would be promoted if the primary fell silent now.
    pub is_armed: bool,
}

#[derive(Debug)]
struct Entry {
    token: Token,
    /// Of the other side and of the home side.
    confirmed: [bool; 2],
    generation: u64,
    revoked: u64,
    is_promoted: bool,
    primary_heard: Option<Instant>,
    secondary: Option<(Instant, u64)>,
    since: Instant,
    touched: Instant,
}

/// The state of all pairs.
#[derive(Debug)]
pub struct Witness {
    incarnation: u64,
    pairs: BTreeMap<String, Entry>,
}

impl Witness {
    /// `random` must differ at each start.
    pub fn new(random: u64) -> Self {
        Self { incarnation: random, pairs: BTreeMap::new() }
    }

    /// The number of pairs, not counting `except`.
    pub fn count(&self, except: &str) -> usize {
        self.pairs.len() - usize::from(self.pairs.contains_key(except))
    }

    /// Forgets the pairs that no longer report.
    pub fn expire(&mut self, now: Instant) {
        self.pairs.retain(|_, entry| now.saturating_since(entry.touched) < FORGET_AFTER);
    }

    /// Judges a report. It also returns a sentence for the log if the state of the pair has changed.
    pub fn judge(&mut self, now: Instant, pair: &str, report: &Report) -> (Verdict, Option<&'static str>) {
        self.incarnation = self.incarnation.wrapping_add(1);
        let token = Token { incarnation: self.incarnation, revision: 0 };
        let entry = self.pairs.entry(pair.to_owned()).or_insert(Entry {
            token,
            confirmed: [planted!("witness_trusts_its_start"); 2],
            generation: report.generation,
            revoked: 0,
            is_promoted: false,
            primary_heard: None,
            secondary: None,
            since: now,
            touched: now,
        });
        entry.judge(now, report)
    }
}

impl Entry {
    fn is_confirmed(&self) -> bool {
        self.confirmed == [true; 2]
    }

    fn judge(&mut self, now: Instant, report: &Report) -> (Verdict, Option<&'static str>) {
        let (was_confirmed, mut news) = (self.is_confirmed(), None);
        self.touched = now;
        if report.generation > self.generation {
            (self.generation, self.revoked, self.is_promoted) = (report.generation, 0, false);
            (self.primary_heard, self.secondary, self.since) = (None, None, now);
            news = Some("the primary has changed sides");
        }
        if report.token.is_some_and(|token| token.incarnation == self.token.incarnation) {
            self.confirmed[usize::from(report.is_home())] = true;
        }
        if self.is_confirmed() && !was_confirmed {
            news = Some("both sides have confirmed their state");
        }
        let is_granted = report.generation == self.generation && self.decide(now, report, &mut news);
        let is_recent = |heard: Instant| now.saturating_since(heard) < SILENCE;
        let is_ready = self.secondary.is_some_and(|(heard, round)| is_recent(heard) && round > self.revoked);
        let verdict = Verdict {
            token: self.token,
            generation: self.generation,
            is_granted,
            is_confirmed: self.is_confirmed(),
            is_primary_alive: self.primary_heard.is_some_and(is_recent),
            is_armed: self.is_confirmed() && is_ready,
        };
        (verdict, news)
    }

    fn decide(&mut self, now: Instant, report: &Report, news: &mut Option<&'static str>) -> bool {
        match report.stance {
            Stance::Primary { revoked } => {
                self.primary_heard = Some(now);
                let is_granted = self.is_confirmed() && (!self.is_promoted || planted!("witness_grants_both"));
                if is_granted && self.secondary.is_some_and(|(_, round)| self.revoked < round && round <= revoked) {
                    *news = Some("the primary goes on without its secondary");
                }
                self.revoked = self.revoked.max(revoked);
                is_granted
            }
            Stance::Secondary { round, is_claiming } => {
                self.secondary = round.map(|round| (now, round));
                let is_silent = now.saturating_since(self.primary_heard.unwrap_or(self.since)) >= SILENCE;
                let is_whole = round.is_some_and(|round| round > self.revoked || planted!("witness_promotes_stale"));
                if is_claiming && self.is_confirmed() && (self.is_promoted || (is_whole && is_silent)) {
                    if !std::mem::replace(&mut self.is_promoted, true) {
                        *news = Some("the primary is silent, so the secondary may take over");
                    }
                    self.token.revision += 1;
                    return true;
                }
                // The secondary has seen the promotion and has not taken it, because its primary came back.
                if self.is_promoted && !is_claiming && report.token == Some(self.token) {
                    (self.is_promoted, *news) = (false, Some("the secondary has declined to take over"));
                }
                false
            }
        }
    }
}
