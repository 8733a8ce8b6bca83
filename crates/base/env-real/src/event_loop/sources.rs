//! The descriptors of an event loop, in an epoll instance that tokio watches as a whole.

#![allow(unsafe_code, reason = "tokio cannot know that a descriptor stays open")]

use cairn_stdx::Slab;
use cairn_types::Duration;
use mio::unix::SourceFd;
use mio::{Events, Token};
use std::cell::RefCell;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::task::{Context, Poll, Waker};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

const EVENTS_MAX: usize = 256;
/// A [`Slab`] has no such key.
const DOORBELL: Token = Token(0);

/// epoll reports only edges, so each descriptor remembers the last one.
pub(super) struct Source {
    pub is_ready: bool,
    /// The other end is gone, which no further edge will report.
    pub is_closed: bool,
    /// Its task has found it not ready.
    pub is_awaited: bool,
    pub waker: Waker,
}

pub(super) struct Sources {
    /// It is declared before `epoll`, so it is dropped first.
    watched: AsyncFd<RawFd>,
    epoll: RefCell<mio::Poll>,
    events: RefCell<Events>,
    table: RefCell<Slab<Source>>,
}

impl Sources {
    /// Also returns the doorbell, with which another thread ends a wait.
    pub fn new() -> io::Result<(Self, mio::Waker)> {
        let epoll = mio::Poll::new()?;
        let doorbell = mio::Waker::new(epoll.registry(), DOORBELL)?;
        // SAFETY: `epoll` owns the descriptor, and is dropped after `watched`.
        let watched = unsafe { AsyncFd::register_with_interest(epoll.as_raw_fd(), Interest::READABLE) }?;
        let events = RefCell::new(Events::with_capacity(EVENTS_MAX));
        Ok((Self { watched, epoll: RefCell::new(epoll), events, table: RefCell::default() }, doorbell))
    }

    pub fn add(&self, fd: RawFd, interest: mio::Interest) -> io::Result<u64> {
        let source = Source { is_ready: false, is_closed: false, is_awaited: false, waker: Waker::noop().clone() };
        let key = self.table.borrow_mut().insert(source);
        let added = self.epoll.borrow().registry().register(&mut SourceFd(&fd), Token(key as usize), interest);
        added.inspect_err(|_| drop(self.table.borrow_mut().remove(key))).map(|()| key)
    }

    pub fn remove(&self, key: u64, fd: RawFd) {
        // An event that still arrives names no source.
        let _ = self.epoll.borrow().registry().deregister(&mut SourceFd(&fd));
        self.table.borrow_mut().remove(key);
    }

    #[inline]
    pub fn with<R>(&self, key: u64, work: impl FnOnce(&mut Source) -> R) -> R {
        work(self.table.borrow_mut().get_mut(key).expect("a source is removed with its watch"))
    }

    /// True if tokio has seen an event. It wakes `cx` at the next one.
    pub fn take_readiness(&self, cx: &mut Context<'_>) -> bool {
        let mut is_ready = false;
        while let Poll::Ready(Ok(mut guard)) = self.watched.poll_read_ready(cx) {
            guard.clear_ready();
            is_ready = true;
        }
        is_ready
    }

    /// Waits for events, and wakes the tasks that await them. True if the doorbell has rung.
    pub fn wait(&self, mut timeout: Duration) -> bool {
        let events = &mut *self.events.borrow_mut();
        let mut is_rung = false;
        loop {
            match self.epoll.borrow_mut().poll(events, Some(timeout)) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                    timeout = Duration::ZERO;
                    continue;
                }
                Err(error) => panic!("wait for events: {error}"),
            }
            let table = &mut *self.table.borrow_mut();
            let mut count = 0;
            for event in &*events {
                count += 1;
                let Some(source) = table.get_mut(event.token().0 as u64) else {
                    is_rung |= event.token() == DOORBELL;
                    continue;
                };
                source.is_ready = true;
                source.is_closed |= event.is_read_closed();
                if std::mem::take(&mut source.is_awaited) {
                    source.waker.wake_by_ref();
                }
            }
            if count < EVENTS_MAX {
                return is_rung;
            }
            timeout = Duration::ZERO;
        }
    }
}
