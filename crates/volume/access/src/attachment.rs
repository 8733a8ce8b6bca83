//! An open volume as a front end sees it, and the path of its operations.

use crate::clients;
use crate::route::Route;
use crate::unflushed::Unflushed;
use crate::{Baseline, Site};
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp, BlockResult};
use cairn_env_real::runtime;
use cairn_layers::admin::Target;
use cairn_service::operation::{Error, Result};
use cairn_wire::mds::ask;
use cairn_wire::mds::layers::ChainOf;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::LocalBoxFuture;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::Notify;

/// What happens when the lease is lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnLoss {
    /// Every operation fails, and the front end tells its users.
    #[default]
    Disconnect,
    /// Every operation fails, and the front end repeats it elsewhere or after [`Attachment::open_again`].
    Retry,
    /// Operations wait until the volume is open again. They fail if anybody else has written to it, because the caches
    /// of a guest or a file system would no longer match it.
    Resume,
}

/// When a [`Guard`] is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Before the lease is asked for.
    Before,
    /// Under the new lease, before any operation.
    After,
}

/// An extra condition for reopening a volume. [`Error::Forbidden`] is final, and other errors are retried.
pub type Guard = Rc<dyn Fn(Stage) -> LocalBoxFuture<'static, Result<()>>>;

/// How a volume is attached.
#[derive(Clone, Default)]
pub struct Options {
    /// The volume's name in log messages.
    pub name: String,
    /// Refuses writes. A snapshot always does.
    pub read_only: bool,
    /// If the volume is in a peer, the gateways there may write to it too. Every write must then be durable.
    pub shares: bool,
    pub on_loss: OnLoss,
    /// The front end's own condition.
    pub guard: Option<Guard>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Serving,
    /// Operations wait while the volume switches to another route.
    Paused,
    /// The route has failed, and operations wait for the next.
    Lost,
    /// Operations fail with this error.
    Ended(BlockError),
}

pub(crate) struct Inner {
    pub site: Site,
    pub of: ChainOf,
    pub options: Options,
    pub phase: RefCell<Phase>,
    pub route: RefCell<Option<Route>>,
    /// The number of routes that were closed before the current one.
    pub closed_count: Cell<u64>,
    pub baseline: Cell<Option<Baseline>>,
    /// The open in progress fails unless it continues the baseline, whatever [`OnLoss`] says.
    pub must_continue: Cell<bool>,
    /// In bytes, as it was when the last route ended.
    pub size: Cell<u64>,
    /// Operations that wait for a route, keyed by their order of arrival.
    waiting: RefCell<BTreeMap<u64, (BlockOp, BlockDone)>>,
    last_number: Cell<u64>,
    pub in_flight: Cell<usize>,
    pub unflushed: RefCell<Unflushed>,
    is_flushing: Cell<bool>,
    /// The error of a flush in the background, which the user's next flush reports.
    flush_error: RefCell<Option<BlockError>>,
    is_suspended: Cell<bool>,
    lost_hooks: RefCell<Vec<Box<dyn FnOnce()>>>,
    /// Tells the keeper of a new phase, and that the last operation in flight has ended.
    pub wake: Notify,
    /// The result of the last flush, or the reason why the keeper task gave up.
    pub outcome: RefCell<Option<Result<()>>>,
    pub is_finished: Cell<bool>,
    pub finished: Notify,
}

/// Closes the volume when the last handle is dropped.
struct Open(Rc<Inner>);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.end(BlockError::Closed);
    }
}

/// An open volume or snapshot. Clones are handles to the same one; dropping the last closes it in the background.
#[derive(Clone)]
pub struct Attachment(Rc<Open>);

/// Opens a volume or snapshot wherever its data is, and waits for a holder to give it back.
///
/// # Errors
/// When it does not exist, is locked or stays in use, or a cluster does not answer.
pub fn open(site: &Site, of: ChainOf, options: Options) -> LocalBoxFuture<'static, Result<Attachment>> {
    let attachment = Attachment::new(site, of, options);
    Box::pin(async move { attachment.inner().open().await.map(|()| attachment.start()) })
}

/// As [`open`], for a volume that a user has named. The current holder is logged at once, because the wait may be long.
///
/// # Errors
/// As [`open`].
pub async fn open_target(site: &Site, target: &Target, options: Options) -> Result<Attachment> {
    match target {
        Target::Volume(info) => {
            clients::describe_wait(&site.local.client, info).await.iter().for_each(|notice| tracing::info!("{notice}"))
        }
        Target::Snapshot(snapshot) => site.cluster.finish_closing(snapshot.volume).await?,
    }
    open(site, target.chain_of(), options).await
}

