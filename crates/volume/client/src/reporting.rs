//! Sends a client's metric report each second. Nothing waits for a report, and a failed one is dropped.

use crate::core::ClientCore;
use cairn_env::block::{BlockDone, BlockOp};
use cairn_env_real::metrics::{self, Reporter};
use cairn_env_real::{Reactor, clock};
use cairn_metrics::{ClientMeters, Counter, Report, Source};
use cairn_types::{Duration, Instant, Level, VolumeId};
use cairn_wire::mds::services::ServiceRequest;
use cairn_wire::mds::{MdsError, MdsReply, MdsRequest};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// A report that is not delivered within this time is dropped.
const DEADLINE: Duration = Duration::from_secs(1);
/// How often a cluster that takes no reports yet is asked for its level.
const LEVEL_PERIOD: Duration = Duration::from_secs(10);

pub(crate) struct Reporting {
    meters: RefCell<ClientMeters>,
    reporter: Reporter,
    /// When to ask for the cluster's level; none once the cluster takes reports.
    ask_level_at: Cell<Option<Instant>>,
}

impl Reporting {
    /// None when metrics are off.
    pub fn start() -> Option<Rc<Self>> {
        metrics::is_enabled().then(|| {
            let now = clock::monotonic();
            let meters = RefCell::new(ClientMeters::new(now));
            let ask_level_at = Cell::new(Some(now));
            Rc::new(Self { meters, reporter: Reporter::start(), ask_level_at })
        })
    }

    /// Counts an operation from now until the returned callback is called.
    pub fn measure(self: &Rc<Self>, volume: Option<VolumeId>, op: &BlockOp, done: BlockDone) -> BlockDone {
        let Some(operation) = self.meters.borrow_mut().begin(clock::monotonic(), volume, op) else { return done };
        let this = Rc::clone(self);
        Box::new(move |result| {
            let is_failure =
                result.as_ref().is_err_and(|e| !matches!(e, cairn_env::block::BlockError::Miscompare { .. }));
            this.meters.borrow_mut().end(clock::monotonic(), operation, !is_failure);
            done(result);
        })
    }

    pub fn count(&self, counter: Counter) {
        self.meters.borrow_mut().all_mut().counters_mut().add(counter, 1);
    }

    /// Ends a period and sends its report, if the cluster takes reports.
    pub fn tick(self: &Rc<Self>, reactor: &Reactor<ClientCore>) {
        let now = clock::monotonic();
        let report = {
            let mut meters = self.meters.borrow_mut();
            let reads = reactor.peek(ClientCore::replica_reads);
            meters.all_mut().counters_mut().set(Counter::ReplicaReads, reads.all);
            meters.all_mut().counters_mut().set(Counter::LocalReads, reads.local);
            Report { volumes: meters.sample_volumes(now), ..self.reporter.report(now, meters.all_mut()) }
        };
        let Some(session) = reactor.peek(|core| core.session().filter(|_| core.is_linked())) else { return };
        let request = match self.ask_level_at.get() {
            None => {
                let source = Source::Client(session).to_string();
                MdsRequest::Service(ServiceRequest::Report { source, body: report.encode() })
            }
            Some(at) if at <= now => {
                self.ask_level_at.set(Some(now + LEVEL_PERIOD));
                MdsRequest::Levels
            }
            Some(_) => return,
        };
        let this = Rc::clone(self);
        let done = move |reply: Result<MdsReply, MdsError>| {
            if matches!(reply, Ok(MdsReply::Levels { cluster, .. }) if cluster >= Level::SERVICES) {
                this.ask_level_at.set(None);
            }
        };
        reactor.with(|core, now, out| core.call_until(now, request, Some(now.mono + DEADLINE), Box::new(done), out));
    }
}
