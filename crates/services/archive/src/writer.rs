//! Follows the log into one half of the ring, and writes a base whenever the other half is still needed.

use crate::frame::{self, Base, Frame, Label};
use crate::keys::Sealer;
use crate::space::{Region, Space, failed, place};
use cairn_client::{LocalClient, LocalVolume, roster};
use cairn_env_real::trust::Roster;
use cairn_env_real::{clock, runtime};
use cairn_service::{Duty, Error, StatePages};
use cairn_stdx::{limit, planted};
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Duration, VolumeId};
use cairn_wire::mds::archive::{CHUNK_SIZE, Entries, Position};
use cairn_wire::mds::ask;
use std::cell::Cell;
use tokio::sync::Notify;

/// Each write makes three disks flush, so entries are gathered for this long.
const WRITE_PAUSE: Duration = Duration::from_millis(200);
/// So many commands in one reply show a backlog, which is written without that pause.
const BACKLOG_BYTES: usize = 256 << 10;
const BASE_AGE_MAX: Duration = Duration::from_secs(86_400);
/// The subject under which the duty reports the failures of bases.
pub(crate) const BASE: &str = "base";

fn half_size_min() -> u64 {
    limit!(8 << 20, 128 << 10)
}

fn slot_size_min() -> u64 {
    limit!(1 << 20, 256 << 10)
}

fn with_spare(size: u64) -> u64 {
    (size + size / 4).max(slot_size_min())
}

/// What the volume holds.
#[derive(Clone, Copy, Debug, Default)]
struct Contents {
    /// The newest complete base, with its slot.
    base: Option<(usize, Base)>,
    /// The half that is appended to, and the offset of its end.
    half: usize,
    end: u64,
    /// The index of the last entry in each half.
    last_of_half: [u64; 2],
    /// The log has all entries after this index up to `position`.
    unbroken_after: u64,
    position: Position,
}

impl Contents {
    fn base_index(&self) -> u64 {
        self.base.map_or(0, |(_, base)| base.index)
    }

    fn is_unbroken(&self) -> bool {
        self.base.is_some() && self.base_index() >= self.unbroken_after
    }

    /// The index up to which a recovery could replay the archive, at least.
    fn written(&self) -> u64 {
        if self.is_unbroken() { self.position.index.max(self.base_index()) } else { self.base_index() }
    }

    fn is_other_half_free(&self) -> bool {
        self.last_of_half[1 - self.half] <= self.base_index()
    }

    fn skip_to(&mut self, index: u64) {
        if index > self.position.index {
            self.position = Position { index, digest: None };
            self.unbroken_after = index;
        }
    }

    /// The time until the next base is due.
    fn base_due_in(&self) -> Duration {
        match self.base.filter(|_| self.is_unbroken() && self.is_other_half_free()) {
            Some((_, base)) => BASE_AGE_MAX.saturating_sub(clock::wall().abs_diff(base.made_ns)),
            None => Duration::ZERO,
        }
    }
}

/// The key of the log's frames, which follows the roster that comes with the entries.
struct LogKey {
    sealer: Sealer,
    roster_revision: u64,
    is_escrow_written: bool,
}

pub(crate) struct Writer<'a> {
    client: &'a LocalClient,
    archive: VolumeId,
    space: Space,
    contents: Cell<Contents>,
    /// Wakes the writer of bases.
    base_wanted: Notify,
}

impl<'a> Writer<'a> {
    /// Takes over from the last writer.
    pub async fn open(client: &'a LocalClient, volume: LocalVolume) -> Result<Self, Error> {
        let archive = volume.id();
        let space = Space::open(volume).await?;
        let contents = Cell::new(read_contents(archive, &space).await?);
        for half in [0, 1] {
            space.prepare(client, Region::Half(half), half_size_min()).await?;
        }
        Ok(Self { client, archive, space, contents, base_wanted: Notify::new() })
    }

    fn change(&self, change: impl FnOnce(&mut Contents)) {
        let mut contents = self.contents.get();
        change(&mut contents);
        self.contents.set(contents);
    }

    fn sealer(&self, roster: &Roster) -> Result<Sealer, Error> {
        let text = "this host's auth_digest.key does not open the cluster secret; copy that file from another host";
        Sealer::new(roster, self.client.trust().cluster_key()).ok_or_else(|| failed(text))
    }

    /// Writes the entries as they are committed.
    pub async fn follow(&self, duty: &Duty) -> Result<!, Error> {
        let sealer = self.sealer(&roster::read(self.client).await?)?;
        let mut key = LogKey { sealer, roster_revision: 0, is_escrow_written: false };
        loop {
            let pause = duty.step(self.write_next_entries(&mut key)).await?;
            if !pause.is_zero() {
                runtime::sleep(pause).await;
            }
        }
    }

