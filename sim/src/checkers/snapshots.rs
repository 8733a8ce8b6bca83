//! Compares snapshots of a directory with copies of the tree, one from after each change.
//!
//! The names are divided into trees, each of which one mount at a time changes, one *step* after the other. A step
//! takes effect at some tick between its call and its answer. A snapshot must show all trees as they were at one tick.
//!
//! From a fault until it has been read again, a tree is in *doubt*. Each name and each byte may then be that of any
//! step since the last sync.

use cairn_types::InodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

/// The first component of the paths below the directory that has the snapshots.
pub const ROOT: &str = "root";
/// That of all other paths.
pub const OUTSIDE: &str = "outside";

/// Components with slashes between them. All but the first begin with the number of their tree and a hyphen.
pub type Path = String;
/// What was read from a snapshot or from the live tree.
pub type Listing = BTreeMap<Path, Entry>;

/// A file or directory of one [`History`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeIndex(usize);

/// What steps change in a file or directory.
#[derive(Clone)]
pub struct Node {
    pub mode: u32,
    /// The value of the one extended attribute that is used.
    pub xattr: Option<Vec<u8>>,
    /// None for a directory.
    pub content: Option<Rc<[u8]>>,
}

/// What a path leads to.
#[derive(Clone)]
pub struct Entry {
    pub node: Node,
    /// It means something only within its listing.
    pub inode: InodeId,
    pub links: u32,
    /// The size according to `stat`.
    pub size: u64,
    /// The modification time and the change time.
    pub times_ns: (u64, u64),
}

/// A copy of a tree.
#[derive(Clone, Default)]
pub struct State {
    /// What each path leads to.
    pub names: BTreeMap<Path, NodeIndex>,
    /// Also those without a name, which may still be open.
    pub nodes: BTreeMap<NodeIndex, Node>,
}

struct Step {
    what: String,
    begun: u64,
    /// The highest tick while it has no answer.
    ended: u64,
    /// The tree after it.
    state: State,
}

/// From `tick` on, a step is durable: the content of `file`, or else the whole tree.
struct Durable {
    tick: u64,
    file: Option<NodeIndex>,
    step: usize,
}

/// The steps of one tree.
pub struct History {
    number: usize,
    steps: Vec<Step>,
    /// By node. Unknown until its creation is answered.
    inodes: Vec<Option<InodeId>>,
    syncs: Vec<Durable>,
    /// The ranges are in ticks.
    doubts: Vec<Range<u64>>,
}

impl Node {
    /// Fails with the first difference from `expected`, in words.
    pub fn compare(&self, expected: &Self) -> Result<(), String> {
        if self.mode != expected.mode {
            return Err(format!("has the mode {:o} instead of {:o}", self.mode, expected.mode));
        }
        if self.xattr != expected.xattr {
            return Err(format!("has the extended attribute {:?} instead of {:?}", self.xattr, expected.xattr));
        }
        match (self.content.as_deref(), expected.content.as_deref()) {
            (found, expected) if found == expected => Ok(()),
            (Some(found), Some(expected)) => {
                let differs = |at: &usize| found[*at] != expected[*at];
                let wrong: Vec<usize> = (0..found.len().min(expected.len())).filter(differs).collect();
                let bytes = wrong.first().zip(wrong.last()).map_or("the common ones agree".to_owned(), |(from, to)| {
                    let zeros = wrong.iter().filter(|at| found[**at] == 0).count();
                    format!("{} from {from} to {to} differ, and {zeros} of those read as zero", wrong.len())
                });
                Err(format!("has {} bytes where {} are expected; {bytes}", found.len(), expected.len()))
            }
            (Some(_), _) => Err("is a file instead of a directory".to_owned()),
            (None, _) => Err("is a directory instead of a file".to_owned()),
        }
    }

