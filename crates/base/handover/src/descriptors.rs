//! The open files that go with a state.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

/// Descriptors that a state names by index. They stay open until the last clone is dropped.
#[derive(Clone, Debug, Default)]
pub struct Descriptors(pub(crate) Vec<Arc<OwnedFd>>);

impl Descriptors {
    /// Adds a duplicate, and returns its index.
    pub fn add(&mut self, descriptor: BorrowedFd<'_>) -> io::Result<usize> {
        Ok(self.push(descriptor.try_clone_to_owned()?))
    }

    /// Adds the descriptor itself, and returns its index.
    pub fn push(&mut self, descriptor: OwnedFd) -> usize {
        self.0.push(Arc::new(descriptor));
        self.0.len() - 1
    }

    /// Returns a duplicate of the descriptor with this index.
    pub fn get(&self, index: usize) -> io::Result<OwnedFd> {
        self.0.get(index).ok_or_else(|| io::Error::other(format!("descriptor {index} was not passed")))?.try_clone()
    }
}
