//! `bench --suite journal`: synced 4 KiB writes to a store on a disk of 200 IOPS, with and without a journal.
//!
//! The store and the journal are the real ones, on real files behind the real disk ring. The main disk is throttled by
//! releasing one read or write to it every 5 ms. Its flushes are free, which favors the run without a journal.

use super::report::{Goal, Line};
use super::{BenchArgs, raw_dir, report_of};
use anyhow::{Context as _, Result, bail};
use cairn_command::context::Context;
use cairn_command::report::Report;
use cairn_env::{Buf, DiskOp, DiskRequest};
use cairn_env_real::{Disk, DiskOptions, Identity, Reactor, ReactorConfig, ReactorOptions, Stopped};
use cairn_journal::{Config, Device, Journal, Output};
use cairn_store::{Store, StoreConfig, StoreOptions, StoreOutput, StoreRequest};
use cairn_types::{
    ChunkId, ChunkVersion, ClusterId, CsId, Duration, Epoch, Instant, LayerId, NodeId, Sequence, VolumeId,
};
use cairn_wire::auth::ClusterKey;
use cairn_wire::{DiskIndex, Effects, Event, Now, Process};
use std::collections::VecDeque;
use std::os::unix::fs::FileExt;
use std::path::Path;

const MAIN_PERIOD: Duration = Duration::from_millis(5);
const FILE_SIZE: u64 = 64 << 20;
const CHUNK_BLOCKS: u32 = 4096;
const WRITES: u64 = 1000;
const RATIO_MIN: f64 = 10.0;

/// Writes one block after the other, each synced.
struct Burst {
    store: Store,
    store_out: StoreOutput,
    journal: Option<Journal>,
    journal_out: Output,
    throttled: VecDeque<DiskRequest>,
    main_free_at: Instant,
    submitted: u64,
    began: Instant,
    took: Option<Duration>,
}

impl Burst {
    fn submit_next(&mut self, now: Instant) {
        if self.submitted == 0 {
            self.began = now;
        }
        if self.submitted == WRITES {
            self.took = Some(now.saturating_since(self.began));
            return;
        }
        self.submitted += 1;
        let data = Buf::copy_from(&self.submitted.to_le_bytes().repeat(512));
        let write = StoreRequest::Write {
            chunk: ChunkId(1),
            version: ChunkVersion(1),
            epoch: Epoch(1),
            sequence: Sequence(self.submitted),
            first_block: (self.submitted * 1237 % u64::from(CHUNK_BLOCKS)) as u32,
            checksums: vec![cairn_stdx::checksum::crc64(&data)].into(),
            data,
            durable: true,
            copied: false,
        };
        self.store.submit(self.submitted, write, &mut self.store_out);
    }

    /// Passes requests down and answers up. Returns true if there were answers.
    fn pump(&mut self, now: Instant, out: &mut Effects) -> Result<bool> {
        self.store.turn(&mut self.store_out);
        for request in self.store_out.disk.drain(..) {
            match &mut self.journal {
                Some(journal) => journal.submit(request, &mut self.journal_out),
                None => self.throttled.push_back(request),
            }
        }
        for (device, request) in self.journal_out.disk.drain(..) {
            match device {
                Device::Main => self.throttled.push_back(request),
                Device::Log => out.disk.push((DiskIndex(1), request)),
            }
        }
        let has_answers =
            !self.journal_out.done.is_empty() || !self.store_out.done.is_empty() || self.store_out.opened.is_some();
        self.journal_out.done.drain(..).for_each(|done| self.store.disk_done(done, &mut self.store_out));
        if self.store_out.opened.take().transpose()?.is_some() {
            let chunk = ChunkId(1);
            let volume = VolumeId(1);
            let layer = LayerId(1);
            let version = ChunkVersion(1);
            let index = 0;
            let block_count = CHUNK_BLOCKS;
            let tag = Vec::new();
            let create = StoreRequest::CreateChunk { chunk, volume, layer, index, block_count, version, tag };
            self.store.submit(0, create, &mut self.store_out);
        }
        if let Some((_, result)) = self.store_out.done.pop() {
            result?;
            self.submit_next(now);
        }
        Ok(has_answers)
    }

