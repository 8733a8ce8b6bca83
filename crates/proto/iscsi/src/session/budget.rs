//! The memory that the sessions of one server share.

use std::cell::Cell;
use std::rc::Rc;

/// Counts the bytes that sessions hold. Once it is used up, each session is limited to one command at a time. Clones
/// share the count.
#[derive(Clone, Debug)]
pub struct Budget {
    size: usize,
    used: Rc<Cell<usize>>,
}

impl Budget {
    /// A budget of `size` bytes.
    pub fn new(size: usize) -> Self {
        Self { size, used: Rc::default() }
    }

    /// How many bytes are held now.
    pub fn used(&self) -> usize {
        self.used.get()
    }
}

/// One session's part of the budget.
pub(super) struct Charge {
    budget: Budget,
    size: usize,
}

impl Charge {
    pub fn new(budget: Budget) -> Self {
        Self { budget, size: 0 }
    }

    pub fn set(&mut self, size: usize) {
        self.budget.used.set(self.budget.used() - self.size + size);
        self.size = size;
    }

    pub fn fits(&self, more: usize) -> bool {
        self.budget.used() + more <= self.budget.size
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}
