//! A block device that outlasts the loss of its lease: requests wait until it resumes on a new open of the volume.
//!
//! Writes that were acknowledged but not flushed may be lost with a lease, and the kernel would never learn of it. So
//! they are kept until a flush covers them, and written again before anything else.

use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp, BlockResult};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

/// A flush starts in the background when the kept writes take so many bytes.
const UNFLUSHED_SIZE_MAX: usize = 32 << 20;
/// What a kept operation is taken to cost besides its data, in bytes.
const OPERATION_SIZE: usize = 1024;

enum State {
    Serving(Rc<dyn BlockDevice>),
    Waiting(Vec<(BlockOp, BlockDone)>),
    Failed,
}

/// The changes that no flush has covered, in the order of their completion.
#[derive(Default)]
struct Unflushed {
    operations: VecDeque<BlockOp>,
    /// The number of earlier operations, which were flushed.
    flushed_count: usize,
    size: usize,
}

impl Unflushed {
    fn size_of(operation: &BlockOp) -> usize {
        OPERATION_SIZE + if let BlockOp::Write { data, .. } = operation { data.len() } else { 0 }
    }

    fn end(&self) -> usize {
        self.flushed_count + self.operations.len()
    }

    fn push(&mut self, operation: BlockOp) {
        self.size += Self::size_of(&operation);
        self.operations.push_back(operation);
    }

    fn forget_before(&mut self, end: usize) {
        while self.flushed_count < end
            && let Some(operation) = self.operations.pop_front()
        {
            self.flushed_count += 1;
            self.size -= Self::size_of(&operation);
        }
    }
}

struct Inner {
    state: RefCell<State>,
    /// Counts the losses of the lease.
    generation: Cell<u64>,
    size: Cell<u64>,
    read_only: bool,
    unflushed: RefCell<Unflushed>,
    is_flushing: Cell<bool>,
    /// The error of a background flush, which the next flush of the kernel must report.
    flush_error: RefCell<Option<BlockError>>,
}

/// Clones are handles to the same device.
#[derive(Clone)]
pub(super) struct Resumable(Rc<Inner>);

impl Resumable {
    pub(super) fn new(device: Rc<dyn BlockDevice>) -> Self {
        Self(Rc::new(Inner {
            generation: Cell::new(0),
            size: Cell::new(device.size()),
            read_only: device.read_only(),
            state: RefCell::new(State::Serving(device)),
            unflushed: RefCell::default(),
            is_flushing: Cell::new(false),
            flush_error: RefCell::default(),
        }))
    }

    /// Makes requests wait, including those in progress. Call it before any of them fails for the loss.
    pub(super) fn suspend(&self) {
        self.0.generation.set(self.0.generation.get() + 1);
        self.0.state.replace(State::Waiting(Vec::new()));
    }

    /// Repeats the unflushed writes on `device`, and then goes on with it. After an error the requests still wait.
    pub(super) async fn resume(&self, device: Rc<dyn BlockDevice>) -> Result<(), BlockError> {
        let operations = self.0.unflushed.borrow().operations.clone();
        for operation in operations {
            let (sender, outcome) = tokio::sync::oneshot::channel();
            device.submit(operation, Box::new(move |result: BlockResult| drop(sender.send(result.map(drop)))));
            outcome.await.map_err(|_| BlockError::Closed)??;
        }
        self.enter(State::Serving(device));
        Ok(())
    }

    /// Fails the requests that wait, and all later ones.
    pub(super) fn fail(&self) {
        self.enter(State::Failed);
    }

    fn enter(&self, state: State) {
        if let State::Waiting(waiting) = self.0.state.replace(state) {
            waiting.into_iter().for_each(|(operation, done)| self.submit(operation, done));
        }
    }

    /// Notes a success. `end` is where the unflushed writes ended when the operation began.
    fn completed(&self, operation: BlockOp, end: usize) {
        match operation {
            BlockOp::Flush => self.0.unflushed.borrow_mut().forget_before(end),
            // A durable write is kept too, because it may cover an earlier one that is not.
            BlockOp::Write { .. } | BlockOp::Discard { .. } | BlockOp::WriteZeroes { .. } => {
                self.0.unflushed.borrow_mut().push(operation);
                let size = self.0.unflushed.borrow().size;
                if size > UNFLUSHED_SIZE_MAX && !self.0.is_flushing.replace(true) {
                    let inner = Rc::clone(&self.0);
                    let done = move |result: BlockResult| {
                        inner.is_flushing.set(false);
                        if let Err(error) = result {
                            inner.flush_error.replace(Some(error));
                        }
                    };
                    self.submit(BlockOp::Flush, Box::new(done));
                }
            }
            // NBD has no other command that changes data.
            _ => {}
        }
    }
}