    /// Returns how long to pause.
    async fn write_next_entries(&self, key: &mut LogKey) -> Result<Duration, Error> {
        self.change(|contents| contents.skip_to(contents.base_index()));
        let contents = self.contents.get();
        let request = ask::archive::Entries {
            archive: self.archive,
            after: contents.position,
            written: contents.written(),
            roster_revision: key.roster_revision,
        };
        let Entries { after, last, term, commands, roster } = self.client.ask(request).await?;
        if let Some((revision, record)) = roster {
            let roster = Roster::decode(&record).map_err(failed)?.merged_with(&self.client.trust().roster());
            let sealer = self.sealer(&roster)?;
            let is_escrow_written = key.is_escrow_written && sealer.escrow == key.sealer.escrow;
            *key = LogKey { sealer, roster_revision: revision, is_escrow_written };
        }
        if after > contents.position.index {
            self.change(|contents| contents.skip_to(after));
            self.base_wanted.notify_one();
        }
        if last.index == after {
            return Ok(Duration::ZERO);
        }
        let label = Label::Entries { after, last, term };
        let frame = frame::seal(self.archive, label, &commands, &key.sealer, !key.is_escrow_written);
        let Some((half, offset)) = self.place_in_ring(frame.len()) else { return Ok(WRITE_PAUSE) };
        self.space.write(Region::Half(half), offset, &frame, true).await?;
        key.is_escrow_written = true;
        self.change(|contents| {
            contents.half = half;
            contents.end = offset + frame.len() as u64;
            contents.last_of_half[half] = last.index;
            contents.position = last;
        });
        if half != contents.half {
            self.base_wanted.notify_one();
        }
        Ok(if frame.len() >= BACKLOG_BYTES { Duration::ZERO } else { WRITE_PAUSE })
    }

    /// The half and the offset for the next frame. None while the ring is full of entries that the base needs.
    fn place_in_ring(&self, size: usize) -> Option<(usize, u64)> {
        let contents = self.contents.get();
        let offset = place(contents.end, size);
        if offset + size as u64 <= self.space.prepared(Region::Half(contents.half)) {
            return Some((contents.half, offset));
        }
        (contents.is_other_half_free() || planted!("ring_overruns_base")).then_some((1 - contents.half, 0))
    }

    /// Writes a base whenever one is due. The log goes on while that fails.
    pub async fn renew_bases(&self, duty: &Duty) -> ! {
        loop {
            let due_in = self.contents.get().base_due_in();
            if !due_in.is_zero() {
                duty.note_success(BASE);
                let _ = runtime::timeout(due_in, self.base_wanted.notified()).await;
            } else if let Err(error) = self.write_base().await {
                runtime::sleep(duty.note_failure(BASE, &error)).await;
            }
        }
    }

    async fn write_base(&self) -> Result<(), Error> {
        let slot = match self.contents.get().base {
            Some((newest, _)) if planted!("base_overwrites_newest") => newest,
            Some((newest, _)) => 1 - newest,
            None => 0,
        };
        let region = Region::Slot(slot);
        let mut pages = StatePages::new(self.client);
        let (index, term, mut pairs) = pages.read().await?;
        // The roster is read after the state, so no earlier password opens that.
        let sealer = self.sealer(&roster::read(self.client).await?)?;
        let id = u64::from_le_bytes(cairn_env_real::random_bytes());
        let mut base = Base { id, index, term, pages: 0, size: BLOCK_SIZE_U64, made_ns: clock::wall() };
        while !pairs.is_empty() {
            let label = Label::Page { base: id, number: base.pages };
            let frame = frame::seal(self.archive, label, &pairs, &sealer, base.pages == 0);
            let offset = place(base.size, frame.len());
            base.size = offset + frame.len() as u64;
            base.pages += 1;
            if base.size > self.space.prepared(region) {
                // The leader gives up a reader that pauses for long, so the slot grows in short steps.
                self.space.prepare(self.client, region, with_spare(base.size).min(base.size + CHUNK_SIZE)).await?;
            }
            self.space.write(region, offset, &frame, false).await?;
            pairs = pages.read().await?.2;
        }
        self.space.flush().await?;
        self.space.write(region, 0, &frame::seal(self.archive, Label::Base(base), &(), &sealer, false), true).await?;
        self.change(|contents| contents.base = Some((slot, base)));
        if let Err(error) = self.prepare_for(base.size).await {
            tracing::info!("the log archive has no room to grow: {error}");
        }
        Ok(())
    }

    /// Makes room for the next bases, and a ring that is as large as one.
    async fn prepare_for(&self, base_size: u64) -> Result<(), Error> {
        for number in [0, 1] {
            self.space.prepare(self.client, Region::Slot(number), with_spare(base_size)).await?;
        }
        for number in [0, 1] {
            self.space.prepare(self.client, Region::Half(number), base_size / 2).await?;
        }
        Ok(())
    }
}

async fn read_contents(archive: VolumeId, space: &Space) -> Result<Contents, Error> {
    let mut contents = Contents::default();
    for slot in [0, 1] {
        let block = space.read(Region::Slot(slot), 0, BLOCK_SIZE_U64).await?;
        if let Some(Label::Base(base)) = Frame::parse(&block).map(|frame| frame.header.label)
            && base.index >= contents.base_index()
        {
            contents.base = Some((slot, base));
        }
    }
    let mut ranges = Vec::new();
    for half in [0, 1] {
        for start in (0..space.prepared(Region::Half(half))).step_by(CHUNK_SIZE as usize) {
            let chunk = space.read(Region::Half(half), start, CHUNK_SIZE).await?;
            for (offset, frame) in frame::find(archive, &chunk) {
                let Label::Entries { after, last, .. } = frame.header.label else { continue };
                ranges.push((after, last.index));
                contents.last_of_half[half] = contents.last_of_half[half].max(last.index);
                if last.index > contents.position.index {
                    contents.position = last;
                    contents.half = half;
                    contents.end = start + (offset + frame.bytes.len()).next_multiple_of(BLOCK_SIZE) as u64;
                }
            }
        }
    }
    ranges.sort_by_key(|(_, last)| std::cmp::Reverse(*last));
    let extend = |start: u64, (after, last): (u64, u64)| if last >= start { start.min(after) } else { start };
    contents.unbroken_after = ranges.into_iter().fold(contents.position.index, extend);
    Ok(contents)
}
