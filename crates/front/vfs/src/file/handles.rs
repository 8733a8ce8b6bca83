//! The open file handles of a mount, and whether each may still be used.

use crate::Errno;
use crate::core::Handle;
use crate::file::table::File;
use crate::invariants::CHECKED_MAX;
use crate::kernel::writeback::KernelInodes;
use cairn_stdx::FixedMap;
use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;

/// The open file descriptions, by handle number.
pub struct HandleTable {
    by_number: RefCell<FixedMap<u64, Rc<Handle>>>,
    next_handle: Cell<u64>,

    kernel_inodes: Rc<KernelInodes>,
}

impl HandleTable {
    pub(crate) fn new(kernel_inodes: &Rc<KernelInodes>) -> Rc<Self> {
        Rc::new(Self {
            by_number: RefCell::default(),
            next_handle: Cell::new(1),
            kernel_inodes: Rc::clone(kernel_inodes),
        })
    }

    pub(crate) fn check(&self) {
        for (number, handle) in self.all().iter().take(CHECKED_MAX) {
            let file = &handle.file;
            assert!(*number < self.next_handle.get(), "handle {number} would be issued again");
            assert!(file.is_open(), "{} does not count handle {number}", file.inode);
            assert!(!handle.writer || file.handles.writers() > 0, "F3: {} does not count a writer", file.inode);
            assert!(handle.fences.get() <= file.fences.get(), "F5: handle {number} would miss the loss of a lease");
        }
    }

    pub fn all(&self) -> Ref<'_, FixedMap<u64, Rc<Handle>>> {
        self.by_number.borrow()
    }

    pub(crate) fn remove(&self, number: u64) -> Option<Rc<Handle>> {
        self.by_number.borrow_mut().remove(&number)
    }

    /// A number for a new handle.
    pub(crate) fn next_number(&self) -> u64 {
        let number = self.next_handle.get();
        self.next_handle.set(number + 1);
        number
    }

    /// An open file by handle.
    pub(crate) fn get(&self, number: u64) -> Result<Rc<Handle>, Errno> {
        let handle = self.by_number.borrow().get(&number).cloned().ok_or(Errno::EBADF)?;
        let is_replaced = handle.generation != self.kernel_inodes.generation(handle.file.inode);
        if is_replaced { Err(Errno::ESTALE) } else { Ok(handle) }
    }

    /// Looks a handle up and marks it as used. A writer that was used under a lease that is lost gets `EIO`. An unused
    /// one continues, because it may have been opened before the loss was noticed.
    pub(crate) fn get_for_io(&self, number: u64) -> Result<Rc<Handle>, Errno> {
        let handle = self.get_unfenced(number)?;
        handle.fences.set(handle.file.fences.get());
        handle.used.set(true);
        Ok(handle)
    }

    /// As [`Self::get_for_io`], without marking the handle as used.
    pub(crate) fn get_unfenced(&self, number: u64) -> Result<Rc<Handle>, Errno> {
        let handle = self.get(number)?;
        let is_lost = handle.writer && handle.used.get() && handle.fences.get() != handle.file.fences.get();
        if is_lost || (handle.writer && handle.has_lost_locks.get()) { Err(Errno::EIO) } else { Ok(handle) }
    }

    /// Creates a handle and returns its number. `Leases::add_handle` must have counted it.
    pub(crate) fn insert(&self, file: &Rc<File>, flags: i32) -> u64 {
        let number = self.next_number();
        let writer = flags & libc::O_ACCMODE != libc::O_RDONLY;
        let direct = flags & libc::O_DIRECT != 0;
        let fences = Cell::new(file.fences.get());
        let losses = Cell::new(file.writes.told_losses());
        let opened_after = file.fences.get();
        let used = Cell::new(false);
        let opener = Cell::new(0);
        let generation = self.kernel_inodes.generation(file.inode);
        let handle = Handle {
            file: Rc::clone(file),
            writer,
            direct,
            fences,
            opened_after,
            losses,
            used,
            opener,
            generation,
            has_lost_locks: Cell::new(false),
            buffered_by: Cell::new(None),
        };
        self.insert_as(number, handle);
        number
    }

    pub(crate) fn insert_as(&self, number: u64, handle: Handle) {
        handle.file.handles.note_opened(&handle);
        self.by_number.borrow_mut().insert(number, Rc::new(handle));
    }

    /// Skips the numbers that a predecessor has issued.
    pub(crate) fn continue_from(&self, number: u64) {
        self.next_handle.set(number);
    }

    /// Records the process that opened a handle. Zero stands for an unknown one.
    pub(crate) fn set_opener(&self, handle: u64, process: u32) {
        if process != 0
            && let Ok(handle) = self.get(handle)
        {
            handle.opener.set(process);
        }
    }
}
