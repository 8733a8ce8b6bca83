//! The history of a tree of small files that one mount at a time changes, and that any mount may look at.
//!
//! Each change of a name, and each close, begins a *moment*. A lookup must agree with a moment between the last one
//! that had completed when it began and the latest one. Each write or truncation begins a *version* of a file, and a
//! read must agree with the versions from that of the last close on. A fault leaves a [`Doubt`], which widens these
//! ranges until the whole tree has been read again.

use cairn_types::InodeId;
use std::collections::BTreeMap;
use std::rc::Rc;

/// A name in a directory.
pub type Name = (InodeId, String);
/// What each name leads to.
pub type Names = BTreeMap<Name, NodeIndex>;
/// All entries of a tree as they were read: the inode, and the content unless it is a directory.
pub type Contents = BTreeMap<Name, (InodeId, Option<Vec<u8>>)>;

/// A file or directory of one [`History`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeIndex(usize);

/// What a fault may have done to a tree.
#[derive(Clone, Copy, Debug)]
pub enum Doubt {
    /// Its writer may have lost, or may be unable to commit, the moments after the durable one.
    Uncommitted,
    /// That writer lives on, so a later change may take effect without those that it has lost.
    Unordered,
    /// The servers have lost power, and with it data that were not synced.
    Unflushed,
}

/// What was certain when an observation began.
pub struct Begun {
    clock: u64,
    visible: usize,
    durable: usize,
    synced: Vec<usize>,
}

struct Node {
    /// Unknown until its creation is answered.
    inode: Option<InodeId>,
    created: usize,
    /// Empty for a directory.
    versions: Vec<Vec<u8>>,
    /// The moment and the version of each close.
    closes: Vec<(usize, usize)>,
    synced: usize,
}

pub struct History {
    nodes: Vec<Node>,
    moments: Vec<Rc<Names>>,
    /// The last moment that has completed, and the last that survives the death of the writer.
    visible: usize,
    durable: usize,
    /// A logical clock that counts observations.
    clock: u64,
    /// For each [`Doubt`], the last observation that it applies to.
    doubts: [u64; 3],
}

impl Default for History {
    fn default() -> Self {
        Self { nodes: Vec::new(), moments: vec![Rc::default()], visible: 0, durable: 0, clock: 0, doubts: [0; 3] }
    }
}

/// What the writer does.
impl History {
    /// The names of the latest moment.
    pub fn names(&self) -> &Names {
        self.moments.last().expect("a history begins with a moment")
    }

    /// The inode of a node, once that is known.
    pub fn inode(&self, node: NodeIndex) -> Option<InodeId> {
        self.nodes[node.0].inode
    }

    /// The latest version of a file; none for a directory.
    pub fn content(&self, node: NodeIndex) -> Option<&[u8]> {
        self.nodes[node.0].versions.last().map(Vec::as_slice)
    }

    /// A change of names begins.
    pub fn begin_change(&mut self, change: impl FnOnce(&mut Names)) {
        let mut names = self.names().clone();
        change(&mut names);
        self.moments.push(Rc::new(names));
    }

    /// The creation of a directory or an empty file begins.
    pub fn begin_create(&mut self, name: Name, is_directory: bool) -> NodeIndex {
        let node = NodeIndex(self.nodes.len());
        let versions = if is_directory { Vec::new() } else { vec![Vec::new()] };
        self.nodes.push(Node { inode: None, created: self.moments.len(), versions, closes: Vec::new(), synced: 0 });
        self.begin_change(|names| _ = names.insert(name, node));
        node
    }

    /// The creation was answered.
    pub fn set_inode(&mut self, node: NodeIndex, inode: InodeId) {
        self.nodes[node.0].inode = Some(inode);
    }

    /// A write or a truncation begins.
    pub fn begin_version(&mut self, file: NodeIndex, change: impl FnOnce(&mut Vec<u8>)) {
        let mut content = self.content(file).expect("only files have versions").to_vec();
        change(&mut content);
        self.nodes[file.0].versions.push(content);
    }

    /// The close of a file begins.
    pub fn begin_close(&mut self, file: NodeIndex) {
        let node = &mut self.nodes[file.0];
        node.closes.push((self.moments.len(), node.versions.len() - 1));
        self.begin_change(|_| ());
    }

