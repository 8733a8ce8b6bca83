//! The records of a link after its TLS handshake, from a peer that has the keys.

use crate::alloc::measured;
use crate::script::{pieces, script};
use crate::{Bound, Seeds, Shape, Target, seed, unsealed};
use cairn_env_real::workers::Workers;
use cairn_env_real::{Opener, TrafficKey};
use std::sync::Arc;
use std::sync::LazyLock;

pub const TARGET: Target = Target {
    name: "tls_records",
    covers: "authentic TLS records of any content between arbitrary bytes, with and without workers; only data that \
             was sent may come out",
    entry: "cairn_env_real::Opener::open",
    shape: Shape::Script,
    bound: Bound::STRICT,
    run,
    seal: unsealed,
    seeds,
};

/// The kinds of pieces: bytes as they are, and the content, type and padding of one record.
const RAW: u8 = 0;
const RECORD: u8 = 1;
/// One record full of data for each byte of the piece.
const FULL_RECORDS: u8 = 2;
/// The peer goes on with its next keys.
const NEXT_KEYS: u8 = 3;

const APPLICATION_DATA: u8 = 23;
const SECRET: [u8; 32] = [7; 32];
/// Bounds the time of one execution.
const WIRE_SIZE_MAX: usize = 512 << 10;

static WORKERS: LazyLock<Workers> = LazyLock::new(|| Workers::new(2));

struct Peer {
    key: TrafficKey,
    sequence: u64,
    wire: Vec<u8>,
    data: Vec<u8>,
}

impl Peer {
    fn send(&mut self, inner: &[u8]) {
        let Some(last) = inner.last().filter(|_| inner.len() < 32 << 10) else { return };
        if let Some(end) = inner.iter().rposition(|byte| *byte != 0).filter(|end| inner[*end] == APPLICATION_DATA) {
            self.data.extend_from_slice(&inner[..end]);
        }
        let mut record = [&[0; 5], inner, &[0; 16]].concat();
        self.key.seal(self.sequence, *last, &mut record);
        self.wire.extend(record);
        self.sequence += 1;
    }
}

fn run(bytes: &[u8]) {
    let mut peer = Peer { key: TrafficKey::new(&SECRET), sequence: 0, wire: Vec::new(), data: Vec::new() };
    for (kind, piece) in pieces(bytes) {
        match kind % 4 {
            RAW => peer.wire.extend_from_slice(piece),
            RECORD => peer.send(piece),
            FULL_RECORDS => {
                for byte in piece.iter().take(WIRE_SIZE_MAX.saturating_sub(peer.wire.len()) >> 14) {
                    peer.send(&[&[*byte; 16 << 10][..], &[APPLICATION_DATA]].concat());
                }
            }
            _ => {
                peer.key = peer.key.updated();
                peer.sequence = 0;
            }
        }
    }
    let [alone, shared] = [Workers::default(), *WORKERS].map(|workers| {
        let mut opener = Opener::new(TrafficKey::new(&SECRET), 0, true, Arc::default(), workers);
        let mut area = peer.wire.clone();
        let opened = measured(area.len(), || opener.open(&mut area));
        assert!(peer.data.starts_with(&area[..opened.data_size]), "data came out that was not sent");
        opener.failure().map_or(Ok((opened.data_size, opened.used_size)), Err)
    });
    assert_eq!(alone, shared, "workers change the outcome");
}

fn seeds() -> Seeds {
    let session: [(u8, &[u8]); 9] = [
        (RECORD, b"data\x17\0\0"),
        (RECORD, &[4, 0, 0, 2, 9, 22]),
        (RECORD, &[9, 22]),
        (FULL_RECORDS, b"abcdefghijk"),
        (RECORD, &[24, 0, 0, 1, 1, 22]),
        (NEXT_KEYS, &[]),
        (FULL_RECORDS, b"lmnopqrstu"),
        (RECORD, &[1, 90, 21]),
        (RAW, &[23, 3, 3, 0, 40]),
    ];
    vec![seed("session", script(session))]
}
