//! A backup of metadata: the file, and a recovery that goes by the state in it.

use super::listings::{listings, options};
use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, samples, seed};
use cairn_mds::backup_file::{BackupHeader, BackupWriter, read};
use cairn_meta::recover::recover;
use cairn_meta::{BaseKv, MemKv};
use cairn_stdx::checksum::crc64;
use cairn_types::Timestamp;

pub const TARGET: Target = Target {
    name: "backup",
    covers: "the file of `metadata backup` with its checksums corrected, and a recovery that goes by what it says",
    entry: "cairn_mds::backup_file::read, cairn_meta::recover::recover",
    shape: Shape::Bytes,
    bound: Bound {
        base: 64 << 10,
        factor: 32,
        why: "a pair of a few bytes is two vectors in memory, and three while the state is made; the file is the operator's own",
    },
    run,
    seal: |bytes| seal(bytes),
    seeds,
};

const HEADER: usize = 64;
const BLOCK_HEADER: usize = 16;

fn run(bytes: &[u8]) {
    match measured(bytes.len(), || read(bytes)) {
        Ok((_, pairs)) => {
            let state: MemKv = pairs.into_iter().collect();
            let listings = listings();
            match measured(bytes.len(), || recover(&options(), &listings, Some(state))) {
                Ok((_, report)) => drop(report.to_string()),
                Err(error) => drop(error.to_string()),
            }
        }
        Err(error) => drop(error.to_string()),
    }
}

fn number(bytes: &[u8], at: usize) -> usize {
    bytes.get(at..at + 4).map_or(0, |word| u32::from_le_bytes(word.try_into().expect("four bytes")) as usize)
}

/// Checksums of header and blocks, and the count at the end.
fn seal(bytes: &mut [u8]) {
    let name = number(bytes, 12);
    let Some(after) = bytes.get(HEADER..HEADER.saturating_add(name)) else { return };
    let crc = crc64(&[&bytes[..HEADER - 8], after].concat());
    bytes[HEADER - 8..HEADER].copy_from_slice(&crc.to_le_bytes());
    let mut at = HEADER + name;
    let mut pairs = 0u64;
    while bytes.len() >= at + BLOCK_HEADER {
        let size = number(bytes, at);
        let count = number(bytes, at + 4);
        if (size, count) == (0, 0) {
            bytes[at + 8..at + 16].copy_from_slice(&pairs.to_le_bytes());
            return;
        }
        let Some(body) = bytes.get(at + BLOCK_HEADER..(at + BLOCK_HEADER).saturating_add(size)) else { return };
        let crc = crc64(body);
        bytes[at + 8..at + 16].copy_from_slice(&crc.to_le_bytes());
        at += BLOCK_HEADER + size;
        pairs += count as u64;
    }
}

fn file(state: &MemKv, per_block: usize) -> Vec<u8> {
    let header = BackupHeader {
        cluster: samples::CLUSTER,
        name: "stor1".into(),
        index: 900,
        term: 4,
        wall_ns: Timestamp::from_nanos(77),
    };
    let mut writer = BackupWriter::begin(Vec::new(), &header).expect("memory takes all");
    for pairs in state.scan(&[0], &[u8::MAX], usize::MAX).chunks(per_block) {
        writer.pairs(&pairs.to_vec()).expect("memory takes all");
    }
    writer.end().expect("memory takes all").0
}

/// A cluster that holds something of everything, and one that was recovered before.
fn seeds() -> Seeds {
    let (recovered, _) = recover(&options(), &listings(), None).expect("they fit together");
    vec![seed("full", file(&super::meta_command::good(), 1000)), seed("recovered", file(&recovered, 7))]
}
