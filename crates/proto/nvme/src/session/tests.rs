//! The transport, driven byte by byte.

use super::*;
use crate::command::nvm;

const BOTH: Encoder = Encoder { digests: Digests { header: true, data: true }, alignment: 0 };

fn encoded(write: impl FnOnce(&mut Output)) -> Vec<u8> {
    let mut output = Output::new();
    let mut bytes = Vec::new();
    write(&mut output);
    while !output.is_empty() {
        bytes.extend_from_slice(output.front());
        output.advance(output.front().len());
    }
    bytes
}

fn drain(session: &mut Session) -> Vec<u8> {
    let mut bytes = Vec::new();
    while !session.output().is_empty() {
        bytes.extend_from_slice(session.output().front());
        session.sent(session.output().front().len());
    }
    bytes
}

fn requests(session: &mut Session, input: &mut &[u8]) -> Vec<Request> {
    std::iter::from_fn(|| session.receive(input).unwrap()).collect()
}

fn connected(pool: &MemoryPool) -> Session {
    let mut session = Session::new(pool.clone());
    requests(&mut session, &mut &encoded(|output| BOTH.greeting(output, kind::IC_REQUEST, 0))[..]);
    assert_eq!(drain(&mut session)[..16], [1, 0, 128, 0, 128, 0, 0, 0, 0, 0, 0, 3, 0, 0, 16, 0]);
    session.connected(1, QUEUE_DEPTH_MAX);
    session
}

fn capsule(opcode: u8, size: usize, data: &[u8]) -> Vec<u8> {
    let descriptor = if data.is_empty() { SGL_TRANSPORT } else { SGL_IN_CAPSULE };
    let command = Command::new(opcode, 1).addressed(7, descriptor, size as u32);
    encoded(|output| BOTH.command(output, &command, &[Buf::copy_from(data)]))
}

fn data_pdu(tag: u16, offset: u32, data: &[u8]) -> Vec<u8> {
    let span = Span { command: 7, tag, offset, size: data.len() as u32 };
    encoded(|output| BOTH.transfer(output, kind::H2C_DATA, 0, span, &[Buf::copy_from(data)]))
}

#[test]
fn the_data_digest_is_that_of_rfc_3720() {
    let pieces = [Buf::zeroed(5), Buf::zeroed(27)];
    let bytes = encoded(|output| BOTH.command(output, &Command::new(nvm::WRITE, 1), &pieces));
    assert_eq!(bytes[..8], [4, 3, 72, 76, 112, 0, 0, 0]);
    assert_eq!(bytes[108..], [0xaa, 0x36, 0x91, 0x8a]);
}

#[test]
fn splitting_the_input_changes_nothing() {
    let parts = [
        capsule(nvm::WRITE, 8, &[]),
        capsule(nvm::WRITE, 6, b"inline"),
        data_pdu(0, 0, b"soli"),
        capsule(nvm::FLUSH, 0, &[]),
        data_pdu(0, 4, b"cit!"),
    ];
    let stream = parts.concat();
    for size in 1..=stream.len() {
        let mut session = connected(&MemoryPool::new(0));
        let mut held = Vec::new();
        let mut found = Vec::new();
        for piece in stream.chunks(size) {
            held.extend_from_slice(piece);
            let mut input = &held[..];
            found.extend(requests(&mut session, &mut input).iter().map(|it| (it.sequence, it.data.to_vec())));
            held = input.to_vec();
        }
        assert_eq!(found, [(2, b"inline".to_vec()), (3, Vec::new()), (1, b"solicit!".to_vec())], "pieces of {size}");
    }
}

