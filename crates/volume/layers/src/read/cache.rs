//! A bounded cache whose entries are loaded once, however many tasks want them.

use crate::Error;
use cairn_stdx::FixedMap;
use futures::lock::Mutex;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

pub(crate) struct Cache<V> {
    ready: RefCell<FixedMap<u64, Rc<V>>>,
    /// Keys and their costs, oldest first.
    order: RefCell<VecDeque<(u64, usize)>>,
    loading: RefCell<FixedMap<u64, Rc<Mutex<()>>>>,
    cost: Cell<usize>,
    cost_max: usize,
}

impl<V> Cache<V> {
    pub(crate) fn new(cost_max: usize) -> Self {
        Self {
            ready: RefCell::default(),
            order: RefCell::default(),
            loading: RefCell::default(),
            cost: Cell::new(0),
            cost_max,
        }
    }

    fn cached(&self, key: u64) -> Option<Rc<V>> {
        self.ready.borrow().get(&key).cloned()
    }

    /// Forgets an entry that is out of date.
    pub(crate) fn remove(&self, key: u64) {
        let mut order = self.order.borrow_mut();
        if self.ready.borrow_mut().remove(&key).is_some()
            && let Some((_, freed)) = order.iter().position(|(other, _)| *other == key).and_then(|at| order.remove(at))
        {
            self.cost.set(self.cost.get() - freed);
        }
    }

    /// The entry of `key`; `load` returns it with its cost.
    pub(crate) async fn get(
        &self,
        key: u64,
        load: impl AsyncFnOnce() -> Result<(V, usize), Error>,
    ) -> Result<Rc<V>, Error> {
        if let Some(value) = self.cached(key) {
            return Ok(value);
        }
        let lock = Rc::clone(self.loading.borrow_mut().entry(key).or_default());
        let _guard = lock.lock().await;
        if let Some(value) = self.cached(key) {
            return Ok(value);
        }
        // Boxed, so that the future of a hit stays small.
        let loaded = Box::pin(load()).await;
        self.loading.borrow_mut().remove(&key);
        let (value, cost) = loaded?;
        let mut ready = self.ready.borrow_mut();
        let mut order = self.order.borrow_mut();
        self.cost.set(self.cost.get() + cost);
        while let Some((oldest, freed)) = order.pop_front_if(|_| self.cost.get() > self.cost_max) {
            ready.remove(&oldest);
            self.cost.set(self.cost.get() - freed);
        }
        order.push_back((key, cost));
        Ok(Rc::clone(ready.entry(key).or_insert(Rc::new(value))))
    }
}