/// As [`open`], but it returns at once. Operations wait for as long as another client has the volume or a cluster does
/// not answer. If the volume cannot be opened at all, they fail, and [`Attachment::failed`] says why.
pub fn open_when_free(site: &Site, of: ChainOf, options: Options) -> Attachment {
    Attachment::new(site, of, options).start()
}

/// As [`open_when_free`], but replaces an attachment of another process. Operations fail if another client has opened
/// the volume for writing since that process recorded the baseline.
pub fn resume_when_free(site: &Site, of: ChainOf, options: Options, baseline: Option<Baseline>) -> Attachment {
    let attachment = Attachment::new(site, of, options);
    attachment.inner().baseline.set(baseline);
    attachment.start()
}

impl Attachment {
    fn new(site: &Site, of: ChainOf, options: Options) -> Self {
        let read_only = options.read_only || matches!(of, ChainOf::Layer(_));
        Self(Rc::new(Open(Rc::new(Inner {
            site: site.clone(),
            of,
            options: Options { read_only, ..options },
            phase: RefCell::new(Phase::Paused),
            route: RefCell::default(),
            closed_count: Cell::new(0),
            baseline: Cell::new(None),
            must_continue: Cell::new(false),
            size: Cell::new(0),
            waiting: RefCell::default(),
            last_number: Cell::new(0),
            in_flight: Cell::new(0),
            unflushed: RefCell::default(),
            is_flushing: Cell::new(false),
            flush_error: RefCell::default(),
            is_suspended: Cell::new(false),
            lost_hooks: RefCell::default(),
            wake: Notify::new(),
            outcome: RefCell::default(),
            is_finished: Cell::new(false),
            finished: Notify::new(),
        }))))
    }

    fn inner(&self) -> &Rc<Inner> {
        &self.0.0
    }

    fn start(self) -> Self {
        runtime::spawn(Rc::clone(self.inner()).keep());
        self
    }

