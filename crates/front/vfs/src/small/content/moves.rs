//! Moves the content of a file between its forms.

use super::{Content, Form};
use crate::backend::{Backend, CallDone, CloseDone, Volume};
use crate::convert::FILE_SIZE_MAX;
use crate::file::concat::join;
use crate::small::queue::{self, Record};
use crate::small::{callback, changes, opening};
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockReply, BlockResult};
use cairn_env_real::runtime;
use cairn_export::packs::NewRecord;
use cairn_types::{ClientId, Duration, Reserve};
use cairn_wire::mds::small_files::{self, Description, PACKED_SIZE_MAX, PackClass, SmallFileRequest};
use cairn_wire::mds::{LeaseMode, MdsError, MdsReply, MdsRequest, SetAttr, ask};
use std::rc::Rc;
use tokio::sync::oneshot;

/// How a buffer waits for space when the cluster has filled up since it was written.
const SPACE_RETRY: Duration = Duration::from_secs(1);
const SPACE_RETRIES_MAX: u32 = 60;
/// How long repacking an idle file may delay its next open.
const REPACK_TIME_MAX: Duration = Duration::from_secs(2);

async fn run(volume: &dyn Volume, op: BlockOp) -> BlockResult {
    callback(|done| volume.submit(op, done)).await.unwrap_or(Err(BlockError::Closed))
}

impl Content {
    async fn describe(&self) -> Option<(Description, Option<PackClass>)> {
        self.shared.ask(ask::small_files::Describe { inode: self.inode }).await.ok()
    }

    /// None for a file that is not to be packed.
    pub(super) async fn class(&self) -> Option<PackClass> {
        if self.class.get().is_none() {
            self.class.set(Some(self.describe().await.and_then(|(_, class)| class)));
        }
        self.class.get().flatten()
    }

    /// Waits until the metadata servers know all that was answered here, and returns the file's own volume.
    async fn volume_after_commit(&self) -> Result<Rc<dyn Volume>, BlockError> {
        if self.shared.queue.borrow().changes(self.inode) {
            queue::committed(&self.shared).await;
        }
        self.own_volume().ok_or(BlockError::Fenced)
    }

    /// All bytes of a file that is not plain.
    pub(super) async fn load(&self) -> Result<Buf, BlockError> {
        let known = match &*self.form.borrow() {
            Form::Buffered(data) => return Ok(Buf::copy_from(data)),
            Form::Packed { data: Some(data), .. } => return Ok(data.clone()),
            Form::Packed { pointer, .. } => *pointer,
            Form::Plain => unreachable!("a plain file is read from its volume"),
        };
        self.volume_after_commit().await?;
        let pointer = match known {
            Some(pointer) => pointer,
            None => match self.describe().await.and_then(|(description, _)| description.own).map(|own| own.content) {
                Some(small_files::Content::Packed(pointer)) => pointer,
                _ => return Err(BlockError::Fenced),
            },
        };
        let data = self.shared.reader.read(self.inode, pointer).await.map_err(|error| match error {
            // The content cannot change under a valid lease.
            cairn_export::Error::Stale => BlockError::Fenced,
            other => other.into(),
        })?;
        self.form.replace(Form::Packed { pointer: Some(pointer), data: Some(data.clone()) });
        Ok(data)
    }

    /// Makes the file plain. Its pointer goes only when its own volume has the content durably (P1).
    pub(super) async fn unpack(&self) -> Result<(), BlockError> {
        self.unpack_with(Reserve::Overwrite).await
    }

    /// As [`Self::unpack`]. Content that comes from a pack may use `reserve` on full chunk servers.
    pub(super) async fn unpack_with(&self, reserve: Reserve) -> Result<(), BlockError> {
        if self.is_plain() {
            return Ok(());
        }
        let volume = self.volume_after_commit().await?;
        let data = self.load().await?;
        let is_packed = matches!(*self.form.borrow(), Form::Packed { .. });
        if is_packed {
            queue::committed(&self.shared).await;
        }
        if self.key.is_some() {
            self.wants_layers.set(true);
            if callback(|done| volume.take_layers(done)).await != Some(true) {
                self.lose();
                return Err(BlockError::Fenced);
            }
        }
        if !data.is_empty() {
            volume.set_reserve(if is_packed { reserve } else { Reserve::None });
            let written =
                run(&*volume, BlockOp::Write { offset: 0, data, fua: is_packed || self.is_flushed.get() }).await;
            volume.set_reserve(Reserve::None);
            written?;
        }
        if is_packed {
            // The metadata servers would also accept a later lease of this client, so the loss of this one is checked
            // here.
            self.own_volume().ok_or(BlockError::Fenced)?;
            let request = MdsRequest::SmallFile(SmallFileRequest::Unpack { file: self.inode });
            let answer = callback(|done| self.shared.inner.call(request, done)).await;
            self.shared.cache.borrow_mut().forget_node(self.inode);
            answer.and_then(Result::ok).ok_or(BlockError::Fenced)?;
        }
        self.form.replace(Form::Plain);
        Ok(())
    }

