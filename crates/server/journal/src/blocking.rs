//! Drives a journal over devices that complete each request at once: for tools that work on a stopped server.

use crate::{Config, Device, Journal, JournalError, Output};
use cairn_env::{DiskDone, DiskRequest};

/// An open journal whose devices are reached through a function.
pub struct Blocking<F> {
    journal: Journal,
    devices: F,
    out: Output,
}

impl<F: FnMut(Device, DiskRequest) -> DiskDone> Blocking<F> {
    /// Opens the journal.
    ///
    /// # Errors
    /// Why it cannot be opened.
    pub fn open(config: Config, devices: F) -> Result<Self, JournalError> {
        let mut out = Output::default();
        let mut opened = Self { journal: Journal::open(config, &mut out), devices, out };
        opened.settle().map(|()| opened)
    }

    /// Carries out one request.
    ///
    /// # Panics
    /// If a write finds the log full and [`Config::writes_back`] is off.
    pub fn run(&mut self, request: DiskRequest) -> DiskDone {
        self.journal.submit(request, &mut self.out);
        // A journal that stops fails the request.
        let _ = self.settle();
        self.out.done.pop().expect("nothing is in flight, so the request has ended")
    }

    /// Copies everything to the main disk, which can then be used without the journal.
    ///
    /// # Errors
    /// Why the journal has stopped.
    ///
    /// # Panics
    /// If [`Config::writes_back`] is off.
    pub fn drain(&mut self) -> Result<(), JournalError> {
        self.journal.write_back(&mut self.out);
        self.settle()?;
        assert_eq!(self.journal.used_bytes(), 0, "the journal is not empty after write-back");
        Ok(())
    }

    fn settle(&mut self) -> Result<(), JournalError> {
        while !self.out.disk.is_empty() {
            for (device, request) in std::mem::take(&mut self.out.disk) {
                let done = (self.devices)(device, request);
                self.journal.disk_done(done, &mut self.out);
            }
        }
        self.journal.failure().cloned().map_or(Ok(()), Err)
    }
}