    /// The latest moment has completed.
    pub fn complete(&mut self, is_durable: bool) {
        self.visible = self.moments.len() - 1;
        if is_durable {
            self.durable = self.visible;
        }
    }

    /// True when an fsync of a file has covered all its versions.
    pub fn is_synced(&self, file: NodeIndex) -> bool {
        self.nodes[file.0].synced == self.nodes[file.0].versions.len() - 1
    }

    /// An fsync or a durable close has succeeded. `was_synced` is what [`History::is_synced`] said when the file was
    /// opened: the descriptor does not report what was lost before that.
    pub fn note_file_sync(&mut self, file: NodeIndex, was_synced: bool) {
        let is_ordered = !self.is_in(Doubt::Unordered);
        let is_sure = was_synced || !self.needs_audit();
        let node = &mut self.nodes[file.0];
        if is_sure {
            node.synced = node.versions.len() - 1;
        }
        if is_ordered {
            self.durable = self.durable.max(node.created);
        }
    }

    /// An fsync of a directory has succeeded. Changes commit in order, so all before its last one are durable too.
    pub fn note_directory_sync(&mut self, directory: InodeId) {
        let entries = |moment: usize| self.moments[moment].iter().filter(move |((parent, _), _)| *parent == directory);
        let last = (self.durable + 1..self.moments.len()).rfind(|moment| entries(*moment).ne(entries(moment - 1)));
        self.durable = last.filter(|_| !self.is_in(Doubt::Unordered)).unwrap_or(self.durable);
    }

    /// An fsync of every directory has succeeded.
    pub fn note_tree_sync(&mut self) {
        self.complete(true);
        self.settle(Doubt::Uncommitted);
        self.settle(Doubt::Unordered);
    }

    /// A fault has happened.
    pub fn raise(&mut self, doubt: Doubt) {
        self.doubts[doubt as usize] = u64::MAX;
    }

    /// True while a doubt lasts.
    pub fn is_in(&self, doubt: Doubt) -> bool {
        self.doubts[doubt as usize] == u64::MAX
    }

    /// True when the tree may differ from its latest moment.
    pub fn needs_audit(&self) -> bool {
        self.doubts.contains(&u64::MAX)
    }

    /// A doubt does not apply to later observations.
    pub fn settle(&mut self, doubt: Doubt) {
        self.doubts[doubt as usize] = self.doubts[doubt as usize].min(self.clock);
    }
}

/// What anybody sees. Each check fails with what is wrong, in words.
impl History {
    pub fn begin(&mut self) -> Begun {
        self.clock += 1;
        let synced = self.nodes.iter().map(|node| node.synced).collect();
        Begun { clock: self.clock, visible: self.visible, durable: self.durable, synced }
    }

    /// Checks what a name has led to, and tells which node that is.
    pub fn check_name(&self, begun: &Begun, name: &Name, found: Option<InodeId>) -> Result<Option<NodeIndex>, String> {
        let mut allowed: Vec<_> =
            self.moments[self.first_moment(begun)..].iter().map(|it| it.get(name).copied()).collect();
        allowed.dedup();
        allowed.iter().copied().find(|node| self.may_be(*node, found)).ok_or_else(|| {
            let allowed: Vec<_> = allowed.iter().map(|node| node.map(|node| self.inode(node))).collect();
            format!("{name:?} leads to {found:?} instead of one of {allowed:?}")
        })
    }

    /// True when a node has had no name at some time during the observation.
    pub fn may_be_removed(&self, begun: &Begun, node: NodeIndex) -> bool {
        self.moments[self.first_moment(begun)..].iter().any(|names| !names.values().any(|it| *it == node))
    }

    /// Checks the size of a file.
    pub fn check_size(&self, begun: &Begun, file: NodeIndex, size: u64) -> Result<(), String> {
        self.has_size(file, self.versions(begun, self.first_moment(begun), file), size as usize)
    }

    /// Checks all that a read of a file has returned.
    pub fn check_content(&self, begun: &Begun, file: NodeIndex, content: &[u8]) -> Result<(), String> {
        self.check_content_from(begun, self.first_moment(begun), file, content)
    }

