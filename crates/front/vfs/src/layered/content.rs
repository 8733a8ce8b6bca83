//! The content of an open file. A plain one gets layers under its holder when it is cloned or sealed.

use super::Files;
use crate::backend::{CloseDone, Volume};
use cairn_client::LocalVolume;
use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp, BlockReply, BlockResult, Extent};
use cairn_export::{Error, FileHolder};
use cairn_types::{Reserve, VolumeId};
use cairn_wire::mds::layers::LAYERED_SIZE_MAX;
use cairn_wire::mds::{LeaseMode, MdsError};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use tokio::sync::oneshot;

/// A layer zeroes aligned ranges of this size without storing anything for their blocks.
const WHITEOUT_SIZE: u64 = 64 << 10;

type RecallHook = Box<dyn FnMut(LeaseMode)>;
type ReportHook = Rc<dyn Fn(CloseDone)>;
type Waiting = Box<dyn FnOnce(&Rc<Shared>)>;

#[derive(Default)]
struct HookCells {
    recall: Cell<Option<RecallHook>>,
    report: RefCell<Option<ReportHook>>,
    lost: Cell<Option<CloseDone>>,
    is_lost: Cell<bool>,
}

/// The mount's callbacks. They stay the same when a plain file gets layers.
#[derive(Clone, Default)]
pub(super) struct Hooks(Rc<HookCells>);

impl Hooks {
    fn recall(&self, wanted: LeaseMode) {
        if let Some(mut hook) = self.0.recall.take() {
            hook(wanted);
            self.0.recall.set(Some(hook));
        }
    }

    fn lose(&self) {
        self.0.is_lost.set(true);
        if let Some(hook) = self.0.lost.take() {
            hook();
        }
    }
}

impl FileHolder for Hooks {
    fn recalled(&self) {
        self.recall(LeaseMode::Exclusive);
    }

    fn report_size(&self) -> Pin<Box<dyn Future<Output = ()>>> {
        let (sender, reported) = oneshot::channel::<()>();
        let hook = self.0.report.borrow().clone();
        if let Some(hook) = hook {
            hook(Box::new(move || drop(sender)));
        }
        Box::pin(async move { reported.await.unwrap_or_default() })
    }
}

#[derive(Clone)]
enum Stored {
    Plain(LocalVolume),
    Layered(cairn_export::Volume),
}

/// What may lie past the recorded end of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tail {
    Zeros,
    /// Perhaps what the source of a clone was given after its size was taken.
    Stale,
    Appends,
}

struct Shared {
    files: Rc<Files>,
    file: VolumeId,
    stored: RefCell<Stored>,
    /// The lease of an encrypted file from before it had layers. Its pointer is removed under that one.
    first_lease: Cell<Option<LocalVolume>>,
    hooks: Hooks,
    read_only: bool,
    tail: Tail,
    size: Cell<u64>,
    /// The file has no data from here on.
    data_end: Cell<u64>,
    /// Operations on the plain volume that have not ended, and who waits for the last one.
    in_flight: Cell<usize>,
    drained: Cell<Option<oneshot::Sender<()>>>,
    /// Present while operations are held back.
    waiting: RefCell<Option<VecDeque<Waiting>>>,
    is_looking_for_cut: Cell<bool>,
    is_closed: Cell<bool>,
    reserve: Cell<Reserve>,
}

pub(crate) struct FileContent(Rc<Shared>);

impl FileContent {
    pub(crate) fn plain(files: &Rc<Files>, volume: LocalVolume) -> Rc<dyn Volume> {
        let hooks = Hooks::default();
        let recalled = hooks.clone();
        let lost = hooks.clone();
        volume.on_recall(move |wanted| recalled.recall(wanted));
        volume.on_lost(move || lost.lose());
        let file = volume.id();
        let size = volume.size();
        let tail = if volume.has_remains() { Tail::Appends } else { Tail::Zeros };
        Rc::new(Self(Shared::new(files, file, Stored::Plain(volume), size, tail, hooks)))
    }