    fn turn(&mut self, now: Instant, out: &mut Effects) -> Result<()> {
        while self.pump(now, out)? {}
        while let Some(request) =
            self.throttled.pop_front_if(|it| matches!(it.op, DiskOp::Flush) || self.main_free_at <= now)
        {
            if !matches!(request.op, DiskOp::Flush) {
                self.main_free_at = now + MAIN_PERIOD;
            }
            out.disk.push((DiskIndex(0), request));
        }
        if !self.throttled.is_empty() {
            out.wake_at(self.main_free_at);
        }
        Ok(())
    }
}

impl Process for Burst {
    fn step(&mut self, now: Now, event: Event, out: &mut Effects) {
        match (event, &mut self.journal) {
            (Event::Start, _) => self.store.start(&mut self.store_out),
            (Event::Disk(_, done), Some(journal)) => journal.disk_done(done, &mut self.journal_out),
            (Event::Disk(_, done), None) => self.store.disk_done(done, &mut self.store_out),
            (Event::Turn, _) => out.fatal = self.turn(now.mono, out).err().map(|error| format!("{error:#}")),
            (Event::Net(_) | Event::Timer, _) => {}
        }
    }
}

fn formatted(path: &Path, ops: Vec<DiskOp>) -> Result<Disk> {
    Disk::create_filled(path, FILE_SIZE, |_| {})?;
    let file = std::fs::File::options().write(true).open(path)?;
    for op in ops {
        if let DiskOp::Write { offset, bufs } = op {
            file.write_all_at(&bufs.iter().map(|buf| &buf[..]).collect::<Vec<_>>().concat(), offset)?;
        }
    }
    file.sync_all()?;
    Ok(Disk::open_file(path, DiskOptions::default())?)
}

/// Synced writes per second.
fn measure(parent: &Path, has_journal: bool) -> Result<f64> {
    let dir = tempfile::tempdir_in(parent).with_context(|| format!("create a directory in {}", parent.display()))?;
    let id = [1; 16];
    let mut journal_out = Output::default();
    let store = cairn_store::format(&StoreConfig { cluster: ClusterId(id), store_uuid: id }, FILE_SIZE)?;
    let log = cairn_journal::format::create(id, FILE_SIZE);
    let disks = vec![formatted(&dir.path().join("store"), store)?, formatted(&dir.path().join("journal"), log)?];
    let config = Config { id, log_size: FILE_SIZE, main_size: FILE_SIZE, session: 1, writes_back: true };
    let burst = Burst {
        store: Store::new(FILE_SIZE, StoreOptions::default()),
        store_out: StoreOutput::default(),
        journal: has_journal.then(|| Journal::open(config, &mut journal_out)),
        journal_out,
        throttled: VecDeque::new(),
        main_free_at: Instant(0),
        submitted: 0,
        began: Instant(0),
        took: None,
    };
    // The reactor opens no connection, so the key is never used.
    let key = ClusterKey::from_hex(&"00".repeat(32)).context("make a key")?;
    let identity = Identity { key, cluster_name: "bench".to_owned(), cluster: None, node: NodeId::Cs(CsId(0)) };
    let config = ReactorConfig { identity, listen: Vec::new(), disks, options: ReactorOptions::default() };
    cairn_env_real::block_on_local(async {
        let reactor = Reactor::start(config, burst)?;
        reactor.after_turn(|reactor| {
            if reactor.peek(|burst| burst.took.is_some()) {
                reactor.stop();
            }
        });
        if let Stopped::Fatal(reason) = reactor.stopped().await {
            bail!("{reason}");
        }
        Ok(WRITES as f64 / reactor.peek(|burst| burst.took).context("the burst did not end")?.as_secs_f64())
    })?
}

pub fn run(_: &Context, args: &BenchArgs) -> Result<Report> {
    let without = measure(&raw_dir(args), false)?;
    let with = measure(&raw_dir(args), true)?;
    let name = "gain of a journal on a 200 IOPS disk";
    let note = format!("{with:.0} against {without:.0} synced 4 KiB writes per second, {WRITES} at depth 1");
    report_of(&[Line::new(name, with / without, "x", Goal::AtLeast, RATIO_MIN, note)])
}
