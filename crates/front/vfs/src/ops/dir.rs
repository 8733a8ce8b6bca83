//! Directory listings.
//!
//! The kernel chooses how many entries it reads at a time, so each handle caches the result of one listing call and
//! serves from it. The directory offset is the cookie of the last entry returned, plus two. Offsets 1 and 2 follow `.`
//! and `..`.

use crate::Errno;
use crate::context::Context;
use crate::convert::TTL_SHARED;
use crate::core::{Core, Done, Stat};
use crate::invariants::CHECKED_MAX;
use crate::metadata::MetadataCalls;
use crate::ops::attr_cache::AttrCache;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::since;
use cairn_stdx::FixedMap;
use cairn_types::{InodeId, Instant};
use cairn_wire::mds::{DirEntry, InodeKind, MdsError, MdsReply, MdsRequest};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

/// Entries asked for at once.
const LIMIT: u32 = 512;
/// Entries offered to the kernel at once. Those that it has no room for are prepared again.
const OFFERED_MAX: usize = 128;
/// Added to a cookie to make a position.
const DOTS: u64 = 2;

/// What an open directory keeps between two reads.
pub struct Directory {
    /// Entries not yet taken by the kernel, in order.
    entries: VecDeque<DirEntry>,
    /// Position before the first of them.
    position: u64,
    /// Nothing follows the last of them.
    end: bool,
    /// They carry attributes.
    attributes: bool,
    /// `MetadataCalls::listing_changes` and the time when they were asked for.
    listed: (u64, Instant),
}

/// One line of a directory for the kernel.
pub struct Line {
    pub inode: InodeId,
    pub kind: InodeKind,
    pub name: Vec<u8>,
    /// Position after this line.
    pub position: u64,
    /// Attributes, when asked for and known. In a snapshot they come unasked.
    pub stat: Option<Stat>,
}

/// A number of lines; the kernel takes as many as fit and asks again from there.
pub type Lines = Vec<Line>;

fn dot(inode: InodeId, name: &[u8], position: u64) -> Line {
    Line { inode, kind: InodeKind::Directory, name: name.to_vec(), position, stat: None }
}

/// The cached listings of open directories.
pub(crate) struct Directories {
    /// A directory is added at its first read.
    by_handle: RefCell<FixedMap<u64, Directory>>,

    context: Rc<Context>,
    mds: Rc<MetadataCalls>,
    attrs: Rc<AttrCache>,
    root: Rc<Cell<InodeId>>,
}