    pub(super) fn layered(
        files: &Rc<Files>,
        file: VolumeId,
        volume: cairn_export::Volume,
        size: u64,
        tail: Tail,
        hooks: Hooks,
    ) -> Rc<dyn Volume> {
        let shared = Shared::new(files, file, Stored::Layered(volume.clone()), size, tail, hooks);
        shared.watch(&volume);
        Rc::new(Self(shared))
    }
}

impl Shared {
    fn new(files: &Rc<Files>, file: VolumeId, stored: Stored, size: u64, tail: Tail, hooks: Hooks) -> Rc<Self> {
        let read_only = match &stored {
            Stored::Plain(volume) => volume.read_only(),
            Stored::Layered(volume) => volume.read_only(),
        };
        Rc::new(Self {
            files: Rc::clone(files),
            file,
            stored: RefCell::new(stored),
            first_lease: Cell::new(None),
            hooks,
            read_only,
            tail,
            size: Cell::new(size),
            data_end: Cell::new(size),
            in_flight: Cell::new(0),
            drained: Cell::new(None),
            waiting: RefCell::new(None),
            is_looking_for_cut: Cell::new(false),
            is_closed: Cell::new(false),
            reserve: Cell::default(),
        })
    }

    fn stored(&self) -> Stored {
        self.stored.borrow().clone()
    }

    /// The data volume that takes the writes.
    fn head(&self) -> VolumeId {
        match self.stored() {
            Stored::Plain(_) => self.file,
            Stored::Layered(volume) => volume.lease().map_or(self.file, |(data, _)| data),
        }
    }

    fn watch(self: &Rc<Self>, volume: &cairn_export::Volume) {
        let lost = Rc::downgrade(self);
        volume.on_lost(move || {
            let Some(shared) = lost.upgrade() else { return };
            if shared.files.client.is_doubtful(shared.head()) {
                shared.files.doubts.borrow_mut().entry(shared.file).or_insert(Some(shared.head()));
            }
            shared.hooks.lose();
        });
    }

    /// Runs `step` now, or after those that are held back.
    fn run_or_queue(self: &Rc<Self>, step: impl FnOnce(&Rc<Self>) + 'static) {
        if let Some(waiting) = &mut *self.waiting.borrow_mut() {
            return waiting.push_back(Box::new(step));
        }
        step(self);
    }

    /// Holds operations back until `work` has ended.
    fn pause_for(self: &Rc<Self>, work: impl Future<Output = Option<Waiting>> + 'static) {
        *self.waiting.borrow_mut() = Some(VecDeque::new());
        let shared = Rc::clone(self);
        cairn_env_real::runtime::spawn(async move {
            let first = work.await;
            let waiting = shared.waiting.take().unwrap_or_default();
            // One of them may begin another pause, which the rest then join.
            first.into_iter().chain(waiting).for_each(|step| shared.run_or_queue(step));
        });
    }

    fn submit(self: &Rc<Self>, op: BlockOp, done: BlockDone) {
        match &op {
            BlockOp::Write { offset, data, .. } | BlockOp::CompareAndWrite { offset, data, .. } => {
                self.data_end.set(self.data_end.get().max(offset + data.len() as u64))
            }
            BlockOp::Flush if self.has_lost_writes() => return done(Err(BlockError::LostWrites)),
            _ => {}
        }
        match self.stored() {
            Stored::Plain(volume) => {
                self.in_flight.set(self.in_flight.get() + 1);
                let shared = Rc::clone(self);
                let ended = move |result: BlockResult| {
                    shared.in_flight.update(|count| count - 1);
                    if shared.in_flight.get() == 0 {
                        shared.drained.take();
                    }
                    done(result);
                };
                volume.submit_reserved(op, self.reserve.get(), Box::new(ended));
            }
            Stored::Layered(volume) => self.submit_layered(volume, op, done),
        }
    }