    /// The same against a mixture of `versions`. Its content is one of those from `synced` on, or made of their bytes.
    fn compare_with_any(&self, versions: &[(usize, &Self)], synced: usize) -> Result<(), String> {
        if versions.iter().all(|(_, version)| version.mode != self.mode) {
            return Err(format!("has the mode {:o}, which it has not had since the last sync", self.mode));
        }
        if versions.iter().all(|(_, version)| version.xattr != self.xattr) {
            return Err(format!("has the extended attribute {:?}, which it has not had since then", self.xattr));
        }
        let since_sync = versions.iter().filter(|(step, _)| *step >= synced);
        let mut contents: Vec<&[u8]> = since_sync.filter_map(|(_, version)| version.content.as_deref()).collect();
        contents.dedup_by_key(|content| content.as_ptr());
        let Some(found) = self.content.as_deref() else {
            return if contents.is_empty() { Ok(()) } else { Err("is a directory instead of a file".to_owned()) };
        };
        if contents.contains(&found) {
            return Ok(());
        }
        let sizes: Vec<usize> = contents.iter().map(|content| content.len()).collect();
        if sizes.iter().all(|size| *size < found.len()) || sizes.iter().all(|size| *size > found.len()) {
            return Err(format!("has {} bytes, and its versions since the last sync have {sizes:?}", found.len()));
        }
        // Zeros are left by half a truncation, and by a size that has outlived its data.
        let is_known = |at: usize| contents.iter().any(|content| content.get(at).copied().unwrap_or(0) == found[at]);
        (0..found.len()).find(|at| !is_known(*at)).map_or(Ok(()), |at| {
            Err(format!("has {} as byte {at}, which none of its versions of {sizes:?} bytes has", found[at]))
        })
    }
}

impl State {
    /// A node that exists.
    pub fn node_mut(&mut self, node: NodeIndex) -> &mut Node {
        self.nodes.get_mut(&node).expect("nodes outlive their names")
    }

    /// Moves a name, with all below it.
    pub fn rename(&mut self, from: &str, to: &str) {
        let is_moved = |path: &&Path| path.strip_prefix(from).is_some_and(|it| it.is_empty() || it.starts_with('/'));
        let moved: Vec<Path> = self.names.keys().filter(is_moved).cloned().collect();
        for path in moved {
            let node = self.names.remove(&path).expect("just found");
            self.names.insert(format!("{to}{}", &path[from.len()..]), node);
        }
    }

    fn listing(&self, prefix: &str) -> Listing {
        let entry = |node: NodeIndex| Entry {
            node: self.nodes[&node].clone(),
            inode: InodeId(node.0 as u64),
            links: self.names.values().filter(|other| **other == node).count() as u32,
            size: 0,
            times_ns: (0, 0),
        };
        let names = self.names.iter().filter(|(path, _)| path.starts_with(prefix));
        names.map(|(path, node)| (path.clone(), entry(*node))).collect()
    }
}

/// What the writer does.
impl History {
    pub fn new(number: usize) -> Self {
        let steps = vec![Step { what: "the start".to_owned(), begun: 0, ended: 0, state: State::default() }];
        Self { number, steps, inodes: Vec::new(), syncs: Vec::new(), doubts: Vec::new() }
    }

    /// The tree after the last step that has begun.
    pub fn latest(&self) -> &State {
        &self.steps[self.steps.len() - 1].state
    }

    /// An index for a node that is about to be created.
    pub fn new_node(&mut self) -> NodeIndex {
        self.inodes.push(None);
        NodeIndex(self.inodes.len() - 1)
    }

    /// The inode of a node, once that is known.
    pub fn inode(&self, node: NodeIndex) -> Option<InodeId> {
        self.inodes[node.0]
    }

    /// The creation was answered.
    pub fn set_inode(&mut self, node: NodeIndex, inode: InodeId) {
        self.inodes[node.0] = Some(inode);
    }

    pub fn begin(&mut self, tick: u64, what: String, change: impl FnOnce(&mut State)) {
        let mut state = self.latest().clone();
        change(&mut state);
        self.steps.push(Step { what, begun: tick, ended: u64::MAX, state });
    }

