//! Compounds of versions 4.1 and 4.2. Their session and slot are filled in, so that mutations reach the operations.

use super::{marked, opaque, play, serve, words};
use crate::{Seeds, script, seed};
use cairn_nfs::client::{Call, Compound, Reply, op, status};
use std::sync::LazyLock;

/// The low two bits of the kind of a piece that is a number of operations and their bytes.
pub(super) const OPERATIONS: u8 = 2;
/// The flags in the remaining bits.
const SECOND_CLIENT: u8 = 4;
const MINOR_1: u8 = 8;
const NOT_ROOT: u8 = 16;
const CACHED: u8 = 32;
/// Each piece has a slot of its own, and the handshake takes the last.
const SLOTS: u32 = script::PIECES_MAX as u32 + 1;

/// The stream that gives two clients a session each. A server without a store always issues the same ids.
pub(super) struct Handshake {
    pub stream: Vec<u8>,
    clients: Vec<(u64, [u8; 16])>,
}

pub(super) static HANDSHAKE: LazyLock<Handshake> = LazyLock::new(|| {
    let mut handshake = Handshake { stream: Vec::new(), clients: Vec::new() };
    for (name, kind) in [("one", 0), ("two", SECOND_CLIENT)] {
        let mut reply = handshake.add(&exchange_id(name));
        let id = reply.op(op::EXCHANGE_ID).and_then(Reply::u64).expect("a client id");
        let mut reply = handshake.add(&create_session(id, 1));
        handshake.clients.push((id, reply.op(op::CREATE_SESSION).and_then(Reply::bytes).expect("a session")));
        let complete = handshake.compound(kind, SLOTS - 1, &words(&[1, op::RECLAIM_COMPLETE, 0]));
        assert_eq!(handshake.add(&complete).status, 0, "RECLAIM_COMPLETE");
    }
    handshake
});

impl Handshake {
    fn add(&mut self, record: &[u8]) -> Reply {
        let mut last = Vec::new();
        self.stream.extend(marked(record));
        serve(&self.stream, self.stream.len(), |reply| last = reply[4..].to_vec());
        Reply::compound(last).expect("a reply")
    }

    /// The record of a piece.
    pub fn compound(&self, kind: u8, slot: u32, piece: &[u8]) -> Vec<u8> {
        let has = |bit: u8| u32::from(kind & bit != 0);
        let (count, operations) = piece.split_first_chunk().unwrap_or((&[0; 4], &[]));
        let head = [2 - has(MINOR_1), u32::from_be_bytes(*count).wrapping_add(1), op::SEQUENCE];
        let session = self.clients[has(SECOND_CLIENT) as usize].1;
        let call = Call::new(slot, [super::NFS, 4, 1], 1000 * has(NOT_ROOT));
        [&call.with(&[&"", &head, &session, &[1, slot, slot, has(CACHED)]]).0, operations].concat()
    }
}

fn sessionless() -> Compound {
    Compound::new(1, 0, 1)
}

fn exchange_id(name: &str) -> Vec<u8> {
    sessionless().op(op::EXCHANGE_ID, &[&1u64, &name, &[0u32, 0, 1], &"org", &"client", &[0u32; 3]]).call.0
}

fn create_session(id: u64, sequence: u32) -> Vec<u8> {
    let fore = [0, 1 << 20, 1 << 20, 4096, 32, SLOTS, 0];
    let back = [0u32, 4096, 4096, 0, 2, 1, 0];
    let callbacks = [0x4000_0000u32, 1, 1, 0, 0, 0, 0, 0];
    sessionless().op(op::CREATE_SESSION, &[&id, &sequence, &2u32, &fore, &back, &callbacks]).call.0
}