impl Directories {
    pub(crate) fn new(
        context: &Rc<Context>,
        mds: &Rc<MetadataCalls>,
        attrs: &Rc<AttrCache>,
        root: &Rc<Cell<InodeId>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            by_handle: RefCell::default(),
            context: Rc::clone(context),
            mds: Rc::clone(mds),
            attrs: Rc::clone(attrs),
            root: Rc::clone(root),
        })
    }

    pub fn check(&self) {
        for (handle, directory) in self.by_handle.borrow().iter().take(CHECKED_MAX) {
            assert!(directory.position >= DOTS, "the listing of handle {handle} overlaps `.` and `..`");
            assert!(
                directory.listed.0 <= self.mds.listing_changes(),
                "the listing of handle {handle} would miss a change"
            );
        }
    }

    /// Lines after `position`; empty at the end. Tell [`Core::taken`] how far the kernel got.
    pub fn read(self: &Rc<Self>, inode: InodeId, handle: u64, position: u64, attributes: bool, done: Done<Lines>) {
        // The number that a file of a snapshot shows depends on its attributes.
        let attributes = attributes || crate::snapshots::is_in_snapshot(inode);
        if position < DOTS {
            return self.read_dots(inode, handle, position, attributes, done);
        }
        self.read_entries(inode, handle, position, attributes, done);
    }

    fn read_dots(self: &Rc<Self>, inode: InodeId, handle: u64, position: u64, attributes: bool, done: Done<Lines>) {
        // Whoever starts over wants to see what is there now.
        self.by_handle.borrow_mut().remove(&handle);
        let this = Rc::clone(self);
        let proceed = move |parent: InodeId| {
            let append = move |result: Result<Lines, Errno>| {
                done(result.map(|rest| {
                    let mut lines = Vec::with_capacity(rest.len() + 2);
                    if position == 0 {
                        lines.push(dot(inode, b".", 1));
                    }
                    lines.push(dot(parent, b"..", DOTS));
                    lines.extend(rest);
                    lines
                }));
            };
            this.read_entries(inode, handle, DOTS, attributes, Box::new(append));
        };
        if inode == self.root.get() {
            return proceed(inode);
        }
        self.mds.call_attr(MdsRequest::Parent { inode }, move |result| {
            // A removed directory has no parent any more; its listing still has to end properly.
            proceed(result.map_or(inode, |attr| attr.inode));
        });
    }

    fn read_entries(self: &Rc<Self>, inode: InodeId, handle: u64, position: u64, attributes: bool, done: Done<Lines>) {
        {
            let directories = self.by_handle.borrow();
            // Attributes of an older listing would bring back to the kernel's cache what was removed or changed since.
            let is_fresh = |kept: &Directory| {
                let (changes, at) = kept.listed;
                kept.attributes && self.mds.listing_changes() == changes && since(at) < TTL_SHARED
            };
            let serves = |kept: &&Directory| kept.position == position && (!attributes || is_fresh(kept));
            let kept = directories.get(&handle).filter(serves);
            if let Some(kept) = kept
                && (kept.end || !kept.entries.is_empty())
            {
                let lines = self.lines(kept);
                drop(directories);
                return done(Ok(lines));
            }
        }
        let request = MdsRequest::ReadDir { inode, cookie: position - DOTS, limit: LIMIT, attributes };
        let listed = (self.mds.listing_changes(), monotonic());
        let this = Rc::clone(self);
        self.mds.call(request, move |result| {
            let (entries, end) = match result {
                Ok(MdsReply::Entries { entries, end }) => (entries, end),
                // Removed while open: POSIX wants an empty directory, not an error.
                Err(MdsError::Posix(libc::ENOENT)) => (Vec::new(), true),
                Ok(other) => return done(Err(this.context.unexpected(&other))),
                Err(error) => return done(Err(this.context.errno_of(&error))),
            };
            let end = end || entries.is_empty();
            let kept = Directory { entries: entries.into(), position, end, attributes, listed };
            let lines = this.lines(&kept);
            this.by_handle.borrow_mut().insert(handle, kept);
            done(Ok(lines));
        });
    }

    fn lines(&self, kept: &Directory) -> Lines {
        let left = TTL_SHARED.saturating_sub(since(kept.listed.1));
        let aged = |stat: Stat| Stat { ttl: stat.ttl.min(left), ..stat };
        let line = |entry: &DirEntry| Line {
            inode: entry.inode,
            kind: entry.kind,
            name: entry.name.clone(),
            position: entry.cookie.saturating_add(DOTS),
            stat: entry.attr.clone().map(|attr| aged(self.attrs.stat(attr))),
        };
        kept.entries.iter().take(OFFERED_MAX).map(line).collect()
    }

    /// The kernel took every line up to `position`.
    pub fn advance(&self, handle: u64, position: u64) {
        let mut directories = self.by_handle.borrow_mut();
        let Some(kept) = directories.get_mut(&handle) else { return };
        let count = kept.entries.iter().position(|entry| entry.cookie.saturating_add(DOTS) == position);
        if let Some(last) = count {
            kept.entries.drain(..=last);
            kept.position = position;
        }
    }

    /// An open directory is gone.
    pub fn release(&self, handle: u64) {
        self.by_handle.borrow_mut().remove(&handle);
    }
}

impl Core {
    /// Lines after `position`; empty at the end. Tell [`Core::taken`] how far the kernel got.
    pub fn read_directory(&self, inode: InodeId, handle: u64, position: u64, attributes: bool, done: Done<Lines>) {
        self.directories.read(inode, handle, position, attributes, done);
    }

    /// Passes lines on to the kernel until `add` says that there is no room for one.
    pub fn pass(&self, handle: u64, lines: &[Line], mut add: impl FnMut(&Line) -> bool) {
        if let Some(last) = lines.iter().take_while(|line| !add(line)).last() {
            self.directories.advance(handle, last.position);
        }
    }

    /// The kernel took every line up to `position`.
    pub fn taken(&self, handle: u64, position: u64) {
        self.directories.advance(handle, position);
    }

    /// An open directory is gone.
    pub fn release_directory(&self, handle: u64) {
        self.directories.release(handle);
    }
}
