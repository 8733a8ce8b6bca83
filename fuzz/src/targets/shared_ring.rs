//! What a peer may write to its shared memory, compared with a model that counts in 64 bits.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, script, seed, unsealed};
use cairn_env_real::shared_memory::{CAPACITY, OwnRegion, PeerRegion, Rings, Wait, Word};
use std::fs::File;
use std::io::IoSlice;
use std::os::unix::fs::FileExt;

pub const TARGET: Target = Target {
    name: "shared_ring",
    covers: "all a peer may write to its shared memory: indexes, requests for doorbells and bytes, between reads and \
             writes; compared with a model",
    entry: "cairn_env_real::shared_memory::Rings",
    shape: Shape::Script,
    bound: Bound::STRICT,
    run,
    seal: unsealed,
    seeds,
};

/// Kinds of piece. Each begins with a selector of 8 bits and a number of 32.
const SET_WORD: u8 = 0;
const ADD_TO_WORD: u8 = 1;
const PUT_BYTES: u8 = 2;
const READ: u8 = 3;
const WRITE: u8 = 4;
const SLEEP: u8 = 5;
const OWES: u8 = 6;
const DOORBELLS: u8 = 7;
const WORDS: [Word; 4] = [Word::Written, Word::Read, Word::DataWait, Word::RoomWait];
const WAITS: [Wait; 2] = [Wait::Data, Wait::Room];
const RING_AT: u64 = 4096;
const SIZE: u64 = CAPACITY as u64;

/// The side under test, its peer, and what the side must believe.
struct World {
    rings: Rings,
    /// The region that `rings` writes.
    own_file: File,
    peer: OwnRegion,
    peer_words: [u32; 4],
    peer_ring: Vec<u8>,
    /// By [`Wait`]: the bytes that `rings` has read and written, the peer's indexes as accepted, and its wait words
    /// as seen.
    moved: [u64; 2],
    accepted: [u64; 2],
    seen: [u32; 2],
    doorbells_allowed: u64,
    is_broken: bool,
}

impl World {
    fn new() -> Self {
        let [(own, own_fd), (peer, peer_fd)] = [(); 2].map(|()| OwnRegion::create().expect("shared memory"));
        Self {
            rings: Rings::new(own, PeerRegion::map(peer_fd).expect("a good region")),
            own_file: own_fd.into(),
            peer,
            peer_words: [0; 4],
            peer_ring: vec![0; CAPACITY],
            moved: [0; 2],
            accepted: [0; 2],
            seen: [0; 2],
            doorbells_allowed: 0,
            is_broken: false,
        }
    }

    /// Bytes that can be moved; none if the peer has broken the rules.
    fn available(&mut self, wait: Wait) -> Option<u64> {
        let at = wait as usize;
        let index = self.accepted[at] + u64::from(self.peer_words[at].wrapping_sub(self.accepted[at] as u32));
        let (written, read) = if wait == Wait::Data { (index, self.moved[at]) } else { (self.moved[at], index) };
        self.is_broken |= read > written || written - read > SIZE;
        self.accepted[at] = index;
        (!self.is_broken).then(|| if wait == Wait::Data { written - read } else { SIZE - (written - read) })
    }

    /// Checks the outcome of a read or write of `len` bytes. Returns where in the ring they are, and how many.
    fn check_moved(&mut self, wait: Wait, len: usize, count: Option<usize>) -> (usize, usize) {
        let most = self.available(wait).map(|available| len.min(available as usize));
        assert_eq!(count.map(|count| count > 0), most.map(|most| most > 0), "{wait:?}");
        assert!(count <= most, "{count:?} bytes were moved of {most:?}");
        let at = self.moved[wait as usize] % SIZE;
        let count = count.unwrap_or(0);
        self.moved[wait as usize] += count as u64;
        (at as usize, count)
    }

