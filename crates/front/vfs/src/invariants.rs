//! Lets the simulator find the mounts that its processes create, so that it can check them after every step.

use crate::core::Core;
use std::cell::RefCell;
use std::rc::{Rc, Weak};

/// The entries of each table that one check examines. It keeps the cost of a step constant.
pub(crate) const CHECKED_MAX: usize = 8;

thread_local! {
    static NEW_MOUNTS: RefCell<Vec<Weak<Core>>> = const { RefCell::new(Vec::new()) };
}

pub(crate) fn register(core: &Rc<Core>) {
    if cairn_env_real::simulated::host().is_some() {
        NEW_MOUNTS.with_borrow_mut(|mounts| mounts.push(Rc::downgrade(core)));
    }
}

/// The mounts that simulated processes have created on this thread since the last call.
pub fn take_new_mounts() -> Vec<Weak<Core>> {
    NEW_MOUNTS.take()
}