    /// Changes attributes. A buffer whose size is reported is packed by the same commit.
    pub fn set_attributes(self: &Rc<Self>, set: SetAttr, done: CallDone) {
        if self.is_idle() && (self.is_plain() || set.size.or(set.grow_to).is_none()) {
            return changes::set_attributes(&self.shared, self.inode, set, None, done);
        }
        let tie = self.shared.queue.borrow().tie(&MdsRequest::SetAttr { inode: self.inode, set: set.clone() });
        self.enqueue(async move |content| {
            let refusal = content.shared.queue.borrow().refusal(tie);
            match refusal {
                Some(error) => done(Err(error)),
                None => done(content.change(set).await),
            }
        });
    }

    async fn commit(&self, set: SetAttr, record: Option<Record>) -> Result<MdsReply, MdsError> {
        if self.is_lost.get() && set.size.or(set.grow_to).is_some() {
            return Err(MdsError::SessionEnded(ClientId(0)));
        }
        let answer = callback(|done| changes::set_attributes(&self.shared, self.inode, set, record, done)).await;
        answer.unwrap_or(Err(MdsError::Unknown))
    }

    async fn change(&self, set: SetAttr) -> Result<MdsReply, MdsError> {
        if self.is_plain() {
            return self.commit(set, None).await;
        }
        if set.size == Some(0) {
            let reply = self.commit(set, None).await?;
            self.form.replace(Form::Buffered(Vec::new()));
            self.size.set(0);
            return Ok(reply);
        }
        let size = self.size.get();
        let is_buffered = matches!(*self.form.borrow(), Form::Buffered(_));
        if set.size.is_none() && set.grow_to <= Some(size) {
            if !is_buffered || set.grow_to.is_none_or(|reported| reported == 0) {
                return self.commit(set, None).await;
            }
            match self.pack(set.clone()).await {
                Some(Err(error @ (MdsError::Posix(_) | MdsError::NotFound(_)))) => return Err(error),
                Some(Ok(reply)) => return Ok(reply),
                _ => {}
            }
        }
        let waits = !self.shared.options.fail_on_no_space && set.size.is_none();
        let mut retries = if waits { SPACE_RETRIES_MAX } else { 0 };
        let reserve = if set.size.is_some_and(|new| new < size) { Reserve::Erase } else { Reserve::Overwrite };
        loop {
            match self.unpack_with(reserve).await {
                Ok(()) => return self.commit(set, None).await,
                Err(BlockError::NoSpace) if retries == 0 => {
                    return Err(MdsError::NoSpace(format!("for the data of {}", self.inode)));
                }
                Err(BlockError::NoSpace) => {
                    retries -= 1;
                    runtime::sleep(SPACE_RETRY).await;
                }
                Err(error) => return Err(MdsError::Unavailable(format!("{}: {error}", self.inode))),
            }
        }
    }

    /// None for a file that has layers.
    async fn new_record(&self, content: Buf) -> Option<NewRecord> {
        let inner = Some(&self.shared.inner).filter(|_| !self.wants_layers.get())?;
        NewRecord::new(inner.cluster(), self.inode, self.key, inner.wall(), content).await.ok()
    }

