//! Asks the kernel to invalidate or write back what it has cached of a file.

use crate::completion;
use crate::context::Context;
use crate::core::{Later, Notice};
use crate::file::table::{File, FileTable};
use crate::invariants::CHECKED_MAX;
use crate::kernel::dirty_pages::{WHOLE_FILE, may_exist, released_range};
use crate::locks::Table;
use crate::sharing::message::FileAction;
use cairn_stdx::FixedMap;
use cairn_types::InodeId;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::mpsc;

/// How many bytes past EOF are written back when a guest asks for the size. It is bounded, because a writer can append
/// faster than pages are invalidated.
const TAIL_SIZE_MAX: u64 = 256 << 10;

/// The notices that the kernel has not yet acted on.
pub(crate) struct Notifier {
    notices: RefCell<mpsc::Sender<Notice>>,
    /// What runs after each notice, by token.
    pending: RefCell<FixedMap<u64, Later>>,
    next_token: Cell<u64>,
    /// The kernel handles some locks itself, so their release is not seen here.
    has_local_locks: Cell<bool>,

    context: Rc<Context>,
    files: Rc<FileTable>,
}

impl Notifier {
    pub(crate) fn new(context: &Rc<Context>, files: &Rc<FileTable>, notices: mpsc::Sender<Notice>) -> Rc<Self> {
        Rc::new(Self {
            notices: RefCell::new(notices),
            pending: RefCell::default(),
            next_token: Cell::new(1),
            has_local_locks: Cell::default(),
            context: Rc::clone(context),
            files: Rc::clone(files),
        })
    }

    pub fn check(&self) {
        for token in self.pending.borrow().keys().take(CHECKED_MAX) {
            assert!(*token < self.next_token.get(), "the token of notice {token} would be issued again");
        }
    }

    /// Lets the receiving thread end. The pending callbacks are dropped, because they own this notifier in turn.
    pub fn disconnect(&self) {
        self.notices.replace(mpsc::channel().0);
        self.pending.take();
    }

    pub fn is_idle(&self) -> bool {
        self.pending.borrow().is_empty()
    }

    pub fn note_local_locks(&self) {
        self.has_local_locks.set(true);
    }

    /// Invalidates the kernel's cached attributes, and with `content` all pages. `then` runs when that is done.
    pub fn invalidate(&self, inode: InodeId, content: bool, then: Later) {
        self.invalidate_range(inode, content.then_some((0, 0)), then);
    }

    /// As [`Self::invalidate`], for the pages in `content`: an offset and a length. A length of zero reaches to EOF.
    pub fn invalidate_range(&self, inode: InodeId, content: Option<(u64, u64)>, then: Later) {
        let is_written_through =
            |file: &Rc<File>| content.is_some() && !self.context.settings.writeback && file.handles.new_writers() > 0;
        let Some(file) = self.files.get(inode).filter(is_written_through) else {
            return self.send_notice(inode, content, None, then);
        };
        file.pages.begin_live_invalidation();
        let ended = move || {
            file.pages.end_live_invalidation();
            then();
        };
        self.send_notice(inode, content, None, Box::new(ended));
    }

    /// Stores a byte in the page cache, which raises the kernel's size to include it; `then` runs when that is done.
    pub fn store_byte(&self, inode: InodeId, offset: u64, byte: u8, then: Later) {
        self.send_notice(inode, None, Some((offset, byte)), then);
    }

    fn send_notice(&self, inode: InodeId, content: Option<(u64, u64)>, store: Option<(u64, u8)>, then: Later) {
        let token = self.next_token.get();
        self.next_token.set(token + 1);
        self.pending.borrow_mut().insert(token, then);
        let sent = self.notices.borrow().send(Notice { inode, content, store, token });
        if sent.is_err() {
            // Without a receiver there is no kernel, and so no cache.
            self.complete(token);
        }
    }

    /// The kernel has acted on a notice.
    pub fn complete(&self, token: u64) {
        let then = self.pending.borrow_mut().remove(&token);
        if let Some(then) = then {
            then();
        }
    }

    async fn write_back(&self, file: &File, range: (u64, u64)) {
        if may_exist(file) {
            // It fails only if the mount ends.
            let _ = completion(|done| self.invalidate_range(file.inode, Some(range), Box::new(|| done(Ok(()))))).await;
        }
    }

    /// Call it before the locks of a file change from `old` to `new`, and before the size is reported. It returns at
    /// once unless an exclusive lock is released or downgraded.
    pub async fn write_back_before_unlock(&self, inode: InodeId, old: &Table, new: &Table) {
        let Some(file) = self.files.get(inode).filter(|file| may_exist(file)) else { return };
        let Some(range) = released_range(old, new) else { return };
        if self.context.settings.writeback || range == WHOLE_FILE {
            return self.write_back(&file, WHOLE_FILE).await;
        }
        // Databases lock bytes that stand for other data, and would lose their whole cache with each commit.
        file.pages.defer_write_back();
        if range.0 < file.size() {
            self.write_back(&file, range).await;
        }
    }

    /// Writes back the pages that a guest's request has to see, or that would undo it later.
    pub async fn write_back_before_guest(&self, file: &File, action: FileAction) {
        if let Some(count) = file.pages.deferred_write_backs() {
            self.write_back(file, WHOLE_FILE).await;
            file.pages.note_written_back(count);
        }
        let range = match action {
            FileAction::Read { offset, len } if self.context.settings.writeback || self.has_local_locks.get() => {
                (offset, len.into())
            }
            FileAction::Size | FileAction::Report if self.context.settings.writeback => (file.size(), TAIL_SIZE_MAX),
            FileAction::Append => (file.size(), 0),
            FileAction::Truncate { size } => (size, 0),
            FileAction::Allocate { offset, len, .. } => (offset, len),
            FileAction::SetTimes { .. } => WHOLE_FILE,
            // A seek writes back by itself, and a write is merged into the pages that follow it.
            _ => return,
        };
        self.write_back(file, range).await;
    }
}
