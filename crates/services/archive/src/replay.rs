//! Makes a state of the frames that a scan of the chunk servers has found.

use crate::frame::{Base, Frame, Label};
use crate::keys::key_of;
use cairn_cipher::MasterKey;
use cairn_env_real::trust::Roster;
use cairn_meta::{Command, MemKv, Meta, Pairs};
use cairn_stdx::planted;
use cairn_types::{Level, VolumeId};
use cairn_wire::auth::ClusterKey;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// Why an archive gives no state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    #[error("the password does not open the log archive; give the one that the cluster had last")]
    Locked,
    #[error("the log archive is from a later release; recover with the release that ran the cluster")]
    LaterRelease,
    #[error("the log archive cannot be replayed: {0}")]
    Damaged(String),
}

/// The last entry that can be replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reach {
    pub term: u64,
    pub index: u64,
}

/// All archives of which frames were found.
pub struct Found<'a> {
    frames: Vec<Frame<'a>>,
    /// The newest entry that a leader has told a chunk server to be overdue.
    needed: u64,
}

/// A complete base, and the entries that follow it without a gap.
pub struct Archive<'a> {
    pub id: VolumeId,
    pub reach: Reach,
    /// Nothing shows a later change: no other frame, and no chunk server.
    pub is_current: bool,
    base: Base,
    pages: Vec<&'a Frame<'a>>,
    entries: Vec<&'a Frame<'a>>,
    escrows: Vec<&'a [u8]>,
}

impl<'a> Found<'a> {
    /// `needed` is the highest index that one of the chunk servers was told to expect in the archive.
    pub fn new(frames: &'a [Vec<u8>], needed: u64) -> Self {
        Self { frames: frames.iter().filter_map(|bytes| Frame::parse(bytes)).collect(), needed }
    }

    /// The highest term and index that the cluster is known to have reached. A recovered one continues above both.
    pub fn end(&self) -> Reach {
        let ends = || self.frames.iter().map(|frame| frame.header.label.end());
        let term = ends().map(|(term, _)| term).max().unwrap_or(0);
        Reach { term, index: ends().map(|(_, index)| index).fold(self.needed, u64::max) }
    }

    /// The archives that have a complete base, the one that reaches furthest first.
    pub fn archives(&self) -> Vec<Archive<'_>> {
        let base = |frame: &Frame<'_>| match frame.header.label {
            Label::Base(base) => self.with_base(frame.header.archive, base),
            _ => None,
        };
        let mut all = Vec::from_iter(self.frames.iter().filter_map(base));
        all.sort_by_key(|archive| std::cmp::Reverse((archive.id, archive.reach, archive.base.index)));
        all.dedup_by_key(|archive| archive.id);
        all.sort_by_key(|archive| std::cmp::Reverse(archive.reach));
        all
    }

    fn with_base(&self, id: VolumeId, base: Base) -> Option<Archive<'_>> {
        let is_joined = planted!("archives_are_joined");
        let mut pages = BTreeMap::new();
        let mut ranges = Vec::new();
        let mut escrows = Vec::new();
        for frame in self.frames.iter().filter(|frame| frame.header.archive == id || is_joined) {
            match frame.header.label {
                Label::Page { base: of, number } if of == base.id => drop(pages.insert(number, frame)),
                Label::Entries { after, last, term } => ranges.push((after, Reach { term, index: last.index }, frame)),
                Label::Page { .. } | Label::Base(_) => {}
            }
            escrows.extend(Some(&frame.header.escrow[..]).filter(|escrow| !escrow.is_empty()));
        }
        if !pages.keys().copied().eq(0..base.pages) {
            return None;
        }
        ranges.sort_by_key(|(after, ..)| *after);
        let mut reach = Reach { term: base.term, index: base.index };
        let mut entries = Vec::new();
        for (after, last, frame) in ranges {
            let is_foreign = frame.header.archive != id;
            let follows = after <= reach.index || is_foreign || planted!("replay_skips_gap");
            if follows && last.index > reach.index {
                reach = last;
                entries.push(frame);
            }
        }
        let is_current = reach.index >= self.end().index;
        Some(Archive { id, reach, is_current, base, pages: pages.into_values().collect(), entries, escrows })
    }
}

impl Archive<'_> {
    /// The state at [`Archive::reach`]. `own` is the key of a password, and `copy` the roster of this host.
    ///
    /// # Errors
    /// [`ReplayError`].
    pub fn replay(&self, own: &ClusterKey, copy: Option<&Roster>) -> Result<MemKv, ReplayError> {
        let rosters = self.escrows.iter().filter_map(|escrow| Roster::decode(escrow).ok());
        let roster = rosters.chain(copy.cloned()).reduce(|all, other| all.merged_with(&other)).unwrap_or_default();
        let mut keys = Keys { roster, own, opened: BTreeMap::new() };
        // The state machine trusts its records, and panics on any that it did not write.
        cairn_stdx::panics::catch(|| self.apply_all(&mut keys))
            .unwrap_or_else(|_| Err(ReplayError::Damaged("its entries contradict its base".to_owned())))
    }

    fn apply_all(&self, keys: &mut Keys<'_>) -> Result<MemKv, ReplayError> {
        let mut pairs = Pairs::new();
        for page in &self.pages {
            pairs.extend(keys.open::<Pairs>(page)?);
        }
        let mut meta = Meta::open_at(Box::new(MemKv::from_iter(pairs)), Level::CURRENT);
        if meta.too_new().is_some() {
            return Err(ReplayError::LaterRelease);
        }
        let mut applied = self.base.index;
        for frame in &self.entries {
            let commands: Vec<(u64, Vec<u8>)> = keys.open(frame)?;
            for (index, bytes) in commands.into_iter().filter(|(index, _)| *index > applied) {
                let (level, command) = Command::decode(&bytes, Level::CURRENT).map_err(|error| match error {
                    cairn_meta::CommandError::Level { .. } => ReplayError::LaterRelease,
                    malformed => ReplayError::Damaged(format!("entry {index}: {malformed}")),
                })?;
                meta.apply_unanswered(index, level, command);
                meta.take_changes();
            }
            applied = frame.header.label.end().1;
        }
        Ok(meta.into_kv())
    }
}

struct Keys<'a> {
    roster: Roster,
    own: &'a ClusterKey,
    /// By the id of their secret.
    opened: BTreeMap<String, MasterKey>,
}

impl Keys<'_> {
    fn open<T: DeserializeOwned>(&mut self, frame: &Frame<'_>) -> Result<T, ReplayError> {
        let secret = &frame.header.secret;
        if !self.opened.contains_key(secret) {
            let key = key_of(&self.roster, secret, self.own).ok_or(ReplayError::Locked)?;
            self.opened.insert(secret.clone(), key);
        }
        frame.open(&self.opened[secret]).ok_or(ReplayError::Locked)
    }
}