    /// None when no pack takes the buffer.
    async fn pack(&self, set: SetAttr) -> Option<Result<MdsReply, MdsError>> {
        // Its pointer would wait in the queue, but the size of a plain file does not.
        if self.shared.queue.borrow().may_bypass(Some(self.inode)) {
            return None;
        }
        let class = self.class.get().flatten()?;
        let content = self.load().await.ok()?;
        let new = self.new_record(content).await?;
        let record = if self.shared.options.async_metadata && changes::may_defer(&self.shared, self.inode) {
            Record::New(class, new)
        } else {
            Record::Placed(self.shared.writer().append(class, new).await.ok()?)
        };
        let answer = self.commit(set, Some(record)).await;
        if answer.is_ok() {
            self.shared.inner.client().count(cairn_metrics::Counter::PackedFiles);
            self.form.replace(Form::Packed { pointer: None, data: None });
        }
        Some(answer)
    }

    /// Moves a file that has left its pack, or never got there, into one if it is still small and has no holes.
    async fn repack(&self, volume: &dyn Volume) -> Option<()> {
        let size = Some(self.size.get()).filter(|size| (1..=PACKED_SIZE_MAX).contains(size))?;
        let place = async {
            let (Description { own, .. }, class) = self.describe().await?;
            let attr = own?.attr;
            let class = class.filter(|_| attr.size == size && attr.nlink > 0 && attr.allocated >= size)?;
            let BlockReply::Data(pieces) = run(volume, BlockOp::Read { offset: 0, len: size as u32 }).await.ok()?
            else {
                return None;
            };
            self.shared
                .writer()
                .append(class, self.new_record(Buf::copy_from(&join(pieces.into_vec()))).await?)
                .await
                .ok()
        };
        let placed = runtime::timeout(REPACK_TIME_MAX, place).await.ok()??;
        self.own_volume()?;
        self.commit(SetAttr::default(), Some(Record::Placed(placed))).await.ok()?;
        self.form.replace(Form::Packed { pointer: None, data: None });
        self.shared.inner.client().count(cairn_metrics::Counter::PackedFiles);
        // The volume forgets the chunks that were dropped.
        volume.set_size(FILE_SIZE_MAX);
        volume.set_size(0);
        Some(())
    }

    pub(super) fn end(self: &Rc<Self>, is_idle: bool, done: CloseDone) {
        if self.opened_as.is_some() && self.own_volume().is_none() && self.is_idle() {
            self.is_ended.set(true);
            self.unregister();
            return done();
        }
        self.enqueue(async move |content| {
            let volume = content.volume_after_commit().await.ok();
            // Only a flush may report that writes are lost.
            let is_certain = !content.shared.inner.is_doubtful(cairn_types::VolumeId::of_inode(content.inode));
            let is_finished = is_idle || content.is_wanted_by_reader.get();
            if let Some(volume) = volume.filter(|_| is_finished && is_certain && content.is_plain())
                && content.shared.inner.is_served()
            {
                content.repack(&*volume).await;
            }
            if matches!(&*content.form.borrow(), Form::Buffered(buffer) if !buffer.is_empty()) {
                content.shared.options.log.line(format_args!("{}: appended data could not be stored", content.inode));
                content.lose();
            }
            content.is_ended.set(true);
            content.unregister();
            match content.volume.take() {
                // The client would hand a lease that it keeps to the next open, as that of a plain file.
                Some(volume) if is_idle && content.is_plain() => volume.close(done),
                Some(volume) => volume.release(done),
                None => done(),
            }
        });
    }

    /// Gets a lease for a file that is read without one (S4), or else has the file logic let go of it. The result ends
    /// when one of them is done.
    pub fn take_lease(self: &Rc<Self>) -> oneshot::Receiver<()> {
        let (waiter, done) = oneshot::channel();
        // In turn, so that the next open of the file does not begin before this grant has arrived.
        self.enqueue(async move |content| {
            let known = if let Form::Packed { pointer, .. } = *content.form.borrow() { pointer } else { None };
            let is_same = |now: Option<small_files::Pointer>| match known.zip(now) {
                Some((known, now)) => known.has_content_of(&now),
                None => known == now,
            };
            if content.is_ended.get() {
                return;
            }
            match opening::acquire(&content.shared, content.inode, LeaseMode::Shared).await {
                Ok(Some(now)) if is_same(now.pointer) => return content.attach(now.volume),
                Ok(Some(now)) => _ = callback(|done| now.volume.release(Box::new(|| done(())))).await,
                Err(MdsError::NotFound(_)) => return content.is_deleted.set(true),
                _ => {}
            }
            if !content.is_ended.get() {
                content.end_waiters.borrow_mut().push(waiter);
                content.recall(LeaseMode::Exclusive);
            }
        });
        done
    }
}
