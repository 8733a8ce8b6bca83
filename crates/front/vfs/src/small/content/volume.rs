//! The operations of the file logic on a small file.

use super::{Content, Form};
use crate::backend::{CloseDone, Overwrites, Volume};
use cairn_env::Buf;
use cairn_env::block::{BlockDone, BlockError, BlockOp, BlockReply, Extent};
use cairn_types::Reserve;
use cairn_wire::mds::LeaseMode;
use cairn_wire::mds::small_files::{PACKED_SIZE_MAX, large_packed_size_max};
use std::rc::Rc;

pub(super) struct SmallFile(pub Rc<Content>);

/// Reads a range of `data`, padded with zeros.
fn read(data: &[u8], offset: u64, len: u32) -> BlockReply {
    let inside = data.get(offset.try_into().unwrap_or(usize::MAX)..).unwrap_or_default();
    let inside = &inside[..inside.len().min(len as usize)];
    let zeros = Some(len as usize - inside.len()).filter(|count| *count > 0).map(Buf::zeroed);
    BlockReply::Data([Buf::copy_from(inside)].into_iter().chain(zeros).collect())
}

fn extents(size: u64, offset: u64, len: u64) -> BlockReply {
    let inside = size.saturating_sub(offset).min(len);
    let both = [
        Extent { offset, len: inside, data: true },
        Extent { offset: offset + inside, len: len - inside, data: false },
    ];
    BlockReply::Extents(both.into_iter().filter(|extent| extent.len > 0).collect())
}

impl Content {
    /// True for a write that leaves no hole, in a file that stays small.
    fn fits(&self, buffer: &[u8], op: &BlockOp) -> bool {
        // A compressed layer of its own costs a file of this size much of what it saves.
        let is_compressed = self.class.get().flatten().is_some_and(|class| class.storage.is_compressed());
        let takes_large = self.shared.options.async_metadata || is_compressed;
        let size_max = if takes_large { large_packed_size_max() } else { PACKED_SIZE_MAX };
        matches!(op, BlockOp::Write { offset, data, .. }
            if *offset <= buffer.len() as u64 && offset + data.len() as u64 <= size_max)
    }

    /// Carries an operation out if the present form allows it, and otherwise gives it back.
    fn try_submit(&self, op: BlockOp, done: BlockDone) -> Option<(BlockOp, BlockDone)> {
        let outcome = match (&mut *self.form.borrow_mut(), &op) {
            _ if self.is_lost.get() => Some(Err(BlockError::Fenced)),
            (Form::Plain, _) => None,
            (_, BlockOp::Flush) => {
                self.is_flushed.set(true);
                None
            }
            (Form::Buffered(data), &BlockOp::Read { offset, len }) => Some(Ok(read(data, offset, len))),
            (Form::Packed { data: Some(data), .. }, &BlockOp::Read { offset, len }) => {
                Some(Ok(read(data, offset, len)))
            }
            (_, &BlockOp::Extents { offset, len }) => Some(Ok(extents(self.size.get(), offset, len))),
            (Form::Buffered(buffer), BlockOp::Write { offset, data, fua })
                if self.fits(buffer, &op) && self.class.get().flatten().is_some() =>
            {
                let range = *offset as usize..*offset as usize + data.len();
                buffer.resize(buffer.len().max(range.end), 0);
                buffer[range].copy_from_slice(data);
                self.size.set(buffer.len() as u64);
                self.is_flushed.set(self.is_flushed.get() || *fua);
                Some(Ok(BlockReply::Done))
            }
            _ => return Some((op, done)),
        };
        match (outcome, self.own_volume()) {
            (None, Some(volume)) => volume.submit(op, done),
            (outcome, _) => done(outcome.unwrap_or(Ok(BlockReply::Done))),
        }
        None
    }

