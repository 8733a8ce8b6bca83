//! Journals of chunk servers. A server that has one has it as its second disk.

use super::cluster::format_disk;
use cairn_env::DiskRequest;
use cairn_env_sim::SimDisk;
use cairn_journal::format::{self, JournalId};
use cairn_journal::{Blocking, Config, Device};
use cairn_stdx::Rng;

/// Far below the sizes that operators use, so that the ring wraps and gets full.
pub(super) const SIZES: [u64; 3] = [format::SIZE_MIN, 1 << 20, 4 << 20];
const ID: JournalId = [9; 16];

pub(super) fn create(size: u64) -> SimDisk {
    format_disk(size, format::create(ID, size))
}

/// How the journal among `disks` is opened, if there is one.
pub(super) fn config(disks: &[SimDisk], session: impl FnOnce() -> u64) -> Option<Config> {
    let [main, log, ..] = disks else { return None };
    Some(Config { id: ID, log_size: log.size(), main_size: main.size(), session: session(), writes_back: true })
}

/// One of the disks of a server. Nothing is drawn where there is only one.
pub(super) fn any_disk<'a>(disks: &'a mut [SimDisk], rng: &mut Rng) -> &'a mut SimDisk {
    let index = usize::from(disks.len() > 1 && rng.chance(1, 2));
    &mut disks[index]
}

/// A copy of the main disk of a stopped server, as `cairn configure-cs` leaves it when it removes the journal.
pub(super) fn drained(disks: &[SimDisk]) -> Result<SimDisk, String> {
    let mut copies = disks.to_vec();
    if let Some(config) = config(disks, || 0) {
        let run = |device: Device, request: DiskRequest| {
            let io = request.io;
            let disk = &mut copies[usize::from(device == Device::Log)];
            disk.submit(request);
            disk.complete(io).expect("a request of a disk at rest ends at once")
        };
        let outcome = Blocking::open(config, run).and_then(|mut journal| journal.drain());
        outcome.map_err(|error| format!("its journal cannot be drained: {error}"))?;
    }
    Ok(copies.swap_remove(0))
}
