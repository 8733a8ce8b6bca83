//! Pins open files at the metadata servers, so that they survive an unlink while this mount has no lease.

use crate::Errno;
use crate::core::Later;
use crate::file::leases::Leases;
use crate::file::table::File;
use cairn_wire::mds::{MdsError, MdsRequest};
use std::rc::Rc;

/// The client limits its concurrent calls, and other work needs some of them.
const PINS_IN_FLIGHT_MAX: usize = 256;

impl Leases {
    /// Without a lease, an unlink would delete the file, so an open file is pinned first. Later opens wait for the next
    /// lease.
    pub(super) fn pin_if_open(self: &Rc<Self>, file: &Rc<File>, then: Later) {
        if file.is_open() { self.pin(file, move |_| then()) } else { then() }
    }

    /// Makes the metadata servers keep the file until it is closed, even without a name or a lease. They count pins and
    /// get only one close, so concurrent callers share one request.
    pub fn pin(self: &Rc<Self>, file: &Rc<File>, then: impl FnOnce(Result<(), Errno>) + 'static) {
        if file.orphan.get() && !file.handles.is_pin_pending() {
            return then(Ok(()));
        }
        if file.handles.wait_until_pinned(Box::new(then)) {
            file.orphan.set(true);
            self.send_pin(file);
        }
    }

    fn send_pin(self: &Rc<Self>, file: &Rc<File>) {
        let pinned = Rc::clone(file);
        let this = Rc::clone(self);
        self.mds.call(MdsRequest::OpenHandle { inode: file.inode }, move |result| {
            let answer = match result {
                // Pins end with their session.
                Err(MdsError::SessionEnded(_)) if pinned.is_open() => return this.send_pin(&pinned),
                Err(error) => Err(this.context.errno_of(&error)),
                Ok(_) => Ok(()),
            };
            pinned.orphan.set(answer.is_ok());
            let pin_waiters = pinned.handles.take_pin_waiters();
            for then in pin_waiters {
                then(answer);
            }
            this.drop_if_unused(&pinned);
        });
    }

    /// All pins have ended with the session, so the open files are pinned again. A pin in flight is retried by itself.
    pub fn session_ended(self: &Rc<Self>) {
        self.context.count_write_loss();
        let mut files: Vec<Rc<File>> = self.files.all().values().cloned().collect();
        files.retain(|file| !file.handles.is_pin_pending());
        files.iter().for_each(|file| file.orphan.set(false));
        files.retain(|file| file.is_open());
        *self.pin_queue.borrow_mut() = files.into();
        self.send_queued_pins();
    }

    /// Pins an open file in the background.
    pub fn queue_pin(self: &Rc<Self>, file: &Rc<File>) {
        self.pin_queue.borrow_mut().push_back(Rc::clone(file));
        self.send_queued_pins();
    }

    /// Sends queued pins, up to the limit. Each reply lets another one start.
    fn send_queued_pins(self: &Rc<Self>) {
        // A reply may arrive synchronously. The loop below then continues, instead of recursing for each file.
        if self.is_sending_pins.replace(true) {
            return;
        }
        while self.pins_in_flight.get() < PINS_IN_FLIGHT_MAX {
            let next = self.pin_queue.borrow_mut().pop_front();
            let Some(file) = next else { break };
            self.pins_in_flight.set(self.pins_in_flight.get() + 1);
            let this = Rc::clone(self);
            let pinned = move || {
                this.pins_in_flight.set(this.pins_in_flight.get() - 1);
                this.send_queued_pins();
            };
            self.pin_if_open(&file, Box::new(pinned));
        }
        self.is_sending_pins.set(false);
    }
}
