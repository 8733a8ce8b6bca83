//! The tasks of an event loop. A wake-up on the loop's own thread takes no lock and no system call.

use cairn_stdx::Slab;
use futures::future::LocalBoxFuture;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Wake, Waker};

/// Tasks that run before the loop looks for events again.
const POLLS_MAX: usize = 256;
/// Stands for all of tokio's tasks. A [`Slab`] has no such key.
const RUNTIME_KEY: u64 = 0;

struct Task {
    key: u64,
    future: RefCell<LocalBoxFuture<'static, ()>>,
    waker: Waker,
    is_woken: Cell<bool>,
}

/// What other threads use to wake a task.
struct Mailbox {
    keys: Mutex<Vec<u64>>,
    doorbell: mio::Waker,
}

struct TaskWaker {
    key: u64,
    mailbox: Arc<Mailbox>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let is_woken_here = super::with_current(|event_loop| {
            let is_own = Arc::ptr_eq(&event_loop.tasks.mailbox, &self.mailbox);
            if is_own {
                event_loop.tasks.wake(self.key);
            }
            is_own
        });
        if is_woken_here != Some(true) {
            self.mailbox.post(self.key);
        }
    }
}

impl Mailbox {
    #[cold]
    fn post(&self, key: u64) {
        let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        let is_first = keys.is_empty();
        if !keys.contains(&key) {
            keys.push(key);
        }
        drop(keys);
        if is_first {
            self.doorbell.wake().expect("an eventfd takes a write");
        }
    }
}

pub(super) struct Tasks {
    all: RefCell<Slab<Rc<Task>>>,
    woken: RefCell<VecDeque<Rc<Task>>>,
    /// They are woken after the next look for events.
    deferred: RefCell<Vec<Waker>>,
    mailbox: Arc<Mailbox>,
    runtime_waker: Waker,
    is_runtime_woken: Cell<bool>,
    /// Wakes the loop itself while the thread is in tokio.
    driver: Cell<Option<Waker>>,
}

fn waker_of(key: u64, mailbox: &Arc<Mailbox>) -> Waker {
    Arc::new(TaskWaker { key, mailbox: Arc::clone(mailbox) }).into()
}

impl Tasks {
    pub fn new(doorbell: mio::Waker) -> Self {
        let mailbox = Arc::new(Mailbox { keys: Mutex::default(), doorbell });
        Self {
            all: RefCell::default(),
            woken: RefCell::default(),
            deferred: RefCell::default(),
            runtime_waker: waker_of(RUNTIME_KEY, &mailbox),
            // tokio's tasks have yet to see that waker.
            is_runtime_woken: Cell::new(true),
            driver: Cell::new(None),
            mailbox,
        }
    }

    pub fn spawn(&self, future: LocalBoxFuture<'static, ()>) {
        let key = self.all.borrow_mut().reserve();
        let waker = waker_of(key, &self.mailbox);
        let task = Task { key, future: RefCell::new(future), waker, is_woken: Cell::new(false) };
        self.all.borrow_mut().fill(key, Rc::new(task));
        self.wake(key);
    }

    #[inline]
    fn wake(&self, key: u64) {
        if key == RUNTIME_KEY {
            self.is_runtime_woken.set(true);
        } else if let Some(task) = self.all.borrow().get(key)
            && !task.is_woken.replace(true)
        {
            self.woken.borrow_mut().push_back(Rc::clone(task));
        }
        self.wake_driver();
    }

    fn wake_driver(&self) {
        if let Some(driver) = self.driver.take() {
            driver.wake();
        }
    }

    pub fn defer(&self, waker: &Waker) {
        self.deferred.borrow_mut().push(waker.clone());
        self.wake_driver();
    }

    pub fn wake_deferred(&self) {
        if self.has_deferred() {
            self.deferred.borrow_mut().drain(..).for_each(Waker::wake);
        }
    }

    pub fn take_remote_wakes(&self) {
        let keys = std::mem::take(&mut *self.mailbox.keys.lock().unwrap_or_else(PoisonError::into_inner));
        keys.into_iter().for_each(|key| self.wake(key));
    }

    pub fn has_deferred(&self) -> bool {
        !self.deferred.borrow().is_empty()
    }

    pub fn has_work(&self) -> bool {
        self.has_deferred() || !self.woken.borrow().is_empty()
    }

    pub fn is_runtime_woken(&self) -> bool {
        self.is_runtime_woken.get()
    }

    /// The waker with which to poll tokio's tasks, if one of them was woken.
    pub fn take_runtime_wake(&self) -> Option<&Waker> {
        self.is_runtime_woken.take().then_some(&self.runtime_waker)
    }

    pub fn begin_running(&self) {
        self.driver.take();
    }

    pub fn end_running(&self, driver: &Waker) {
        self.driver.set(Some(driver.clone()));
    }

    pub fn run_woken(&self) {
        for _ in 0..POLLS_MAX {
            let Some(task) = self.woken.borrow_mut().pop_front() else { return };
            task.is_woken.set(false);
            if task.future.borrow_mut().as_mut().poll(&mut Context::from_waker(&task.waker)).is_ready() {
                self.all.borrow_mut().remove(task.key);
                if task.is_woken.get() {
                    self.woken.borrow_mut().retain(|other| other.key != task.key);
                }
            }
        }
    }

    pub fn end_all(&self) {
        // A task may spawn another when it is dropped.
        while !self.all.borrow().is_empty() {
            let ended = (self.all.take(), self.woken.take());
            drop(ended);
        }
    }
}
