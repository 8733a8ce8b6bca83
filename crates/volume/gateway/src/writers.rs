//! Keeps new initiators from writing to a primary that a forced failover has replaced.

use crate::Nexus;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

/// Most initiators that are remembered for a volume. Further ones count as new.
const WRITERS_MAX: usize = 1024;

/// The initiators that have written to a volume through this gateway.
#[derive(Default)]
pub(crate) struct Writers {
    /// Another cluster has taken the volume over.
    pub is_superseded: Cell<bool>,
    known: RefCell<BTreeSet<Nexus>>,
    /// Saves the search for all but the first write of a run.
    last: RefCell<Option<Rc<Nexus>>>,
}

impl Writers {
    /// Whether the initiator may write, which it is about to.
    pub fn admits(&self, nexus: &Rc<Nexus>) -> bool {
        let mut last = self.last.borrow_mut();
        if last.as_ref().is_some_and(|last| Rc::ptr_eq(last, nexus)) {
            return true;
        }
        let mut known = self.known.borrow_mut();
        if !known.contains(nexus) {
            if self.is_superseded.get() {
                return false;
            }
            if known.len() < WRITERS_MAX {
                known.insert(Nexus::clone(nexus));
            }
        }
        *last = Some(Rc::clone(nexus));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_those_that_have_written_go_on_after_a_takeover() {
        let nexus = |name: &str| Rc::new(Nexus { initiator: name.to_owned(), port: 1 });
        let writers = Writers::default();
        assert!(writers.admits(&nexus("a")) && writers.admits(&nexus("b")));
        writers.is_superseded.set(true);
        assert_eq!(["a", "c", "b", "c"].map(|name| writers.admits(&nexus(name))), [true, false, true, false]);
        writers.is_superseded.set(false);
        assert!(writers.admits(&nexus("c")));
    }
}