    /// Checks a whole tree that nobody changes, and goes on from what was read. After the death of a writer it must be
    /// as it was at one moment.
    pub fn audit(&mut self, begun: &Begun, contents: Contents) -> Result<(), String> {
        let mut names = Names::new();
        for (name, (inode, content)) in &contents {
            let node = self.check_name(begun, name, Some(*inode))?.expect("an inode is a node");
            content.iter().try_for_each(|content| self.check_content(begun, node, content))?;
            names.insert(name.clone(), node);
        }
        let first = self.first_moment(begun);
        for name in self.moments[first].keys().filter(|name| !contents.contains_key(name)) {
            self.check_name(begun, name, None)?;
        }
        let is_at = |moment: usize| {
            let has_content = |(node, (_, content)): (&NodeIndex, &(_, Option<Vec<u8>>))| {
                content.iter().all(|content| self.check_content_from(begun, moment, *node, content).is_ok())
            };
            *self.moments[moment] == names && names.values().zip(contents.values()).all(has_content)
        };
        if !self.applies(Doubt::Unordered, begun) && !(first..self.moments.len()).any(is_at) {
            return Err(format!("the tree is as it never was: {names:?}, after {:?}", &self.moments[first..]));
        }
        for (node, (inode, content)) in names.values().zip(contents.into_values()) {
            let node = &mut self.nodes[node.0];
            node.inode = Some(inode);
            let Some(content) = content else { continue };
            if node.versions.last() != Some(&content) {
                node.versions.push(content);
            }
            node.closes.push((self.moments.len(), node.versions.len() - 1));
        }
        self.moments.push(Rc::new(names));
        self.note_tree_sync();
        self.settle(Doubt::Unflushed);
        Ok(())
    }

    fn applies(&self, doubt: Doubt, begun: &Begun) -> bool {
        self.doubts[doubt as usize] >= begun.clock
    }

    fn first_moment(&self, begun: &Begun) -> usize {
        if self.applies(Doubt::Uncommitted, begun) { begun.durable } else { begun.visible }
    }

    fn may_be(&self, node: Option<NodeIndex>, found: Option<InodeId>) -> bool {
        let is_new = |found| self.nodes.iter().all(|node| node.inode != Some(found));
        match (node, found) {
            (Some(node), Some(found)) => self.inode(node).map_or_else(|| is_new(found), |inode| inode == found),
            (node, found) => node.is_none() && found.is_none(),
        }
    }

    /// The versions that a file may have had from `moment` on.
    fn versions(&self, begun: &Begun, moment: usize, file: NodeIndex) -> &[Vec<u8>] {
        let node = &self.nodes[file.0];
        let synced = begun.synced.get(file.0).copied().unwrap_or(0);
        let closed = node.closes.iter().rfind(|(at, _)| *at <= moment).map_or(0, |(_, version)| *version);
        &node.versions[if self.applies(Doubt::Unflushed, begun) { synced } else { synced.max(closed) }..]
    }

    fn has_size(&self, file: NodeIndex, versions: &[Vec<u8>], size: usize) -> Result<(), String> {
        let sizes: Vec<usize> = versions.iter().map(Vec::len).collect();
        let wrong = || format!("{:?} has {size} bytes instead of one of {sizes:?}", self.inode(file));
        // The size that is recovered after a dead writer lacks the zeros at the end.
        let is_recovered =
            |version: &Vec<u8>| size == version.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
        if sizes.contains(&size) || versions.iter().skip(1).any(is_recovered) { Ok(()) } else { Err(wrong()) }
    }

    fn check_content_from(&self, begun: &Begun, moment: usize, file: NodeIndex, content: &[u8]) -> Result<(), String> {
        let versions = self.versions(begun, moment, file);
        if versions.iter().any(|version| version == content) {
            return Ok(());
        }
        self.has_size(file, versions, content.len())?;
        // Writes are not atomic. Zeros are left by a truncation under way, and by a lost change before a later one.
        let may_have_holes =
            versions.windows(2).any(|pair| pair[1].len() < pair[0].len()) || self.applies(Doubt::Unordered, begun);
        let past_end = may_have_holes.then_some(0);
        let is_known = |at: usize| versions.iter().any(|it| it.get(at).copied().or(past_end) == Some(content[at]));
        (0..content.len()).find(|at| !is_known(*at)).map_or(Ok(()), |at| {
            let inode = self.inode(file);
            let sizes = versions.iter().map(Vec::len).collect::<Vec<_>>();
            Err(format!("byte {at} of {inode:?} is {}, which none of its versions of {sizes:?} bytes has", content[at]))
        })
    }
}

#[cfg(test)]
mod tests;