/// The number of an operation in RFC 8881, 7862 or 8276, and the parts of its arguments.
type Operation<'a> = (u32, &'a [&'a [u8]]);

const ROOT: Operation<'_> = (op::PUTROOTFH, &[]);
const SAVE: Operation<'_> = (32, &[]);

/// A script of compounds, each with the bits of its kind and the status that it must end with.
fn compounds(compounds: &[(u8, u32, &[Operation<'_>])]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (bits, _, operations) in compounds {
        let mut piece = words(&[operations.len() as u32]);
        piece.extend(operations.iter().flat_map(|(code, arguments)| [words(&[*code]), arguments.concat()].concat()));
        script::put(&mut bytes, OPERATIONS | bits, &piece);
    }
    expect(bytes, &Vec::from_iter(compounds.iter().map(|(_, status, _)| *status)))
}

fn expect(bytes: Vec<u8>, expected: &[u32]) -> Vec<u8> {
    let mut statuses = Vec::new();
    play(&bytes, |reply| statuses.push(Reply::compound(reply[4..].to_vec()).expect("a reply").status));
    assert!(statuses.ends_with(expected), "the compounds end with {statuses:?} instead of {expected:?}");
    bytes
}

/// The latest id of the `number`th open or lock owner.
fn state(number: u32) -> Vec<u8> {
    words(&[0, 0, 0, number])
}

fn owner() -> Vec<u8> {
    [words(&[0, 0]), opaque(b"owner")].concat()
}

fn mode() -> Vec<u8> {
    words(&[2, 0, 2, 4, 0o777])
}

/// The arguments of an OPEN that may create.
fn open(name: &[u8], deny: u32) -> Vec<u8> {
    [words(&[0, 3, deny]), owner(), words(&[1, 0]), mode(), words(&[0]), opaque(name)].concat()
}

fn data() -> Vec<u8> {
    let file: Operation<'_> = (15, &[&opaque(b"a")]);
    let id = state(1);
    let range = words(&[0, 4096, 0, 8192]);
    // The size, the mode, the owner, the group and both times.
    let values = [words(&[0, 100, 0o600]), opaque(b"5"), opaque(b"6"), words(&[0, 1, 0, 7, 8])].concat();
    let copy = words(&[0, 0, 0, 9, 0, 50, 1, 1, 0]);
    compounds(&[
        (CACHED, 0, &[ROOT, (18, &[&open(b"a", 0)]), (10, &[]), (3, &[&words(&[0x3f])])]),
        (0, 0, &[ROOT, file, (38, &[&id, &words(&[0, 4096, 0]), &opaque(b"bytes")]), (5, &[&words(&[0, 0, 0])])]),
        (NOT_ROOT, 0, &[ROOT, file, (25, &[&id, &words(&[0, 4000, 200])]), (69, &[&id, &words(&[0, 0, 1])])]),
        (0, 0, &[ROOT, file, (59, &[&id, &range]), (62, &[&id, &range])]),
        (0, 0, &[ROOT, file, SAVE, ROOT, (18, &[&open(b"b", 2)]), (60, &[&id, &state(2), &copy])]),
        (MINOR_1, 0, &[ROOT, file, (34, &[&id, &words(&[2, 0x10, 0x41_0032]), &opaque(&values)])]),
        (0, 0, &[ROOT, file, (21, &[&id, &words(&[0, 1, 0])]), (4, &[&words(&[0]), &id])]),
    ])
}

fn locks() -> Vec<u8> {
    let file: Operation<'_> = (15, &[&opaque(b"a")]);
    let range = words(&[0, 10, 0, 100]);
    let first = |open| [words(&[4, 0]), range.clone(), words(&[1, 0]), state(open), words(&[0]), owner()].concat();
    let all = words(&[0, 0, u32::MAX, u32::MAX]);
    let reclaim = [words(&[0, 3, 0]), owner(), words(&[0, 1, 0])].concat();
    let mut bytes = compounds(&[
        (0, 0, &[ROOT, (18, &[&open(b"a", 0)]), (12, &[&first(1)])]),
        (SECOND_CLIENT, status::SHARE_DENIED, &[ROOT, (18, &[&open(b"a", 2)])]),
        (SECOND_CLIENT, status::DENIED, &[ROOT, (18, &[&open(b"a", 0)]), (12, &[&first(3)])]),
        (SECOND_CLIENT, status::DENIED, &[ROOT, file, (13, &[&words(&[1]), &all, &owner()])]),
        (0, 0, &[ROOT, file, (12, &[&words(&[1, 0, 0, 20, 0, 5, 0]), &state(2), &words(&[0])])]),
        (0, 0, &[ROOT, file, (14, &[&words(&[2, 0]), &state(2), &all])]),
        (0, 0, &[(55, &[&words(&[2]), &state(1), &state(3)]), (45, &[&state(2)])]),
        (0, status::NO_GRACE, &[ROOT, file, (18, &[&reclaim])]),
    ]);
    // The reply to the callback.
    let head = words(&[1, 1, 0, 0, 0, 0, 0, 0, 2, 11, 0]);
    let tail = words(&[1, 0, 0, 0, 13, 0]);
    script::put(&mut bytes, 0, &[&head[..], &HANDSHAKE.clients[1].1, &tail].concat());
    bytes
}

fn names() -> Vec<u8> {
    let [a, b, c] = [b"a", b"b", b"c"].map(|name| opaque(name));
    let readable = words(&[3, u32::MAX, 0x00be_fffe, 0x0004_0800]);
    let exclusive = [words(&[0, 3, 0]), owner(), words(&[1, 3, 7, 8]), mode(), words(&[0]), b.clone()].concat();
    compounds(&[
        (0, 0, &[ROOT, (6, &[&words(&[2]), &a, &mode()]), (37, &[&mode()]), (16, &[]), (17, &[&mode()])]),
        (0, 0, &[ROOT, (6, &[&words(&[5]), &a, &b, &mode()]), (27, &[]), (9, &[&readable])]),
        (0, 0, &[(23, &[]), (6, &[&words(&[4, 1, 3]), &c, &mode()]), SAVE, ROOT, (15, &[&a]), (11, &[&a])]),
        (NOT_ROOT, 0, &[ROOT, (15, &[&a]), (18, &[&exclusive])]),
        (0, 0, &[ROOT, (26, &[&words(&[0, 0, 0, 0, 512, 4096]), &readable])]),
        (0, 0, &[ROOT, SAVE, (15, &[&a]), (29, &[&b, &c]), (31, &[]), (28, &[&c])]),
        (MINOR_1, 0, &[ROOT, (33, &[&a]), ROOT, (52, &[&words(&[0])])]),
    ])
}

fn extended_attributes() -> Vec<u8> {
    let handle = opaque(&cairn_nfs::fuzzing::handle(cairn_types::InodeId::ROOT));
    let root: Operation<'_> = (op::PUTFH, &[&handle]);
    let name = opaque(b"name");
    compounds(&[
        (0, 0, &[root, (73, &[&words(&[1]), &name, &opaque(b"value")]), (72, &[&name])]),
        (0, 0, &[root, (74, &[&words(&[0, 0, 4096])]), (75, &[&name])]),
    ])
}

fn sessions() -> Vec<u8> {
    let [(one, _), (two, session)] = HANDSHAKE.clients[..] else { panic!("two clients") };
    let control = words(&[1, 40, 0x4000_0000, 1, 0]);
    let records = [
        HANDSHAKE.compound(0, 0, &control),
        exchange_id("one"),
        create_session(one, 2),
        sessionless().op(op::BIND_CONN_TO_SESSION, &[&session, &3u32, &false]).call.0,
        sessionless().op(op::DESTROY_SESSION, &[&session]).call.0,
        sessionless().op(op::DESTROY_CLIENTID, &[&two]).call.0,
    ];
    let pieces = [(OPERATIONS, &control[..])].into_iter().chain(records.iter().map(|record| (0, &record[..])));
    expect(script::script(pieces), &[0; 7])
}

pub(super) fn seeds() -> Seeds {
    vec![
        seed("v4-data", data()),
        seed("v4-locks", locks()),
        seed("v4-names", names()),
        seed("v4-xattrs", extended_attributes()),
        seed("v4-sessions", sessions()),
    ]
}
