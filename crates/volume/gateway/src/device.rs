//! A unit as a plain block device, for protocols that know neither reservations nor retries.

use crate::{Abort, Nexus, Unit, UnitError};
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp};
use std::rc::Rc;

/// A reservation of another initiator makes the operations of this device fail.
pub struct UnitDevice {
    unit: Rc<dyn Unit>,
    nexus: Rc<Nexus>,
    never: Abort,
}

impl UnitDevice {
    pub fn new(unit: Rc<dyn Unit>) -> Self {
        Self { unit, nexus: Rc::new(Nexus { initiator: String::new(), port: 0 }), never: Abort::default() }
    }
}

impl BlockDevice for UnitDevice {
    fn size(&self) -> u64 {
        self.unit.size()
    }

    fn read_only(&self) -> bool {
        self.unit.read_only()
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        let convert = |error| match error {
            UnitError::Block(error) => error,
            other => BlockError::Other(other.to_string()),
        };
        self.unit.submit(&self.nexus, op, &self.never, Box::new(move |result| done(result.map_err(convert))));
    }
}