    /// Resumes the attachment of an earlier process from its `baseline`, and waits out outages.
    ///
    /// # Errors
    /// When anybody else may have written since, the volume is gone or the session was revoked.
    pub fn resume(
        site: &Site,
        of: ChainOf,
        options: Options,
        baseline: Option<Baseline>,
    ) -> LocalBoxFuture<'static, Result<Self>> {
        let this = Self::new(site, of, options);
        this.inner().baseline.set(baseline);
        Box::pin(async move { this.inner().reopen_after_loss().await.map(|()| this.start()) })
    }

    /// Opens a lost volume as [`open`] does. Unless somebody else has written since, it has all unflushed writes.
    ///
    /// # Errors
    /// As [`open`].
    pub fn open_again(&self) -> LocalBoxFuture<'_, Result<Self>> {
        Box::pin(async move {
            let next = self.next().await;
            let opened = next.inner().open().await;
            self.inner().baseline.set(next.baseline());
            opened.map(|()| next.start())
        })
    }

    /// As [`open`], but only if no other client has written since `baseline`. The unflushed writes of `lost`, an
    /// earlier attachment, are written again.
    ///
    /// # Errors
    /// As [`open`], or [`Error::Forbidden`] when another client may have written.
    pub fn open_unchanged(
        site: &Site,
        of: ChainOf,
        options: Options,
        baseline: Baseline,
        lost: Option<&Self>,
    ) -> LocalBoxFuture<'static, Result<Self>> {
        let this = Self::new(site, of, options);
        this.inner().baseline.set(Some(baseline));
        if let Some(lost) = lost {
            assert!(lost.inner().is_finished.get(), "A1: a volume is opened again before it is closed");
            this.inner().unflushed.replace(lost.inner().unflushed.borrow().clone());
        }
        Box::pin(async move {
            this.inner().must_continue.set(true);
            this.inner().open().await?;
            this.inner().must_continue.set(false);
            Ok(this.start())
        })
    }

    /// Ends the continuity that this attachment has resumed, so that no other client can resume it.
    ///
    /// # Errors
    /// When the lease is lost, or the metadata servers do not answer.
    pub async fn begin_as_new_writer(&self) -> Result<()> {
        let Inner { site, of: ChainOf::Volume(volume), baseline, .. } = &**self.inner() else { return Ok(()) };
        let continuity = site.cluster.ask(ask::layers::BeginWrites { volume: *volume, resumes: None }).await?;
        baseline.set(Some(Baseline::Recorded(site.id(), continuity)));
        Ok(())
    }

    /// True when it has acknowledged writes that no flush has covered. [`OnLoss::Disconnect`] does not track them.
    pub fn has_unflushed_writes(&self) -> bool {
        !self.inner().unflushed.borrow().is_empty() || self.inner().flush_error.borrow().is_some()
    }

    /// True while the volume is open, and its data is in this cluster.
    pub fn is_open_here(&self) -> bool {
        matches!(*self.inner().route.borrow(), Some(Route::Local(_) | Route::Mirror(_)))
    }

    /// Reopens the volume after [`Attachment::close`], as [`open_when_free`] does. With [`OnLoss::Resume`], operations
    /// fail if another client has written in between.
    pub fn take_back(&self) -> Self {
        assert!(self.inner().is_finished.get(), "A1: a volume is taken back before it is closed");
        let next = self.new_successor();
        next.inner().closed_count.set(self.inner().closed_count.get());
        next.start()
    }

    async fn next(&self) -> Self {
        let _ = self.finished().await;
        self.new_successor()
    }

    fn new_successor(&self) -> Self {
        let old = self.inner();
        let next = Self::new(&old.site, old.of, old.options.clone());
        next.inner().baseline.set(old.baseline.get());
        next.inner().unflushed.replace(old.unflushed.borrow().clone());
        next
    }

    /// What a later process needs for [`Attachment::resume`]. It can change while the volume is open.
    pub fn baseline(&self) -> Option<Baseline> {
        self.inner().baseline.get()
    }

    /// Carries out an operation. It starts at once.
    pub fn run(&self, op: BlockOp) -> impl Future<Output = BlockResult> + use<> {
        completion(|done| self.submit(op, done))
    }

    /// Reads the size of the volume now, instead of when the metadata servers say so.
    ///
    /// # Errors
    /// When they do not answer.
    pub async fn refresh(&self) -> Result<()> {
        let volume = self.inner().route.borrow().as_ref().and_then(Route::volume).cloned();
        let Some(volume) = volume else { return Ok(()) };
        Ok(volume.refresh().await?)
    }

    /// Calls `hook` when the volume is lost for good, before operations fail for it.
    pub fn on_lost(&self, hook: impl FnOnce() + 'static) {
        let phase = self.inner().phase.borrow().clone();
        match phase {
            Phase::Ended(BlockError::Closed) => {}
            Phase::Ended(_) => hook(),
            _ => self.inner().lost_hooks.borrow_mut().push(Box::new(hook)),
        }
    }

    /// True for a snapshot, which has no lease.
    pub fn is_snapshot(&self) -> bool {
        matches!(self.inner().of, ChainOf::Layer(_))
    }

    /// True once the volume is lost for good, or closed.
    pub fn is_lost(&self) -> bool {
        matches!(*self.inner().phase.borrow(), Phase::Ended(_))
    }

    /// Waits until the volume is lost for good, and returns why.
    pub async fn failed(&self) -> Error {
        match self.finished().await {
            Err(error) => error,
            Ok(()) => std::future::pending().await,
        }
    }

    /// Leaves every operation unanswered from now on, so that the next process gets it again.
    pub fn suspend(&self) {
        self.inner().is_suspended.set(true);
    }

    /// Fails the operations that wait and all later ones, and closes the volume in the background.
    pub fn abort(&self) {
        self.inner().end(BlockError::Closed);
    }

    /// Waits for the operations in flight, flushes, and gives the volume back.
    ///
    /// # Errors
    /// Those of the flush, or why the volume was lost.
    pub async fn close(&self) -> Result<()> {
        self.abort();
        self.finished().await
    }

    /// Only the first caller gets the error.
    async fn finished(&self) -> Result<()> {
        while !self.inner().is_finished.get() {
            self.inner().finished.notified().await;
        }
        self.inner().outcome.take().unwrap_or(Ok(()))
    }
}

/// Starts an operation, and returns a future of its outcome.
pub(crate) fn completion<F: FnOnce(BlockDone)>(start: F) -> LocalBoxFuture<'static, BlockResult> {
    let (sender, outcome) = oneshot::channel();
    start(Box::new(move |result| drop(sender.send(result))));
    outcome.map(|outcome| outcome.unwrap_or(Err(BlockError::Closed))).boxed_local()
}