    /// The last step is over.
    pub fn end(&mut self, tick: u64) {
        let step = self.steps.last_mut().expect("a history begins with a step");
        step.ended = step.ended.min(tick);
    }

    /// The content of a file was synced, or else the whole tree. In doubt, that proves nothing.
    pub fn note_sync(&mut self, tick: u64, file: Option<NodeIndex>) {
        if !self.is_in_doubt() {
            self.syncs.push(Durable { tick, file, step: self.steps.len() - 1 });
        }
    }

    /// From now on, steps that were not synced may be lost.
    pub fn raise_doubt(&mut self, tick: u64) {
        if !self.is_in_doubt() {
            self.doubts.push(tick..u64::MAX);
        }
    }

    /// True from a fault until the next audit.
    pub fn is_in_doubt(&self) -> bool {
        self.doubts.last().is_some_and(|doubt| doubt.end == u64::MAX)
    }
}

/// What anybody sees. Each check fails with what is wrong, in words.
impl History {
    /// Checks the whole live tree, which is durable and which nobody changes, and goes on from what was read.
    pub fn audit(&mut self, tick: u64, found: &Listing) -> Result<(), String> {
        if !self.is_in_doubt() {
            return compare(found, &self.latest().listing(""));
        }
        self.check_in_doubt(&(tick..tick), "", found).map_err(|why| format!("after a fault, {why}"))?;
        let mut state = State::default();
        let mut nodes = BTreeMap::new();
        for (path, entry) in found {
            let node = *nodes.entry(entry.inode).or_insert_with(|| self.new_node());
            self.set_inode(node, entry.inode);
            state.names.insert(path.clone(), node);
            state.nodes.insert(node, entry.node.clone());
        }
        self.end(tick);
        self.steps.push(Step { what: "the audit".to_owned(), begun: tick, ended: tick, state });
        self.doubts.last_mut().expect("it is in doubt").end = tick;
        self.note_sync(tick, None);
        Ok(())
    }

    /// The last step that was durable at `tick`.
    fn floor(&self, tick: u64, file: Option<NodeIndex>) -> usize {
        let covers = |sync: &&Durable| sync.tick <= tick && (sync.file.is_none() || sync.file == file);
        self.syncs.iter().rfind(covers).map_or(0, |sync| sync.step)
    }

    fn check_in_doubt(&self, window: &Range<u64>, prefix: &str, found: &Listing) -> Result<(), String> {
        let steps = self.floor(window.start, None)..self.steps.partition_point(|step| step.begun <= window.end);
        let states = || steps.clone().map(move |index| (index, &self.steps[index].state));
        for path in self.steps[steps.start].state.names.keys().filter(|path| path.starts_with(prefix)) {
            if !found.contains_key(path) && states().all(|(_, state)| state.names.contains_key(path)) {
                return Err(format!("{path} is missing, and was there in all of the steps {steps:?}"));
            }
        }
        for (path, entry) in found {
            let nodes: BTreeSet<NodeIndex> = states().filter_map(|(_, state)| state.names.get(path).copied()).collect();
            let mut verdict = Err("is there, and no step has it".to_owned());
            for node in nodes {
                let versions: Vec<(usize, &Node)> =
                    states().filter_map(|(index, state)| Some((index, state.nodes.get(&node)?))).collect();
                let synced = self.floor(window.start, Some(node));
                verdict = verdict.or_else(|_| entry.node.compare_with_any(&versions, synced));
            }
            verdict.map_err(|why| format!("{path} {why} (steps {steps:?})"))?;
        }
        Ok(())
    }

