//! A descriptor whose readiness the thread's event loop reports, or else tokio.

#![allow(unsafe_code, reason = "tokio cannot know that a descriptor stays open")]

use super::sources::Source;
use super::{current, with_current};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::task::{Context, Poll};
use tokio::io::Interest;
use tokio::io::unix::{AsyncFd, AsyncFdReadyGuard};

/// Watches one direction of a descriptor. One task at a time waits for it, on the thread that has created the watch.
pub struct Watch<T: AsFd> {
    /// It is declared before `io`, so it is dropped first.
    registration: Registration,
    io: T,
}

enum Registration {
    Runtime(AsyncFd<RawFd>, Interest),
    Loop(LoopKey),
}

struct LoopKey {
    loop_id: u64,
    key: u64,
    fd: RawFd,
}

/// A descriptor was ready. It stays so until this is [cleared](Readiness::clear).
pub struct Readiness<'a>(Origin<'a>);

enum Origin<'a> {
    Runtime(AsyncFdReadyGuard<'a, RawFd>),
    Loop(&'a LoopKey),
}

impl<T: AsFd> Watch<T> {
    /// Watches `io` for something to read.
    ///
    /// # Errors
    /// When epoll refuses the descriptor.
    pub fn readable(io: T) -> io::Result<Self> {
        Self::new(io, Interest::READABLE, mio::Interest::READABLE)
    }

    /// Watches `io` for room to write.
    ///
    /// # Errors
    /// When epoll refuses the descriptor.
    pub fn writable(io: T) -> io::Result<Self> {
        Self::new(io, Interest::WRITABLE, mio::Interest::WRITABLE)
    }

    fn new(io: T, interest: Interest, loop_interest: mio::Interest) -> io::Result<Self> {
        let fd = io.as_fd().as_raw_fd();
        let registration = match current() {
            Some(event_loop) => {
                let key = event_loop.sources.add(fd, loop_interest)?;
                Registration::Loop(LoopKey { loop_id: event_loop.id, key, fd })
            }
            // SAFETY: `io` keeps the descriptor open, is never lent for a change, and is dropped after the `AsyncFd`.
            None => Registration::Runtime(unsafe { AsyncFd::register_with_interest(fd, interest) }?, interest),
        };
        Ok(Self { registration, io })
    }

    /// What is being watched.
    pub fn get_ref(&self) -> &T {
        &self.io
    }

    /// Wakes the task when the descriptor becomes ready, unless it is.
    #[inline]
    pub fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<Readiness<'_>>> {
        match &self.registration {
            Registration::Runtime(watched, interest) => {
                let ready =
                    if interest.is_readable() { watched.poll_read_ready(cx) } else { watched.poll_write_ready(cx) };
                ready.map_ok(|guard| Readiness(Origin::Runtime(guard)))
            }
            Registration::Loop(key) => {
                let is_ready = key.with(|source| {
                    if !source.is_ready {
                        source.is_awaited = true;
                        source.waker.clone_from(cx.waker());
                    }
                    source.is_ready
                });
                match is_ready {
                    Some(true) => Poll::Ready(Ok(Readiness(Origin::Loop(key)))),
                    Some(false) => Poll::Pending,
                    None => Poll::Ready(Err(loop_ended())),
                }
            }
        }
    }

    /// Waits until the descriptor is ready.
    ///
    /// # Errors
    /// When the runtime is ending.
    pub async fn ready(&self) -> io::Result<Readiness<'_>> {
        poll_fn(|cx| self.poll_ready(cx)).await
    }

    /// Calls `attempt` if the descriptor is ready. [`io::ErrorKind::WouldBlock`] from it clears the readiness.
    ///
    /// # Errors
    /// Those of `attempt`, or `WouldBlock` if the descriptor is not ready.
    pub fn try_io<R>(&self, attempt: impl FnOnce(&T) -> io::Result<R>) -> io::Result<R> {
        let key = match &self.registration {
            Registration::Runtime(watched, interest) => return watched.try_io(*interest, |_| attempt(&self.io)),
            Registration::Loop(key) => key,
        };
        if !key.with(|source| source.is_ready).ok_or_else(loop_ended)? {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        attempt(&self.io).inspect_err(|error| {
            if error.kind() == io::ErrorKind::WouldBlock {
                Readiness(Origin::Loop(key)).clear();
            }
        })
    }
}

#[cold]
fn loop_ended() -> io::Error {
    io::Error::other("the event loop of this descriptor has ended")
}

impl Readiness<'_> {
    /// Notes that the descriptor has nothing more, or no more room. One that is closed stays ready.
    #[inline]
    pub fn clear(self) {
        match self.0 {
            Origin::Runtime(mut guard) => guard.clear_ready(),
            Origin::Loop(key) => _ = key.with(|source| source.is_ready = source.is_closed),
        }
    }

    /// True when nothing more will arrive.
    pub fn is_closed(&self) -> bool {
        match &self.0 {
            Origin::Runtime(guard) => guard.ready().is_read_closed(),
            Origin::Loop(key) => key.with(|source| source.is_closed).unwrap_or(true),
        }
    }
}

impl LoopKey {
    #[inline]
    fn with<R>(&self, work: impl FnOnce(&mut Source) -> R) -> Option<R> {
        with_current(|event_loop| (event_loop.id == self.loop_id).then(|| event_loop.sources.with(self.key, work)))?
    }
}

impl Drop for LoopKey {
    fn drop(&mut self) {
        if let Some(event_loop) = current().filter(|event_loop| event_loop.id == self.loop_id) {
            event_loop.sources.remove(self.key, self.fd);
        }
    }
}
