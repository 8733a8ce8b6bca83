//! A cache of what was read from a target.

use crate::Result;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use tokio::sync::OnceCell;

/// The values that were used last. Concurrent readers of one value share its load.
pub(crate) struct Cache<K, T> {
    entries: RefCell<VecDeque<(K, Slot<T>)>>,
    count_max: usize,
}

type Slot<T> = Rc<OnceCell<Rc<T>>>;

impl<K: PartialEq, T> Cache<K, T> {
    pub fn new(count_max: usize) -> Self {
        Self { entries: RefCell::default(), count_max }
    }

    fn slot(&self, key: K) -> Slot<T> {
        let mut entries = self.entries.borrow_mut();
        let known = entries.iter().position(|it| it.0 == key).and_then(|index| entries.remove(index));
        let slot = known.map(|it| it.1).unwrap_or_default();
        entries.push_front((key, Rc::clone(&slot)));
        entries.truncate(self.count_max);
        slot
    }

    pub async fn get(&self, key: K, load: impl Future<Output = Result<T>>) -> Result<Rc<T>> {
        self.slot(key).get_or_try_init(|| async { load.await.map(Rc::new) }).await.cloned()
    }
}
