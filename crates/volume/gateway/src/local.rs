//! A unit over any block device of this thread, with one path and reservations in memory. The tests and fuzz targets
//! of the protocols use it.

use crate::reservations::{Command, Refusal, Reservations};
use crate::unit::{Watchers, is_write};
use crate::{Abort, Nexus, Notice, Unit, UnitDone, UnitError, Watcher};
use cairn_env::block::{BlockDevice, BlockOp};
use futures::FutureExt;
use futures::future::{LocalBoxFuture, ready};
use std::cell::RefCell;
use std::rc::Rc;

pub struct LocalUnit {
    device: Rc<dyn BlockDevice>,
    identity: [u8; 16],
    port: u16,
    reservations: RefCell<Reservations>,
    watchers: Watchers,
}

impl LocalUnit {
    /// A unit whose optimized port is `port`.
    pub fn new(device: Rc<dyn BlockDevice>, identity: [u8; 16], port: u16) -> Self {
        Self { device, identity, port, reservations: RefCell::default(), watchers: Watchers::default() }
    }

    /// Passes a notice to the watchers, such as [`Notice::Resized`] after the device has grown.
    pub fn notify(&self, notice: &Notice) {
        self.watchers.tell(notice);
    }
}

impl Unit for LocalUnit {
    fn size(&self) -> u64 {
        self.device.size()
    }

    fn read_only(&self) -> bool {
        self.device.read_only()
    }

    fn identity(&self) -> [u8; 16] {
        self.identity
    }

    fn optimized_port(&self) -> Option<u16> {
        Some(self.port)
    }

    fn submit(&self, nexus: &Rc<Nexus>, op: BlockOp, _: &Abort, done: UnitDone) {
        if !self.reservations.borrow().allows(nexus, is_write(&op)) {
            return done(Err(Refusal::Conflict.into()));
        }
        self.device.submit(op, Box::new(|result| done(result.map_err(Into::into))));
    }

    fn reserve(&self, nexus: &Rc<Nexus>, command: Command) -> LocalBoxFuture<'static, Result<(), UnitError>> {
        let applied = self.reservations.borrow_mut().apply(nexus, command);
        let tell = |(nexus, attention)| self.notify(&Notice::Reservation(nexus, attention));
        ready(applied.map(|attentions| attentions.into_iter().for_each(tell)).map_err(Into::into)).boxed_local()
    }

    fn reservations(&self) -> LocalBoxFuture<'static, Result<Reservations, UnitError>> {
        ready(Ok(self.reservations.borrow().clone())).boxed_local()
    }

    fn watch(&self, watcher: Watcher) {
        self.watchers.add(watcher);
    }
}