    /// The ticks, from the start of `window` on, at which the tree may have been as `found`.
    fn instants(&self, window: &Range<u64>, prefix: &str, found: &Listing) -> Result<Vec<Range<u64>>, String> {
        let mut spans = Vec::new();
        let mut differences = Vec::new();
        for (index, step) in self.steps.iter().enumerate() {
            let until = self.steps.get(index + 1).map_or(u64::MAX, |next| next.ended);
            if step.begun > window.end || until <= window.start {
                continue;
            }
            match compare(found, &step.state.listing(prefix)) {
                Ok(()) => spans.push(step.begun.max(window.start)..until),
                Err(why) => differences.push(format!("\n  against step {index}, {}: {why}", step.what)),
            }
        }
        if !spans.is_empty() {
            return Ok(spans);
        }
        let is_equal = |step: &Step| compare(found, &step.state.listing(prefix)).is_ok();
        let equal = self.steps.iter().position(is_equal).map_or("no other step".to_owned(), |index| {
            let Step { what, begun, ended, .. } = &self.steps[index];
            format!("step {index}, {what}, of the ticks {begun}..{ended}")
        });
        Err(format!("it is as in no step of that time, and equals {equal}{}", differences.concat()))
    }
}

/// Checks a snapshot that was asked for and known to exist at the ends of `window`. Returns how many trees were in no
/// doubt, and so were compared exactly.
pub fn check_snapshot(histories: &[&History], window: &Range<u64>, found: &Listing) -> Result<usize, String> {
    for (path, entry) in found {
        if let Some(content) = entry.node.content.as_ref().filter(|content| content.len() as u64 != entry.size) {
            return Err(format!("{path} has the size {}, and a read returns {} bytes", entry.size, content.len()));
        }
    }
    let mut exact: BTreeMap<usize, Vec<Range<u64>>> = BTreeMap::new();
    for history in histories {
        let number = history.number;
        let prefix = format!("{ROOT}/{}-", history.number);
        let mut own = found.clone();
        own.retain(|path, _| path.starts_with(&prefix));
        if history.doubts.iter().any(|doubt| doubt.start <= window.end && window.start < doubt.end) {
            history.check_in_doubt(window, &prefix, &own).map_err(|why| format!("tree {number}, in doubt: {why}"))?;
        } else {
            let spans = history.instants(window, &prefix, &own).map_err(|why| format!("tree {number}: {why}"))?;
            exact.insert(number, spans);
        }
    }
    let is_common = |tick: u64| exact.values().all(|spans| spans.iter().any(|span| span.contains(&tick)));
    if exact.is_empty() || exact.values().flatten().any(|span| is_common(span.start)) {
        return Ok(exact.len());
    }
    Err(format!("it is not one instant: each tree was like that only at these ticks: {exact:?}"))
}

/// Checks a later read of a snapshot against the first.
pub fn check_unchanged(later: &Listing, first: &Listing) -> Result<(), String> {
    compare(later, first)?;
    for ((path, later), first) in later.iter().zip(first.values()) {
        let [later, first] = [later, first].map(|entry| (entry.size, entry.links, entry.times_ns));
        if later != first {
            return Err(format!("{path} has the size, link count, mtime and ctime {later:?} instead of {first:?}"));
        }
    }
    Ok(())
}

/// Compares names, attributes, content and hard links.
fn compare(found: &Listing, expected: &Listing) -> Result<(), String> {
    if let Some(path) = expected.keys().find(|path| !found.contains_key(*path)) {
        return Err(format!("{path} is missing"));
    }
    for (path, entry) in found {
        let other = expected.get(path).ok_or_else(|| format!("{path} should not be there"))?;
        entry.node.compare(&other.node).map_err(|why| format!("{path} {why}"))?;
        if entry.node.content.is_some() && entry.links != other.links {
            return Err(format!("{path} has {} links instead of {}", entry.links, other.links));
        }
        let names = names_of(found, entry.inode);
        let wanted = names_of(expected, other.inode);
        if names != wanted {
            return Err(format!("the inode of {path} has the names {names:?} instead of {wanted:?}"));
        }
    }
    Ok(())
}

fn names_of(listing: &Listing, inode: InodeId) -> Vec<&Path> {
    listing.iter().filter(|(_, entry)| entry.inode == inode).map(|(path, _)| path).collect()
}

#[cfg(test)]
mod tests;
