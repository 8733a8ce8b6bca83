//! A unit whose volume is served by another thread of the gateway.

use crate::gateway::Shared;
use crate::reservations::{Command, Reservations};
use crate::unit::{Watchers, is_write};
use crate::{Abort, Nexus, Notice, Unit, UnitDone, UnitError, Watcher};
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_service::{Callbacks, Remote};
use futures::future::LocalBoxFuture;
use std::cell::Cell;
use std::rc::Rc;

/// What can change about a unit. Each change comes with a notice.
#[derive(Clone, Copy, Default)]
struct Status {
    size: u64,
    optimized_port: Option<u16>,
    is_reachable: bool,
}

impl Status {
    fn of(unit: &dyn Unit) -> Self {
        Self { size: unit.size(), optimized_port: unit.optimized_port(), is_reachable: unit.is_reachable() }
    }
}

/// What the volume's thread reports to, on the thread of the initiators.
#[derive(Default)]
pub(crate) struct Reports {
    status: Cell<Status>,
    identity: Cell<[u8; 16]>,
    watchers: Watchers,
    callbacks: Callbacks<Result<BlockReply, UnitError>>,
}

/// The end on the volume's thread.
pub(crate) struct Served {
    unit: Rc<dyn Unit>,
    reports: Remote<Rc<Reports>>,
}

impl Served {
    /// Reports the unit's status now, and with each notice.
    pub fn start(unit: Rc<dyn Unit>, reports: Remote<Rc<Reports>>) -> Remote<Self> {
        let status = Status::of(&*unit);
        let identity = unit.identity();
        reports.post(move |reports| {
            reports.status.set(status);
            reports.identity.set(identity);
        });
        let watched = Rc::downgrade(&unit);
        let told = reports.clone();
        unit.watch(Box::new(move |notice| {
            let Some(unit) = watched.upgrade() else { return false };
            let status = Status::of(&*unit);
            let notice: Notice = notice.clone();
            told.post(move |reports| {
                reports.status.set(status);
                reports.watchers.tell(&notice);
            });
            true
        }));
        Remote::new(Self { unit, reports })
    }
}

/// The end on the thread of the initiators.
pub(crate) struct RemoteUnit {
    pub served: Remote<Served>,
    pub reports: Rc<Reports>,
    pub read_only: bool,
    /// The gateway of this thread. Only it notices when commands have waited in the sockets.
    pub gateway: Rc<Shared>,
}

impl RemoteUnit {
    fn check_fresh(&self) -> Result<(), UnitError> {
        if self.gateway.may_be_superseded(self.gateway.now()) {
            return Err(UnitError::Unavailable("this gateway was paused while the command waited".to_owned()));
        }
        Ok(())
    }
}

fn flatten<T: 'static>(
    asked: LocalBoxFuture<'static, Result<Result<T, UnitError>, cairn_service::Error>>,
) -> LocalBoxFuture<'static, Result<T, UnitError>> {
    Box::pin(async move { asked.await.unwrap_or(Err(BlockError::Closed.into())) })
}

impl Unit for RemoteUnit {
    fn size(&self) -> u64 {
        self.reports.status.get().size
    }

    fn read_only(&self) -> bool {
        self.read_only
    }

    fn identity(&self) -> [u8; 16] {
        self.reports.identity.get()
    }

    fn optimized_port(&self) -> Option<u16> {
        self.reports.status.get().optimized_port
    }

    fn is_reachable(&self) -> bool {
        self.reports.status.get().is_reachable
    }

    fn submit(&self, nexus: &Rc<Nexus>, op: BlockOp, abort: &Abort, done: UnitDone) {
        let changes_data = is_write(&op) && !matches!(op, BlockOp::Flush);
        if changes_data && let Err(error) = self.check_fresh() {
            return done(Err(error));
        }
        let id = self.reports.callbacks.add(done);
        let nexus = Nexus::clone(nexus);
        let abort = abort.clone();
        self.served.post(move |served| {
            let reports = served.reports.clone();
            let done = move |result| reports.post(move |reports| reports.callbacks.call(id, result));
            served.unit.submit(&Rc::new(nexus), op, &abort, Box::new(done));
        });
    }

    fn reserve(&self, nexus: &Rc<Nexus>, command: Command) -> LocalBoxFuture<'static, Result<(), UnitError>> {
        if let Err(error) = self.check_fresh() {
            return Box::pin(std::future::ready(Err(error)));
        }
        let nexus = Nexus::clone(nexus);
        flatten(self.served.run(move |served| served.unit.reserve(&Rc::new(nexus), command)))
    }

    fn reservations(&self) -> LocalBoxFuture<'static, Result<Reservations, UnitError>> {
        flatten(self.served.run(|served| served.unit.reservations()))
    }

    fn watch(&self, watcher: Watcher) {
        self.reports.watchers.add(watcher);
    }
}