    /// Brings the content into a form that allows an operation.
    async fn prepare(&self, op: &BlockOp) -> Result<(), BlockError> {
        let is_buffered = matches!(&*self.form.borrow(), Form::Buffered(buffer) if self.fits(buffer, op));
        match op {
            BlockOp::Read { .. } => self.load().await.map(drop),
            _ if is_buffered && self.class().await.is_some() => Ok(()),
            BlockOp::Discard { .. } | BlockOp::ZeroRest { .. } => self.unpack_with(Reserve::Erase).await,
            _ => self.unpack().await,
        }
    }

    fn enqueue_unpack(self: &Rc<Self>) {
        if self.mode == LeaseMode::Exclusive && !self.is_plain() {
            // What fails here is tried again by the operation that needs it.
            self.enqueue(async |content| drop(content.unpack().await));
        }
    }
}

impl Volume for SmallFile {
    fn size(&self) -> u64 {
        self.0.size.get()
    }

    fn set_size(&self, size: u64) {
        if self.0.is_plain() {
            self.0.size.set(size);
        }
        if let Some(volume) = self.0.own_volume() {
            volume.set_size(size);
        }
    }

    fn mode(&self) -> LeaseMode {
        self.0.mode
    }

    fn has_remains(&self) -> bool {
        self.0.has_remains
    }

    fn has_unreported_appends(&self) -> bool {
        // Its own volume can hold only an unfinished move out of a pack.
        false
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        let may_overtake = self.0.is_idle() || self.0.mode == LeaseMode::Shared;
        let Some((op, done)) = (if may_overtake { self.0.try_submit(op, done) } else { Some((op, done)) }) else {
            return;
        };
        self.0.enqueue(async move |content| {
            let Some((op, done)) = content.try_submit(op, done) else { return };
            match content.prepare(&op).await {
                Ok(()) => assert!(content.try_submit(op, done).is_none(), "{} was prepared", content.inode),
                Err(error) => done(Err(error)),
            }
        });
    }

    fn on_recall(&self, notify: Box<dyn FnMut(LeaseMode)>) {
        self.0.hooks.recall.set(Some(notify));
        if let Some(wanted) = self.0.hooks.recalled.take() {
            self.0.enqueue(async move |content| content.recall(wanted));
        }
    }

    fn on_lost(&self, notify: CloseDone) {
        if self.0.is_lost.get() { notify() } else { self.0.hooks.lost.set(Some(notify)) }
    }

    fn on_cut(&self, report: Rc<dyn Fn(CloseDone)>) {
        self.0.hooks.cut.replace(Some(report));
    }

    fn keep_despite_recall(&self) {
        self.0.enqueue(async |content| {
            if content.unpack().await.is_ok()
                && let Some(volume) = content.own_volume()
            {
                volume.keep_despite_recall();
            }
        });
    }

    fn expect_overwrites(&self, when: Overwrites) -> bool {
        let content = &self.0;
        let options = &self.0.shared.options;
        let is_packed = self.is_packed();
        let is_due = match when {
            _ if options.async_metadata || options.is_stateless => false,
            Overwrites::AfterSync => true,
            Overwrites::AfterOpen => is_packed,
            Overwrites::WhileOpen => is_packed && content.is_lingering.replace(true),
        };
        if is_due {
            content.enqueue_unpack();
        }
        is_due && is_packed
    }

    fn is_unleased(&self) -> bool {
        self.0.opened_as.is_some() && self.0.own_volume().is_none()
    }

    fn is_buffered(&self) -> bool {
        matches!(&*self.0.form.borrow(), Form::Buffered(buffer) if !buffer.is_empty())
    }

    fn is_packed(&self) -> bool {
        matches!(*self.0.form.borrow(), Form::Packed { .. })
    }

    fn is_emptied_by_size(&self) -> bool {
        !self.0.is_plain() && self.0.is_idle() && !self.0.wants_layers.get()
    }

    fn close(&self, done: CloseDone) {
        self.0.end(true, done);
    }

    fn release(&self, done: CloseDone) {
        self.0.end(false, done);
    }
}