    /// Returns true once if writes under an earlier lease may be lost. The client reports those to the current head
    /// itself.
    fn has_lost_writes(&self) -> bool {
        let doubt = self.files.doubts.borrow_mut().remove(&self.file);
        let is_lost = |head: VolumeId| (self.read_only || head != self.head()) && self.files.client.is_doubtful(head);
        doubt.is_some_and(|head| head.is_none_or(is_lost))
    }

    /// Beyond its capacity a file reads as zeros, and a write raises the capacity first.
    fn submit_layered(self: &Rc<Self>, volume: cairn_export::Volume, mut op: BlockOp, done: BlockDone) {
        let capacity = volume.size();
        match &mut op {
            BlockOp::Write { offset, data, .. } | BlockOp::CompareAndWrite { offset, data, .. }
                if *offset + data.len() as u64 > capacity =>
            {
                let offset = *offset;
                let len = data.len() as u64;
                if offset + len > LAYERED_SIZE_MAX {
                    return done(Err(BlockError::OutOfRange { offset, len, size: LAYERED_SIZE_MAX }));
                }
                return self.pause_for(Rc::clone(self).grow(volume, offset + len, op, done));
            }
            BlockOp::Read { offset, len } if *offset + u64::from(*len) > capacity => {
                let inside = capacity.saturating_sub(*offset) as u32;
                let zeros = Buf::zeroed((*len - inside) as usize);
                let pad = move |result: BlockResult| match result {
                    Ok(BlockReply::Data(pieces)) => {
                        done(Ok(BlockReply::Data(pieces.into_iter().chain([zeros]).collect())))
                    }
                    other => done(other),
                };
                return volume.submit(BlockOp::Read { offset: capacity.min(*offset), len: inside }, Box::new(pad));
            }
            BlockOp::Extents { offset, len } if *offset >= capacity => {
                return done(Ok(BlockReply::Extents(vec![Extent { offset: *offset, len: *len, data: false }])));
            }
            BlockOp::Extents { offset, len } => *len = (*len).min(capacity - *offset),
            BlockOp::Discard { offset, len }
            | BlockOp::WriteZeroes { offset, len, .. }
            | BlockOp::ZeroRest { offset, len } => {
                let mut end = *offset + *len;
                if end >= self.data_end.get() {
                    end = end.next_multiple_of(WHITEOUT_SIZE);
                }
                *offset = capacity.min(*offset);
                *len = capacity.min(end) - *offset;
            }
            _ => {}
        }
        volume.submit(op, done);
    }

    async fn grow(
        self: Rc<Self>,
        volume: cairn_export::Volume,
        end: u64,
        op: BlockOp,
        done: BlockDone,
    ) -> Option<Waiting> {
        match self.files.reserve(self.file, end).await {
            Ok(layers) => {
                volume.raise_capacity(layers.capacity);
                return Some(Box::new(move |shared: &Rc<Self>| shared.submit(op, done)));
            }
            Err(Error::Mds(MdsError::StaleEpoch { .. } | MdsError::SessionEnded(_))) => done(Err(BlockError::Fenced)),
            Err(error) => done(Err(error.into())),
        }
        None
    }

    /// Switches from the plain volume to layers, under the same lease. The layers then freeze the content for the
    /// pending clone or snapshot.
    async fn take_layers(self: Rc<Self>, plain: LocalVolume) -> Option<Waiting> {
        if self.in_flight.get() > 0 {
            let (sender, drained) = oneshot::channel();
            self.drained.set(Some(sender));
            let _ = drained.await;
        }
        // The file stays plain if the cut has ended, or the lease is lost.
        let layers = self.files.reserve(self.file, 0).await.ok()?;
        match self.files.cluster().open_file(self.file, false, Box::new(self.hooks.clone())).await {
            Ok(volume) => {
                *self.stored.borrow_mut() = Stored::Layered(volume.clone());
                match layers.encryption {
                    Some(_) => self.first_lease.set(Some(plain)),
                    None => plain.close_with(|| ()),
                }
                self.watch(&volume);
            }
            Err(error) => {
                self.files.cluster().backend().log(&format!("{}: cannot open its layers: {error}", self.file));
                plain.release_with(|| ());
                self.hooks.lose();
            }
        }
        None
    }