#[test]
fn corrupt_data_fails_its_command_and_keeps_the_connection() {
    let mut session = connected(&MemoryPool::new(0));
    let mut corrupt = data_pdu(0, 0, b"data");
    corrupt[28] ^= 1;
    let stream = [capsule(nvm::WRITE, 8, &[]), corrupt, data_pdu(0, 4, b"more"), capsule(nvm::FLUSH, 0, &[])].concat();
    let found = requests(&mut session, &mut &stream[..]);
    assert_eq!(found.iter().map(|it| it.command.opcode()).collect::<Vec<_>>(), [nvm::FLUSH]);
    let output = drain(&mut session);
    assert_eq!((output[0], output[28]), (kind::R2T, kind::RESPONSE));
    assert_eq!(Status(u16_at(&output, 28 + 22) >> 1), Status::TRANSIENT_TRANSPORT_ERROR);
}

#[test]
fn fatal_errors_end_with_the_termination_request_of_the_standard() {
    let changed = |offset: usize, value: u8| {
        let mut bytes = capsule(nvm::FLUSH, 0, &[]);
        bytes[offset] = value;
        bytes
    };
    let solicited = |pdu: Vec<u8>| [capsule(nvm::WRITE, 8, &[]), pdu].concat();
    let cases = [
        ("an unknown type", changed(0, 0x55), 1),
        ("a missing digest", changed(1, 0), 1),
        ("a wrong header size", changed(2, 24), 1),
        ("a second greeting", changed(0, kind::IC_REQUEST), 2),
        ("an overflowing queue", capsule(nvm::FLUSH, 0, &[]).repeat(usize::from(QUEUE_DEPTH_MAX) + 1), 2),
        ("a corrupt header", changed(20, 1), 3),
        ("an unknown tag", data_pdu(9, 0, b"data"), 1),
        ("a gap in the data", solicited(data_pdu(0, 4, b"data")), 4),
        ("too much data", solicited(data_pdu(0, 0, b"too much data")), 4),
        ("an oversized capsule", capsule(nvm::WRITE, 0, &vec![0; IN_CAPSULE_SIZE_MAX + 4]), 5),
    ];
    for (what, stream, fatal_status) in cases {
        let mut session = connected(&MemoryPool::new(0));
        let mut input = &stream[..];
        while let Ok(request) = session.receive(&mut input) {
            assert!(request.is_some(), "{what} was accepted");
        }
        let output = drain(&mut session);
        let last = output.strip_prefix(&[kind::R2T]).map_or(&output[..], |rest| &rest[27..]);
        assert_eq!((last[0], u16_at(last, 8)), (kind::C2H_TERMINATE, fatal_status), "{what}");
        assert_eq!(u32_at(last, 4) as usize, last.len(), "{what}");
    }
}

#[test]
fn memory_is_bounded_for_each_session_and_in_total_and_nobody_starves() {
    let pool = MemoryPool::new(SESSION_MEMORY_MAX + 4 * TRANSFER_SIZE_MAX);
    let reads = capsule(nvm::READ, TRANSFER_SIZE_MAX, &[]).repeat(100);
    let mut sessions = [connected(&pool), connected(&pool), connected(&pool)];
    let mut inputs = [&reads[..]; 3];
    let mut started: Vec<_> = sessions.iter_mut().zip(&mut inputs).map(|(it, input)| requests(it, input)).collect();
    assert_eq!(started.iter().map(Vec::len).collect::<Vec<_>>(), [32, 4, 1]);

    // A reply holds its memory until the host has read it.
    let reply = Reply::data(vec![Buf::zeroed(TRANSFER_SIZE_MAX)]);
    sessions[2].finish(started[2].remove(0).ticket, &reply);
    assert!(requests(&mut sessions[2], &mut inputs[2]).is_empty());
    drain(&mut sessions[2]);
    assert_eq!(requests(&mut sessions[2], &mut inputs[2]).len(), 1);
    drop(sessions);
    assert_eq!(pool.used(), 0);
}

