//! Tasks that use volumes and read snapshots.

use super::{CHUNK_SECTORS, SECTOR, SECTORS, State, Task};
use crate::checkers::layers::SessionId;
use crate::checkers::shadow::Invariant;
use crate::stamp::Stamp;
use crate::world::{MS, SECOND};
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_layers::{Error, Volume};
use cairn_wire::mds::layers::ChainOf;
use futures::future::{join, join_all, select};
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;

/// Longest pause between two operations of one queue.
pub(super) const THINK: u64 = 250 * MS;
/// A volume whose user has not written for this long is taken over.
const TAKE_OVER_AFTER: u64 = 3 * SECOND;

pub(super) struct Session {
    id: SessionId,
    index: usize,
    volume: Volume,
    /// Sectors with an operation in flight.
    busy: RefCell<Vec<Range<usize>>>,
    is_over: Cell<bool>,
}

impl Task {
    /// Opens one volume after the other and works on it.
    pub(super) async fn use_volumes(self) {
        while self.pause(SECOND).await {
            let now = self.link.time();
            let available = |state: &State| {
                let is_free = |index: &usize| {
                    let volume = &state.volumes[*index];
                    let is_unused = Rc::strong_count(&volume.users) == 1 || now > volume.active_at + TAKE_OVER_AFTER;
                    is_unused && !state.is_rolling_back(*index)
                };
                state.live_volumes().into_iter().filter(is_free).collect()
            };
            let Some(index) = self.pick(available) else { continue };
            self.state().volumes[index].active_at = now;
            let _user = Rc::clone(&self.state().volumes[index].users);
            if let Err(error) = self.use_volume(index).await {
                self.judge(&format!("the use of v{index}"), &error);
            }
        }
    }

    pub(super) async fn open(&self, index: usize, read_only: bool) -> Result<Session, Error> {
        let id = self.state().volumes[index].id;
        let volume = self.cluster.open(ChainOf::Volume(id), read_only).await?;
        let session = self.state().history.open(index);
        self.log(&format!("opened v{index} ({id}) as {session:?}, read-only {read_only}, {:?}", volume.lease()));
        Ok(Session { id: session, index, volume, busy: RefCell::default(), is_over: Cell::new(false) })
    }

    pub(super) async fn close(&self, session: Session) -> Result<(), Error> {
        let start = self.tick();
        self.log(&format!("closes v{}", session.index));
        session.volume.close().await?;
        self.state().history.flushed(session.id, start);
        Ok(())
    }

    async fn use_volume(&self, index: usize) -> Result<(), Error> {
        let read_only = self.one_in(8);
        let session = match self.open(index, read_only).await {
            // This client is opening it for a snapshot.
            Err(Error::Open(cairn_client::OpenError::InUse(_))) => return Ok(()),
            session => session?,
        };
        let until = self.link.time() + self.below(if read_only { 2 * SECOND } else { 12 * SECOND });
        let writes = async {
            join_all((0..2).map(|_| self.keep_writing(&session, until, read_only))).await;
            session.is_over.set(true);
        };
        // Reads go on while writes are stuck: a holder that is cut off must not return stale data.
        let reads = async {
            while self.pause(THINK).await && !session.is_over.get() {
                self.operate(&session, true).await;
            }
        };
        // A flush right after a cut has to cover the old head.
        let flushes = async {
            loop {
                self.link.next_vote().await;
                if !self.one_in(4) {
                    self.end_on_error(&session, self.flush(&session).await);
                }
            }
        };
        select(pin!(join(writes, reads)), pin!(flushes)).await;
        self.close(session).await
    }

    async fn keep_writing(&self, session: &Session, until: u64, read_only: bool) {
        loop {
            let now = self.link.time();
            let burst = self.state().burst.clone();
            let think = self.below(if burst.contains(&now) { MS } else { THINK });
            self.sleep(if burst.start > now { think.min(burst.start - now) } else { think }).await;
            let must_leave = {
                let state = self.state();
                state.is_stopping || state.is_rolling_back(session.index) || state.volumes[session.index].is_doomed
            };
            if must_leave || session.is_over.get() || now > until {
                return;
            }
            self.operate(session, read_only).await;
        }
    }

    fn end_on_error(&self, session: &Session, result: Result<(), Error>) {
        if let Err(error) = result {
            self.judge(&format!("an operation on v{}", session.index), &error);
            session.is_over.set(true);
        }
    }

    /// Mostly near the start or across the chunk boundary, and mostly whole blocks.
    fn draw_sectors(&self, is_long: bool) -> Range<usize> {
        let below = |bound: usize| self.below(bound as u64) as usize;
        let first = match below(5) {
            0 => below(SECTORS),
            1 | 2 => below(256),
            _ => CHUNK_SECTORS - 192 + below(320),
        };
        let end = (first + 1 + below(if is_long { 400 } else { 24 })).min(SECTORS);
        if self.one_in(3) { first..end } else { first / 8 * 8..end.next_multiple_of(8) }
    }