    fn end(self: &Rc<Self>, keeps_lease: bool, done: CloseDone) {
        self.is_closed.set(true);
        self.run_or_queue(move |shared| match shared.stored() {
            Stored::Plain(volume) if keeps_lease => volume.close_with(done),
            Stored::Plain(volume) => volume.release_with(done),
            Stored::Layered(volume) => {
                let shared = Rc::clone(shared);
                cairn_env_real::runtime::spawn(async move {
                    if matches!(volume.close().await, Err(Error::Block(BlockError::LostWrites))) {
                        shared.files.doubts.borrow_mut().insert(shared.file, None);
                    }
                    match shared.first_lease.take() {
                        Some(plain) => plain.release_with(done),
                        None => done(),
                    }
                });
            }
        });
    }
}

impl Volume for FileContent {
    fn size(&self) -> u64 {
        match self.0.stored() {
            Stored::Plain(volume) => volume.size(),
            Stored::Layered(_) => self.0.size.get(),
        }
    }

    fn set_size(&self, size: u64) {
        self.0.size.set(size);
        self.0.data_end.set(size);
        if let Stored::Plain(volume) = self.0.stored() {
            volume.set_size(size);
        }
    }

    fn mode(&self) -> LeaseMode {
        if self.0.read_only { LeaseMode::Shared } else { LeaseMode::Exclusive }
    }

    fn has_remains(&self) -> bool {
        self.0.tail != Tail::Zeros
    }

    fn has_unreported_appends(&self) -> bool {
        self.0.tail == Tail::Appends
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        self.0.run_or_queue(move |shared| shared.submit(op, done));
    }

    fn set_reserve(&self, reserve: Reserve) {
        self.0.reserve.set(reserve);
        if let Stored::Layered(volume) = self.0.stored() {
            volume.set_reserve(reserve);
        }
    }

    fn on_recall(&self, notify: RecallHook) {
        self.0.hooks.0.recall.set(Some(notify));
    }

    fn on_lost(&self, notify: CloseDone) {
        if self.0.hooks.0.is_lost.get() { notify() } else { self.0.hooks.0.lost.set(Some(notify)) }
    }

    fn on_cut(&self, report: ReportHook) {
        *self.0.hooks.0.report.borrow_mut() = Some(report);
    }

    fn keep_despite_recall(&self) {
        let shared = Rc::clone(&self.0);
        let Stored::Plain(plain) = shared.stored() else { return };
        if shared.waiting.borrow().is_some() || shared.is_looking_for_cut.replace(true) {
            return;
        }
        cairn_env_real::runtime::spawn(async move {
            let has_cut = shared.files.layers(shared.file).await.is_ok_and(|layers| layers.has_cut);
            shared.is_looking_for_cut.set(false);
            if has_cut && !shared.is_closed.get() && !plain.is_fenced() {
                shared.pause_for(Rc::clone(&shared).take_layers(plain));
            }
        });
    }

    fn take_layers(&self, done: Box<dyn FnOnce(bool)>) {
        self.0.run_or_queue(|shared| {
            if let Stored::Plain(plain) = shared.stored() {
                shared.pause_for(Rc::clone(shared).take_layers(plain));
            }
            shared.run_or_queue(|shared| done(matches!(shared.stored(), Stored::Layered(_))));
        });
    }

    fn close(&self, done: CloseDone) {
        self.0.end(true, done);
    }

    fn release(&self, done: CloseDone) {
        self.0.end(false, done);
    }
}
