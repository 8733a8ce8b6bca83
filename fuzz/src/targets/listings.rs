//! What `cs scan` wrote on one machine and `metadata recover` reads on another.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, samples, seed};
use cairn_cli::verbs::recover::scan;
use cairn_meta::recover::{FoundCopy, Listing, Options, recover};
use cairn_stdx::checksum::crc64;
use cairn_types::{ChunkId, ChunkVersion, CsId, Epoch, HostId, Timestamp, VolumeId};
use cairn_wire::mds::{Replica, ReplicaRole};

pub const TARGET: Target = Target {
    name: "listings",
    covers: "the files of `cs scan`, with their checksum corrected, and the metadata that are recovered from them",
    entry: "cairn_cli::verbs::recover::scan::from_file, cairn_meta::recover::recover",
    shape: Shape::Bytes,
    bound: Bound {
        base: 256 << 10,
        factor: 512,
        why: "a copy of fifteen bytes becomes the records of its chunk and of its volume; the files are the operator's own",
    },
    run,
    seal: |bytes| seal(bytes),
    seeds,
};

/// Kind and version of the file, then its checksum.
const HEAD: usize = 16;
const BLOCKS: u32 = 16_384;

/// What an operator who knows nothing else asks for.
pub fn options() -> Options {
    Options {
        name: "stor1".into(),
        addr: samples::addr(7001),
        repository: "/m".into(),
        redundancy: None,
        block_volumes: [VolumeId(5)].into(),
        all_block_volumes: false,
        last_index: 0,
        sizes: Default::default(),
        records: Vec::new(),
        removed: Default::default(),
        wall_ns: Timestamp::from_nanos(9),
    }
}

/// Two chunk servers with copies of three volumes, one of them while it was rebuilt.
pub fn listings() -> Vec<Listing> {
    let replica = Replica { cs: CsId(1027), role: ReplicaRole::Current, since: ChunkVersion(1) };
    let copy = |chunk, volume, index, version, whole| FoundCopy {
        chunk: ChunkId(chunk),
        volume: VolumeId(volume),
        index,
        version: ChunkVersion(version),
        block_count: BLOCKS,
        mapped_blocks: 300,
        end_block: (index > 0).then_some(700),
        whole,
        set_version: ChunkVersion(if whole { 0 } else { version }),
        replicas: if whole { Vec::new() } else { vec![replica] },
        lost: (index > 2).then_some(4),
    };
    let listing = |number: u8, copies| Listing {
        cluster: samples::CLUSTER,
        cs: Some(CsId(1024 + u32::from(number))),
        store: [number; 16],
        disk: Some(0),
        host: HostId([number; 16]),
        tier: 0,
        repository: format!("/c{number}"),
        capacity: 1 << 40,
        used: 1 << 30,
        epochs: vec![(VolumeId(5), Epoch(3)), (VolumeId(9), Epoch(1))],
        copies,
        mentioned: vec![CsId(1027)],
        disks: vec![(CsId(1027), 1_500)],
        start: None,
    };
    vec![
        listing(1, vec![copy(10, 5, 0, 2, true), copy(11, 5, 1, 1, true), copy(12, 9, 0, 1, true)]),
        listing(2, vec![copy(10, 5, 0, 2, true), copy(11, 5, 1, 1, false), copy(13, 20, 3, 7, true)]),
    ]
}

fn run(bytes: &[u8]) {
    match measured(bytes.len(), || scan::from_file(bytes, "stor1")) {
        Ok(listings) => match measured(bytes.len(), || recover(&options(), &listings, None)) {
            Ok((state, report)) => {
                let _ = report.to_string();
                cairn_meta::Meta::open(state).check();
            }
            Err(error) => drop(error.to_string()),
        },
        Err(error) => drop(format!("{error:#}")),
    }
}

fn seal(bytes: &mut [u8]) {
    if let Some((head, body)) = bytes.split_at_mut_checked(HEAD) {
        head[8..].copy_from_slice(&crc64(body).to_le_bytes());
    }
}

fn seeds() -> Seeds {
    let all = listings();
    vec![seed("two", scan::to_file("stor1", &all)), seed("one", scan::to_file("stor1", &all[..1]))]
}
