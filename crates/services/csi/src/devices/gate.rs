//! What stands between a kernel device and its volume, so that the device outlives both the volume and this process.

use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// The requests that are left to the next process. Dropping one could answer it with an error.
#[derive(Default)]
struct Held {
    is_holding: Cell<bool>,
    requests: RefCell<Vec<BlockDone>>,
}

/// Passes requests to a volume. Without one it fails them.
pub(super) struct Gate {
    volume: RefCell<Option<Rc<dyn BlockDevice>>>,
    /// In bytes. It counts only without a volume.
    size: Cell<u64>,
    read_only: bool,
    held: Rc<Held>,
}

impl Gate {
    pub(super) fn new(volume: Option<Rc<dyn BlockDevice>>, size: u64, read_only: bool) -> Rc<Self> {
        Rc::new(Self { volume: RefCell::new(volume), size: Cell::new(size), read_only, held: Rc::default() })
    }

    /// Fails all later requests.
    pub(super) fn fail(&self) {
        self.size.set(self.size());
        self.volume.take();
    }

    /// Answers no request from now on, so that the kernel gives it to the next process.
    pub(super) fn hold(&self) {
        self.held.is_holding.set(true);
        self.fail();
    }
}

impl BlockDevice for Gate {
    fn size(&self) -> u64 {
        self.volume.borrow().as_ref().map_or(self.size.get(), |volume| volume.size())
    }

    fn read_only(&self) -> bool {
        self.read_only
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        let held = Rc::clone(&self.held);
        let volume = self.volume.borrow().clone();
        let finish =
            move |result| if held.is_holding.get() { held.requests.borrow_mut().push(done) } else { done(result) };
        match volume {
            Some(volume) => volume.submit(op, Box::new(finish)),
            None => finish(Err(BlockError::Fenced)),
        }
    }
}