impl BlockDevice for Attachment {
    fn size(&self) -> u64 {
        self.inner().route.borrow().as_ref().map_or(self.inner().size.get(), Route::size)
    }

    fn read_only(&self) -> bool {
        self.inner().options.read_only
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        self.inner().submit(op, done);
    }
}

impl Inner {
    fn submit(self: &Rc<Self>, op: BlockOp, done: BlockDone) {
        let number = self.last_number.replace(self.last_number.get() + 1);
        if self.is_open() && self.waiting.borrow().is_empty() {
            return self.pass(number, op, done);
        }
        self.waiting.borrow_mut().insert(number, (op, done));
    }

    /// True when operations do not wait.
    fn is_open(&self) -> bool {
        !self.is_suspended.get() && matches!(*self.phase.borrow(), Phase::Serving | Phase::Ended(_))
    }

    /// Enters a phase, and dispatches the waiting operations. Those that callbacks submit meanwhile queue behind them.
    pub fn enter(self: &Rc<Self>, phase: Phase) {
        if matches!(*self.phase.borrow(), Phase::Ended(_)) {
            return;
        }
        let is_ended = matches!(phase, Phase::Ended(_));
        let is_lost = phase != Phase::Ended(BlockError::Closed);
        self.phase.replace(phase);
        self.wake.notify_one();
        if is_ended {
            self.lost_hooks.take().into_iter().filter(|_| is_lost).for_each(|hook| hook());
        }
        while self.is_open() {
            let Some((number, (op, done))) = self.waiting.borrow_mut().pop_first() else { break };
            self.pass(number, op, done);
        }
    }

    pub fn end(self: &Rc<Self>, why: BlockError) {
        self.enter(Phase::Ended(why));
    }

    fn pass(self: &Rc<Self>, number: u64, op: BlockOp, done: BlockDone) {
        let phase = self.phase.borrow().clone();
        if let Phase::Ended(why) = phase {
            return done(Err(why));
        }
        if self.options.read_only && !matches!(op, BlockOp::Read { .. } | BlockOp::Extents { .. } | BlockOp::Flush) {
            return done(Err(BlockError::ReadOnly));
        }
        assert_eq!(phase, Phase::Serving, "A1: an operation passes while its route is being replaced");
        let route = self.route.borrow().clone().expect("A1: an attachment that serves has a route");
        let kept = (self.options.on_loss != OnLoss::Disconnect).then(|| (op.clone(), self.unflushed.borrow().end()));
        let this = Rc::clone(self);
        self.in_flight.set(self.in_flight.get() + 1);
        route.submit(
            op,
            Box::new(move |result| {
                this.in_flight.set(this.in_flight.get() - 1);
                if this.in_flight.get() == 0 && *this.phase.borrow() != Phase::Serving {
                    this.wake.notify_one();
                }
                match kept {
                    Some((op, end)) => this.complete(number, op, end, result, done),
                    None => done(result),
                }
            }),
        );
    }

    /// Completes an operation, or queues it for a retry. `end` is the position of the unflushed log when it started.
    fn complete(self: &Rc<Self>, number: u64, op: BlockOp, end: u64, result: BlockResult, done: BlockDone) {
        let is_interrupted = result.is_err() && *self.phase.borrow() == Phase::Lost;
        // A compare-and-write may have taken effect, and would then fail the second time.
        if self.is_suspended.get() || (is_interrupted && !matches!(op, BlockOp::CompareAndWrite { .. })) {
            return drop(self.waiting.borrow_mut().insert(number, (op, done)));
        }
        let earlier = if matches!(op, BlockOp::Flush) { self.flush_error.take() } else { None };
        let is_change = result.is_ok() && !matches!(op, BlockOp::Flush);
        if result.is_ok() {
            self.unflushed.borrow_mut().completed(op, end);
        }
        done(earlier.map_or(result, Err));
        if is_change && self.unflushed.borrow().is_full() && !self.is_flushing.replace(true) {
            let this = Rc::clone(self);
            let done = move |result: BlockResult| {
                this.flush_error.replace(result.err());
                this.is_flushing.set(false);
            };
            self.submit(BlockOp::Flush, Box::new(done));
        }
    }
}
