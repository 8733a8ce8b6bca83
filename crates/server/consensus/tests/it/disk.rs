//! A disk whose unflushed 512-byte sectors may be lost one by one, and that may do wrong without a word.

use cairn_env::{Buf, DiskOp};
use cairn_stdx::Rng;

const SECTOR: usize = 512;

/// What a disk does wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wrong {
    /// Flushes succeed, but make nothing durable.
    Lies,
    /// A write is acknowledged and never happens.
    Loses,
    /// A write lands in another place.
    Misdirects,
    /// Once, all that is read is what was there some time ago.
    ReadsStale,
    /// Bits of the newest writes flip.
    Rots,
}

/// Durable bytes and completed writes that no flush has covered yet.
pub struct SimDisk {
    pub durable: Vec<u8>,
    pub volatile: Vec<(u64, Vec<u8>)>,
    write_through: bool,
    wrong: Option<Wrong>,
    /// The next write is lost, or lands here.
    stray: Option<Option<u64>>,
    old: Option<Vec<u8>>,
    newest: u64,
}

impl SimDisk {
    pub fn new(size: u64, write_through: bool) -> Self {
        let durable = vec![0; size as usize];
        Self { durable, volatile: Vec::new(), write_through, wrong: None, stray: None, old: None, newest: 0 }
    }

    /// From now on the disk does this wrong, now and then.
    pub fn go_wrong(&mut self, wrong: Option<Wrong>) {
        self.wrong = wrong;
        self.stray = None;
        self.old = None;
    }

    /// Time for another wrong.
    pub fn err(&mut self, rng: &mut Rng) {
        let pages = self.durable.len() as u64 / 4096;
        match self.wrong {
            None | Some(Wrong::Lies) => {}
            Some(Wrong::Loses) => self.stray = Some(None),
            Some(Wrong::Misdirects) => self.stray = Some(Some(rng.below(pages) * 4096)),
            Some(Wrong::ReadsStale) => self.old = Some(self.durable.clone()),
            Some(Wrong::Rots) => {
                let at = self.newest as usize + rng.below(300) as usize;
                self.durable[at] ^= 1 << rng.below(8);
            }
        }
    }

    fn put(bytes: &mut [u8], offset: u64, data: &[u8]) {
        bytes[offset as usize..offset as usize + data.len()].copy_from_slice(data);
    }

    /// Carries out an operation completely. `flush_covers` is the number of volatile writes when a flush was issued.
    pub fn complete(&mut self, op: &DiskOp, flush_covers: usize) -> Buf {
        match op {
            DiskOp::Read { offset, len } => {
                let from = *offset as usize;
                let to = *offset as usize + *len as usize;
                if let Some(old) = self.old.take() {
                    return Buf::copy_from(&old[from..to]);
                }
                let mut bytes = self.durable[from..to].to_vec();
                for (at, data) in &self.volatile {
                    let start = *at as usize;
                    let end = *at as usize + data.len();
                    let low = start.max(from);
                    let high = end.min(to);
                    if low < high {
                        bytes[low - from..high - from].copy_from_slice(&data[low - start..high - start]);
                    }
                }
                Buf::copy_from(&bytes)
            }
            DiskOp::Write { offset, bufs } => {
                let data = joined(bufs);
                self.newest = *offset;
                let offset = match self.stray.take() {
                    None => *offset,
                    Some(None) => return Buf::default(),
                    Some(Some(elsewhere)) => elsewhere.min((self.durable.len() - data.len()) as u64),
                };
                if self.write_through && self.wrong != Some(Wrong::Lies) {
                    Self::put(&mut self.durable, offset, &data);
                } else {
                    self.volatile.push((offset, data));
                }
                Buf::default()
            }
            DiskOp::Flush if self.wrong == Some(Wrong::Lies) => Buf::default(),
            DiskOp::Flush => {
                for (offset, data) in self.volatile.drain(..flush_covers.min(self.volatile.len())) {
                    Self::put(&mut self.durable, offset, &data);
                }
                Buf::default()
            }
        }
    }

    /// A write that was in flight when the process died: some of its sectors arrive.
    pub fn tear(&mut self, op: &DiskOp, rng: &mut Rng) {
        if let DiskOp::Write { offset, bufs } = op {
            let data = joined(bufs);
            let keep = rng.below(5);
            for (i, sector) in data.chunks(SECTOR).enumerate() {
                if rng.below(4) < keep {
                    self.volatile.push((*offset + (i * SECTOR) as u64, sector.to_vec()));
                }
            }
        }
    }

    /// The power goes: any subset of the sectors that no flush covered is lost.
    pub fn cut(&mut self, rng: &mut Rng) {
        if self.wrong == Some(Wrong::Lies) && rng.chance(7, 8) {
            // What lay in the cache longest is written mostly, and what came last is gone: a log in perfect order.
            self.volatile.truncate(rng.below(self.volatile.len() as u64 + 1) as usize);
            self.volatile.drain(..).for_each(|(offset, data)| Self::put(&mut self.durable, offset, &data));
        }
        let keep = rng.below(5);
        for (offset, data) in std::mem::take(&mut self.volatile) {
            for (i, sector) in data.chunks(SECTOR).enumerate() {
                if rng.below(4) < keep {
                    Self::put(&mut self.durable, offset + (i * SECTOR) as u64, sector);
                }
            }
        }
    }
}

fn joined(bufs: &[Buf]) -> Vec<u8> {
    let slices: Vec<&[u8]> = bufs.iter().map(|buf| &buf[..]).collect();
    slices.concat()
}