impl BlockDevice for Resumable {
    fn size(&self) -> u64 {
        if let State::Serving(device) = &*self.0.state.borrow() {
            self.0.size.set(device.size());
        }
        self.0.size.get()
    }

    fn read_only(&self) -> bool {
        self.0.read_only
    }

    fn submit(&self, operation: BlockOp, done: BlockDone) {
        let device = match &mut *self.0.state.borrow_mut() {
            State::Serving(device) => Some(Rc::clone(device)),
            State::Waiting(waiting) => return waiting.push((operation, done)),
            State::Failed => None,
        };
        let Some(device) = device else { return done(Err(BlockError::Fenced)) };
        let (this, copy) = (self.clone(), operation.clone());
        let (generation, end) = (self.0.generation.get(), self.0.unflushed.borrow().end());
        let done = move |result: BlockResult| {
            if this.0.generation.get() != generation {
                return this.submit(copy, done);
            }
            let earlier = if matches!(copy, BlockOp::Flush) { this.0.flush_error.take() } else { None };
            if result.is_ok() {
                this.completed(copy, end);
            }
            done(earlier.map_or(result, Err));
        };
        device.submit(operation, Box::new(done));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_env::block::BlockReply;
    use futures::FutureExt;

    /// Records its operations, and completes them at once unless it stalls.
    #[derive(Default)]
    struct Recorder {
        offsets: RefCell<Vec<Option<u64>>>,
        stalls: Cell<bool>,
        stalled: RefCell<Vec<BlockDone>>,
    }

    impl BlockDevice for Recorder {
        fn size(&self) -> u64 {
            1 << 30
        }

        fn read_only(&self) -> bool {
            false
        }

        fn submit(&self, operation: BlockOp, done: BlockDone) {
            let offset = if let BlockOp::Discard { offset, .. } = operation { Some(offset) } else { None };
            self.offsets.borrow_mut().push(offset);
            if self.stalls.get() { self.stalled.borrow_mut().push(done) } else { done(Ok(BlockReply::Done)) }
        }
    }

    /// Submits a change at an offset, or a flush. The result tells whether it has succeeded.
    fn submit(device: &Resumable, offset: Option<u64>) -> Rc<Cell<Option<bool>>> {
        let outcome = Rc::new(Cell::new(None));
        let set = Rc::clone(&outcome);
        let operation = offset.map_or(BlockOp::Flush, |offset| BlockOp::Discard { offset, len: 1 });
        device.submit(operation, Box::new(move |result: BlockResult| set.set(Some(result.is_ok()))));
        outcome
    }

    #[test]
    fn unflushed_writes_are_repeated_before_the_requests_that_waited() {
        let [old, new] = [(); 2].map(|()| Rc::new(Recorder::default()));
        let device = Resumable::new(old.clone());
        submit(&device, Some(1));
        old.stalls.set(true);
        submit(&device, None);
        old.stalls.set(false);
        submit(&device, Some(2));
        old.stalled.take().into_iter().for_each(|flush| flush(Ok(BlockReply::Done)));
        old.stalls.set(true);
        let interrupted = submit(&device, Some(3));
        device.suspend();
        old.stalled.take().into_iter().for_each(|done| done(Err(BlockError::Fenced)));
        let later = submit(&device, Some(4));
        assert_eq!((interrupted.get(), later.get()), (None, None));
        assert_eq!(device.resume(new.clone()).now_or_never(), Some(Ok(())));
        assert_eq!(*new.offsets.borrow(), [Some(2), Some(3), Some(4)]);
        assert_eq!((interrupted.get(), later.get()), (Some(true), Some(true)));

        device.suspend();
        let waiting = submit(&device, Some(5));
        device.fail();
        assert_eq!((waiting.get(), submit(&device, None).get()), (Some(false), Some(false)));
    }

    #[test]
    fn the_kept_writes_are_bounded_by_flushes() {
        let recorder = Rc::new(Recorder::default());
        let device = Resumable::new(recorder.clone());
        (0..=UNFLUSHED_SIZE_MAX / OPERATION_SIZE).for_each(|_| drop(submit(&device, Some(0))));
        assert_eq!((recorder.offsets.borrow().last(), device.0.unflushed.borrow().size), (Some(&None), 0));
    }
}
