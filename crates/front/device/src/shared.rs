//! Serves a volume that other hosts serve too, as the device of an attachment.

use crate::serving::{Backend, ServeError, present, stop_requested, unpublish};
use crate::state::{Phase, Slot, State};
use cairn_access::Site;
use cairn_env::block::{BlockDevice, BlockDone, BlockOp};
use cairn_service::operation::Error;
use cairn_service::{Batch, Local, Record};
use cairn_wire::mds::MdsError;
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;

/// As [`serve`](crate::serve), for a `volume` that a gateway has opened. Its writes are durable when they complete, and
/// others are expected to write, so the next server has nothing to repeat or to check.
///
/// # Errors
/// As [`serve`](crate::serve).
pub async fn serve_shared<R: Record>(
    local: &Local,
    volume: Rc<dyn BlockDevice>,
    slot: &Slot,
    state: &mut State,
    key: &str,
    describe: impl Fn(&State) -> R,
    signal: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    if state.phase != Phase::Starting && state.node().is_none() {
        return Err(ServeError::Lost(Error::Refused("it was disconnected from outside".to_owned())));
    }
    let store = Site::new(local).store;
    let stop = pin!(stop_requested(slot, signal));
    let gate = Rc::new(Gate::default());
    let device: Rc<dyn BlockDevice> = Rc::new(Gated { volume, gate: Rc::clone(&gate) });
    let record = |state: &State| Batch::new().put_ephemeral(key, &describe(state));
    let backend = Backend { device, exclusive: None };
    let outcome = tokio::select! {
        session = cairn_access::revoked(&local.client) => Err(ServeError::Lost(MdsError::SessionRevoked(session).into())),
        outcome = present(&local.client, &store, record, backend, slot, state, stop) => outcome,
    };
    gate.is_closed.set(true);
    unpublish(&store, key).await;
    outcome
}

/// Once it is closed, requests that the stopping gateway would fail stay unanswered. The kernel sends them to the
/// next server.
#[derive(Default)]
struct Gate {
    is_closed: Cell<bool>,
    /// The kernel's queue limits their number.
    unanswered: RefCell<Vec<BlockDone>>,
}

struct Gated {
    volume: Rc<dyn BlockDevice>,
    gate: Rc<Gate>,
}

impl BlockDevice for Gated {
    fn size(&self) -> u64 {
        self.volume.size()
    }

    fn read_only(&self) -> bool {
        self.volume.read_only()
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        if self.gate.is_closed.get() {
            return self.gate.unanswered.borrow_mut().push(done);
        }
        let gate = Rc::clone(&self.gate);
        let finish = move |result| match result {
            Err(_) if gate.is_closed.get() => gate.unanswered.borrow_mut().push(done),
            result => done(result),
        };
        self.volume.submit(op, Box::new(finish));
    }
}