    fn step(&mut self, kind: u8, selector: usize, number: u32, bytes: &[u8], scratch: &mut [u8]) {
        let wait = WAITS[selector % 2];
        let len = number as usize % (scratch.len() + 1);
        match kind {
            SET_WORD | ADD_TO_WORD => {
                let value = &mut self.peer_words[selector % 4];
                *value = number.wrapping_add(if kind == SET_WORD { 0 } else { *value });
                self.peer.store(WORDS[selector % 4], *value);
            }
            PUT_BYTES => {
                self.peer.copy_in(number, bytes);
                bytes.iter().zip(number as usize..).for_each(|(byte, at)| self.peer_ring[at % CAPACITY] = *byte);
            }
            READ => {
                let count = measured(0, || self.rings.read(&mut scratch[..len])).ok();
                let (at, count) = self.check_moved(Wait::Data, len, count);
                let (head, tail) = scratch[..count].split_at(count.min(CAPACITY - at));
                assert!(self.peer_ring[at..].starts_with(head) && self.peer_ring.starts_with(tail), "other bytes");
            }
            WRITE => {
                let slices = [IoSlice::new(bytes), IoSlice::new(&scratch[..len])];
                let count = measured(0, || self.rings.write(&slices)).ok();
                let (at, count) = self.check_moved(Wait::Room, bytes.len() + len, count);
                let mut found = vec![0; count];
                let (head, tail) = found.split_at_mut(count.min(CAPACITY - at));
                self.own_file.read_exact_at(head, RING_AT + at as u64).expect("read the region");
                self.own_file.read_exact_at(tail, RING_AT).expect("read the region");
                assert!([bytes, &scratch[..len]].concat().starts_with(&found), "other bytes were written");
            }
            SLEEP => {
                self.doorbells_allowed += 1;
                assert_eq!(self.rings.ask_for_doorbell(wait), self.available(wait) == Some(0), "{wait:?}");
            }
            OWES => {
                let word = self.peer_words[2 + selector % 2];
                let is_new = std::mem::replace(&mut self.seen[selector % 2], word) != word;
                assert_eq!(self.rings.owes_doorbell(wait), is_new && word % 2 == 1, "{wait:?}");
            }
            _ => {
                self.is_broken |= selector as u64 > self.doorbells_allowed;
                self.doorbells_allowed = self.doorbells_allowed.saturating_sub(selector as u64);
                assert_eq!(self.rings.count_doorbells(selector).is_err(), self.is_broken);
            }
        }
    }
}

fn run(bytes: &[u8]) {
    play(bytes);
}

fn play(bytes: &[u8]) -> World {
    let mut world = World::new();
    let mut scratch = vec![0x5a; 256 << 10];
    for (kind, piece) in script::pieces(bytes) {
        let Some((&[selector, a, b, c, d], bytes)) = piece.split_first_chunk() else { continue };
        world.step(kind % 8, selector.into(), u32::from_le_bytes([a, b, c, d]), bytes, &mut scratch);
    }
    world
}

fn seeds() -> Seeds {
    let of = |steps: &[(u8, u8, u32)]| {
        let mut out = Vec::new();
        for (kind, selector, number) in steps {
            let bytes: &[u8] = if matches!(*kind, PUT_BYTES | WRITE) { b"some bytes" } else { b"" };
            script::put(&mut out, *kind, &[&[*selector], &number.to_le_bytes()[..], bytes].concat());
        }
        out
    };
    let size = CAPACITY as u32;
    let read = (READ, 0, 120_000);
    let write = (WRITE, 0, 120_000);
    let request = [(SLEEP, 0, 0), (PUT_BYTES, 0, 0), (ADD_TO_WORD, 0, 10), (DOORBELLS, 1, 0), read];
    let reply = [(SET_WORD, 2, 1), (WRITE, 0, 0), (OWES, 0, 0), (OWES, 0, 0), (ADD_TO_WORD, 1, 10), (SLEEP, 0, 0)];
    let wrap_in = [(PUT_BYTES, 0, size - 5), (SET_WORD, 0, size), read, (ADD_TO_WORD, 0, 9), read, read, read, read];
    let wrap_out = [write, write, write, write, (SET_WORD, 1, 1000), write, write, (SLEEP, 1, 0), (SET_WORD, 1, size)];
    let seeds = vec![
        seed("request", of(&[&request[..], &reply].concat())),
        seed("wrap", of(&[&wrap_in[..], &wrap_out, &[write]].concat())),
        seed("too-far", of(&[(SET_WORD, 0, size + 1), read, (SET_WORD, 0, 1), read, write])),
        seed("backwards", of(&[write, (SET_WORD, 1, 10), write, (SET_WORD, 1, 9), (SLEEP, 1, 0), write])),
        seed("doorbells", of(&[(SLEEP, 0, 0), (DOORBELLS, 2, 0), read])),
    ];
    let worlds: Vec<World> = seeds.iter().map(|(_, bytes)| play(bytes)).collect();
    assert!(worlds.iter().map(|world| world.is_broken).eq([false, false, true, true, true]), "they break each rule");
    assert!(worlds[1].moved.iter().all(|moved| *moved > SIZE), "one passes the end of both rings");
    seeds
}