    async fn operate(&self, session: &Session, only_read: bool) {
        let choice = self.below(if only_read { 20 } else { 100 });
        let sectors = match choice {
            84 | 92 if self.one_in(2) => 0..CHUNK_SECTORS,
            0..20 | 84.. => self.draw_sectors(self.one_in(2)),
            _ => self.draw_sectors(self.one_in(12)),
        };
        if session.busy.borrow().iter().any(|busy| busy.start < sectors.end && sectors.start < busy.end) {
            return;
        }
        session.busy.borrow_mut().push(sectors.clone());
        let result = match choice {
            0..2 => self.check_holes(session, sectors.clone()).await,
            2..20 => self.check_read(session, sectors.clone()).await,
            20..26 => self.flush(session).await,
            _ => self.write(session, sectors.clone(), choice).await,
        };
        session.busy.borrow_mut().retain(|busy| *busy != sectors);
        self.end_on_error(session, result);
    }

    async fn flush(&self, session: &Session) -> Result<(), Error> {
        let start = self.tick();
        match session.volume.run(BlockOp::Flush).await {
            Ok(_) => self.state().history.flushed(session.id, start),
            // About an earlier session; this flush promises nothing.
            Err(Error::Block(BlockError::LostWrites)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    pub(super) async fn write(&self, session: &Session, sectors: Range<usize>, choice: u64) -> Result<(), Error> {
        let (offset, len) = self.bytes(&sectors);
        let start = self.tick();
        let is_zero = choice >= 78;
        let fua = choice < 92 && self.one_in(10);
        let write = self.state().history.write(session.id, start, sectors.clone(), is_zero);
        let value = if is_zero { 0 } else { write.value() as u64 };
        let (kind, op) = match choice {
            ..84 => {
                let mut bytes = vec![0; len as usize];
                let parts = sectors.clone().zip(bytes.chunks_exact_mut(SECTOR));
                parts.for_each(|(sector, part)| Stamp::fill(part, 0, sector as u64, value));
                ("write", BlockOp::Write { offset, data: Buf::copy_from(&bytes), fua })
            }
            84..92 => ("write-zeroes", BlockOp::WriteZeroes { offset, len, fua }),
            _ => ("discard", BlockOp::Discard { offset, len }),
        };
        if self.state().verbose {
            self.log(&format!("v{}: {kind} of {value} to {sectors:?}, fua {fua}", session.index));
        }
        session.volume.run(op).await?;
        let end = self.tick();
        let mut state = self.state();
        state.history.acknowledge(write, end, fua);
        state.volumes[session.index].active_at = self.link.time();
        state.work.0 += 1;
        Ok(())
    }

    fn observe(&self, session: &Session, start: u64, first: usize, values: &[usize]) {
        let end = self.tick();
        let mut state = self.state();
        if let Err(what) = state.history.read(session.id, start..end, first, values) {
            let what = format!("a volume does not read as written: v{}, {:?}: {what}", session.index, session.id);
            state.fail(Invariant::I13, what);
        }
    }

    pub(super) async fn check_read(&self, session: &Session, sectors: Range<usize>) -> Result<(), Error> {
        let start = self.tick();
        let values = self.read(&session.volume, sectors.clone()).await?;
        self.observe(session, start, sectors.start, &values);
        Ok(())
    }

    /// A hole counts as a read of zeros.
    async fn check_holes(&self, session: &Session, sectors: Range<usize>) -> Result<(), Error> {
        let (offset, len) = self.bytes(&sectors);
        let start = self.tick();
        let BlockReply::Extents(extents) = session.volume.run(BlockOp::Extents { offset, len }).await? else {
            panic!("an extent query was answered without extents");
        };
        for hole in extents.iter().filter(|extent| !extent.data) {
            let first = sectors.start + (hole.offset - offset) as usize / SECTOR;
            self.observe(session, start, first, &vec![0; hole.len as usize / SECTOR]);
        }
        Ok(())
    }

    /// Keeps one snapshot after the other open for a while, also after it was deleted.
    pub(super) async fn read_snapshots(self) {
        while self.pause(SECOND).await {
            let Some(index) = self.pick(State::live_snapshots) else { continue };
            let reading = async {
                let snapshot = self.open_snapshot(index).await?;
                while self.pause(2 * THINK).await && !self.one_in(20) {
                    self.compare(&snapshot, index, self.draw_sectors(true)).await?;
                }
                Ok(())
            };
            if let Some(error) = reading.await.err().filter(|_| !self.state().snapshots[index].is_doomed) {
                self.judge("a read of a snapshot", &error);
            }
        }
    }

    pub(super) async fn open_snapshot(&self, index: usize) -> Result<Volume, Error> {
        let layer = self.state().snapshots[index].info.layer;
        let opened = self.cluster.open(ChainOf::Layer(layer), true).await;
        if opened.as_ref().is_err_and(Error::is_not_found) && !self.state().snapshots[index].is_doomed {
            self.state().fail(Invariant::I13, format!("a snapshot is gone: {layer}"));
        }
        opened
    }

    pub(super) async fn compare(&self, snapshot: &Volume, index: usize, sectors: Range<usize>) -> Result<(), Error> {
        let values = self.read(snapshot, sectors.clone()).await?;
        let mut state = self.state();
        let known = &state.snapshots[index];
        if let Some((sector, value)) = sectors.zip(values).find(|(sector, value)| known.cut.content[*sector] != *value)
        {
            let name = &known.info.label.name;
            let volume = known.cut.volume;
            let before = known.cut.content[sector];
            let what = format!("a snapshot has changed: {name} of v{volume}: sector {sector} from {before} to {value}");
            state.fail(Invariant::I13, what);
        }
        Ok(())
    }
}