#[test]
fn data_behind_commands_that_wait_for_memory_still_arrives() {
    let mut session = connected(&MemoryPool::new(0));
    let write = capsule(nvm::WRITE, TRANSFER_SIZE_MAX, &[]);
    let stream = [write.repeat(50), data_pdu(0, 0, &vec![1; TRANSFER_SIZE_MAX])].concat();
    let mut found = requests(&mut session, &mut &stream[..]);
    assert_eq!((found.len(), drain(&mut session).len()), (1, 28), "one write, and one R2T");
    session.finish(found.remove(0).ticket, &Reply::result(0));
    requests(&mut session, &mut &[][..]);
    assert_eq!(drain(&mut session)[28], kind::R2T);
}

/// A half of a fused operation with the id `fuse`; without `data`, its four bytes are solicited.
fn half(fuse: u8, data: &[u8]) -> Vec<u8> {
    let descriptor = if data.is_empty() { SGL_TRANSPORT } else { SGL_IN_CAPSULE };
    let mut command = Command::new(if fuse == 1 { nvm::COMPARE } else { nvm::WRITE }, 1);
    command.0[1] |= fuse;
    encoded(|output| BOTH.command(output, &command.addressed(fuse.into(), descriptor, 4), &[Buf::copy_from(data)]))
}

#[test]
fn fused_commands_are_paired_in_the_order_of_their_capsules() {
    let data_of = |command: u16, tag| {
        let span = Span { command, tag, offset: 0, size: 4 };
        encoded(|output| BOTH.transfer(output, kind::H2C_DATA, 0, span, &[Buf::copy_from(b"data")]))
    };
    let mut corrupt = data_of(1, 0);
    corrupt[28] ^= 1;
    let first = half(1, b"same");
    let second = half(2, b"next");
    let flush = capsule(nvm::FLUSH, 0, &[]);
    let late_first = half(1, &[]);
    let late_second = half(2, &[]);
    let write = capsule(nvm::WRITE, 4, &[]);
    let large = capsule(nvm::WRITE, TRANSFER_SIZE_MAX, &[]);
    let missing = Status::ABORTED_MISSING_FUSED;
    let failed = Status::ABORTED_FAILED_FUSED;
    let check = |pdus: &[&Vec<u8>], order: &[u64], refusals: &[(u16, Status)]| {
        let pool = MemoryPool::new(0);
        let mut session = connected(&pool);
        let stream = pdus.iter().copied().flatten().copied().collect::<Vec<u8>>();
        let found = requests(&mut session, &mut &stream[..]);
        assert_eq!(found.iter().map(|it| it.sequence).collect::<Vec<_>>(), order);
        let output = drain(&mut session);
        let responses = output.chunks(28).filter(|pdu| pdu[0] == kind::RESPONSE);
        assert_eq!(responses.map(|it| (u16_at(it, 20), Status(u16_at(it, 22) >> 1))).collect::<Vec<_>>(), refusals);
        found.into_iter().for_each(|it| session.finish(it.ticket, &Reply::result(0)));
        drain(&mut session);
        assert_eq!((pool.used() % TRANSFER_SIZE_MAX, session.executing), (0, 0));
    };
    check(&[&write, &first, &data_of(7, 0), &second], &[1, 2, 3], &[]);
    check(&[&late_first, &second, &flush, &data_of(1, 0)], &[3, 1, 2], &[]);
    check(&[&first, &late_second, &first, &second, &data_of(2, 0)], &[3, 4, 1, 2], &[]);
    check(&[&late_first, &late_second, &data_of(2, 1), &data_of(1, 0)], &[1, 2], &[]);
    check(&[&large, &large, &first, &late_second, &data_of(2, 1)], &[3, 4], &[]);
    check(&[&first, &large, &second], &[], &[(1, missing), (2, missing)]);
    check(&[&late_first, &first, &second, &data_of(1, 0)], &[2, 3], &[(1, missing)]);
    check(&[&late_first, &second, &corrupt], &[], &[(1, Status::TRANSIENT_TRANSPORT_ERROR), (2, failed)]);
}
