//! Pins open files at the metadata servers, so that they survive an unlink while this mount has no lease.

use crate::Errno;
use crate::core::Later;
use crate::file::leases::Leases;
use crate::file::table::File;
use cairn_wire::mds::{MdsError, MdsRequest};
use std::rc::Rc;

/// Most files the metadata servers are asked to keep at the same time after a session ended. The client takes only so
/// many calls at once, and other work needs some of them.
const PINS_IN_FLIGHT_MAX: usize = 256;

impl Leases {
    /// Without a lease nothing keeps a file whose last name goes, so a file open here is kept by a handle from now on.
    /// Opens that come later wait for the next lease.
    pub(super) fn pin_if_open(self: &Rc<Self>, file: &Rc<File>, then: Later) {
        if file.is_open() { self.pin(file, move |_| then()) } else { then() }
    }

    /// Has the metadata servers keep a file that is open here until it is closed, also without a name and a lease. They
    /// count how often they are asked and hear of one close only, so whoever comes meanwhile waits for the same answer.
    pub fn pin(self: &Rc<Self>, file: &Rc<File>, then: impl FnOnce(Result<(), Errno>) + 'static) {
        if file.orphan.get() && !file.handles.is_keep_pending() {
            return then(Ok(()));
        }
        if file.handles.wait_until_kept(Box::new(then)) {
            file.orphan.set(true);
            self.send_pin(file);
        }
    }

    fn send_pin(self: &Rc<Self>, file: &Rc<File>) {
        let kept = Rc::clone(file);
        let this = Rc::clone(self);
        self.mds.call(MdsRequest::OpenHandle { inode: file.inode }, move |result| {
            let answer = match result {
                // That session keeps nothing any more.
                Err(MdsError::SessionEnded(_)) if kept.is_open() => return this.send_pin(&kept),
                Err(error) => Err(this.context.errno_of(&error)),
                Ok(_) => Ok(()),
            };
            kept.orphan.set(answer.is_ok());
            let keepers = kept.handles.take_keepers();
            keepers.into_iter().for_each(|then| then(answer));
            this.drop_if_unused(&kept);
        });
    }

    /// With the session the metadata servers have forgotten which files they keep for this mount: the next one is asked
    /// for all that are open. Where they are being asked already, the answer or another call comes from the next one.
    pub fn session_ended(self: &Rc<Self>) {
        self.context.count_write_loss();
        let mut files: Vec<Rc<File>> = self.files.all().values().cloned().collect();
        files.retain(|file| !file.handles.is_keep_pending());
        files.iter().for_each(|file| file.orphan.set(false));
        files.retain(|file| file.is_open());
        *self.pin_queue.borrow_mut() = files.into();
        self.send_queued_pins();
    }

    /// Goes on with the files to keep since the session ended; each answer makes room for the next.
    fn send_queued_pins(self: &Rc<Self>) {
        // An answer may come straight back: then the loop below goes on, and not one inside it for each file.
        if self.is_sending_pins.replace(true) {
            return;
        }
        while self.pins_in_flight.get() < PINS_IN_FLIGHT_MAX {
            let next = self.pin_queue.borrow_mut().pop_front();
            let Some(file) = next else { break };
            self.pins_in_flight.set(self.pins_in_flight.get() + 1);
            let this = Rc::clone(self);
            let kept = move || {
                this.pins_in_flight.set(this.pins_in_flight.get() - 1);
                this.send_queued_pins();
            };
            self.pin_if_open(&file, Box::new(kept));
        }
        self.is_sending_pins.set(false);
    }
}
