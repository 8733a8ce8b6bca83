//! A host of the NVMe/TCP target.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed, unsealed};
use cairn_env::block::BlockOp;
use cairn_env::{Buf, Output};
use cairn_nvme_proto::command::{SGL_IN_CAPSULE, SGL_TRANSPORT, admin, fabrics, nvm};
use cairn_nvme_proto::io::{self, Io};
use cairn_nvme_proto::pdu::{Digests, Encoder, Span, kind};
use cairn_nvme_proto::{Command, Connect, Controller, ControllerInfo, DISCOVERY_NQN, DiscoveryEntry, Event, Inventory};
use cairn_nvme_proto::{MemoryPool, NamespaceInfo, Outcome, Reply, Request, ReservationEvent, Session, Ticket};

pub const TARGET: Target = Target {
    name: "nvme",
    covers: "all a host may send: the greeting, capsules and data PDUs, split anywhere, with Connect, admin and I/O \
             commands in them",
    entry: "cairn_nvme_proto::Session::receive",
    shape: Shape::Bytes,
    bound: Bound {
        base: 6 << 20,
        factor: 8,
        why: "a session may hold 1.2 MiB of data without a pool, and each buffer is rounded up to a power of two",
    },
    run,
    seal: unsealed,
    seeds,
};

const NQN: &str = "nqn.2014-08.org.example:disks";
const SIZE: u64 = 1 << 40;

struct Namespaces;

impl Inventory for Namespaces {
    fn namespace(&self, id: u32) -> Option<NamespaceInfo> {
        let block_size = *[512, 4096].get(id.checked_sub(1)? as usize)?;
        Some(NamespaceInfo { id, size: SIZE, block_size, read_only: id == 2, identity: [1; 16], is_optimized: id == 1 })
    }

    fn namespaces(&self) -> Vec<NamespaceInfo> {
        (1..3).filter_map(|id| self.namespace(id)).collect()
    }

    fn discovery(&self) -> (u64, Vec<DiscoveryEntry>) {
        (1, vec![DiscoveryEntry { nqn: NQN.to_owned(), port: 1, address: ([127, 0, 0, 1], 4420).into() }])
    }
}

enum Role {
    Unconnected,
    Admin(Box<Controller>, Vec<Ticket>),
    Io,
}

/// Byte 0: 1 if the host never reads; byte 1: size of the pieces; then what the host sends.
fn run(bytes: &[u8]) {
    let [mode, piece, stream @ ..] = bytes else { return };
    let pool = MemoryPool::new(0);
    measured(stream.len(), || converse(stream, &pool, mode & 1 == 0, 1 + usize::from(*piece) * 16));
    assert_eq!(pool.used(), 0);
}

fn converse(stream: &[u8], pool: &MemoryPool, reads: bool, piece: usize) {
    let mut session = Session::new(pool.clone());
    let mut role = Role::Unconnected;
    let mut held = Vec::new();
    for mut arrived in stream.chunks(piece) {
        if held.is_empty() {
            let space = session.payload_mut();
            let count = space.len().min(arrived.len());
            space[..count].copy_from_slice(&arrived[..count]);
            session.filled(count);
            arrived = &arrived[count..];
        }
        held.extend_from_slice(arrived);
        let mut input = &held[..];
        loop {
            match session.receive(&mut input) {
                Ok(Some(request)) => answer(&mut session, &mut role, request),
                Ok(None) => break,
                Err(_) => return,
            }
            if reads {
                session.sent(session.output().len());
            }
        }
        let taken = held.len() - input.len();
        held.drain(..taken);
    }
}

fn answer(session: &mut Session, role: &mut Role, Request { ticket, command, data, .. }: Request) {
    assert_eq!(data.len(), if command.sends_data() { command.data_size() } else { 0 });
    let reply = match role {
        Role::Unconnected => Connect::decode(&command, &data).map_or_else(|reply| reply, |it| join(session, role, it)),
        Role::Admin(controller, waiting) => {
            match controller.execute(&command, &Namespaces) {
                Outcome::Reply(reply) => finish(session, ticket, &command, &reply),
                Outcome::AwaitEvent => waiting.push(ticket),
                Outcome::Quiesce => finish(session, ticket, &command, &Reply::result(0)),
            }
            match command.id() % 4 {
                0 => controller.notify(Event::NamespaceChanged(1)),
                1 => controller.notify(Event::Reservation(1, ReservationEvent::ReservationReleased)),
                2 if waiting.is_empty() && controller.io_queues() == 0 => controller.quiesced(true),
                _ => {}
            }
            while let Some(reply) = controller.take_event() {
                session.finish(waiting.pop().expect("an event completes a request"), &reply);
            }
            return;
        }
        Role::Io => io::decode(&command, data, Namespaces.namespace(command.namespace()).as_ref())
            .map_or_else(Reply::from, |io| execute(&command, io)),
    };
    finish(session, ticket, &command, &reply);
}

fn finish(session: &mut Session, ticket: Ticket, command: &Command, reply: &Reply) {
    let size: usize = reply.data.iter().map(|piece| piece.len()).sum();
    assert!(size == 0 || (size == command.data_size() && !command.sends_data()), "{size} bytes for {command:?}");
    session.finish(ticket, reply);
}

fn join(session: &mut Session, role: &mut Role, connect: Connect) -> Reply {
    session.connected(connect.queue_id, connect.entries);
    let info = ControllerInfo { id: 1, nqn: connect.subsystem_nqn, serial: "1".to_owned(), host_id: connect.host_id };
    *role = match connect.queue_id {
        0 => Role::Admin(Box::new(Controller::new(info, connect.keep_alive_ms)), Vec::new()),
        _ => Role::Io,
    };
    Reply::result(1)
}

fn execute(command: &Command, io: Io) -> Reply {
    let check = |offset: u64, len: u64| assert!(offset + len <= SIZE && offset.is_multiple_of(512), "{command:?}");
    match io {
        Io::Block(BlockOp::Read { offset, len }) => {
            check(offset, len.into());
            return Reply::data(vec![Buf::zeroed(len as usize)]);
        }
        Io::Block(BlockOp::Write { offset, data, .. }) | Io::Compare { offset, data } => {
            check(offset, data.len() as u64);
        }
        Io::Block(BlockOp::WriteZeroes { offset, len, .. }) => check(offset, len),
        Io::Deallocate(ranges) => ranges.into_iter().for_each(|(offset, len)| check(offset, len)),
        Io::Report => return io::reservation_report(1, None, &[], command.data_size()),
        Io::Block(_) | Io::Reservation(_) => {}
    }
    Reply::result(0)
}

/// A command, its in-capsule data, and otherwise the size of its transfer.
type Step<'a> = (Command, &'a [u8], u32);

/// A host that connects a queue, sends commands, and answers a first R2T for 512 bytes.
fn host(digests: u8, nqn: &str, queue_id: u16, steps: &[Step<'_>]) -> Vec<u8> {
    let encoder = Encoder { digests: Digests::from_bits(digests), alignment: 0 };
    let mut output = Output::new();
    encoder.greeting(&mut output, kind::IC_REQUEST, 0);
    let subsystem_nqn = nqn.to_owned();
    let host_nqn = NQN.to_owned();
    let controller_id = Connect::ANY_CONTROLLER;
    let connect = Connect {
        queue_id,
        entries: 32,
        keep_alive_ms: 5000,
        host_id: [1; 16],
        controller_id,
        subsystem_nqn,
        host_nqn,
    };
    let (command, data) = connect.encode();
    for (id, (command, data, size)) in [(command, &data[..], 0)].iter().chain(steps).enumerate() {
        let descriptor = if data.is_empty() { SGL_TRANSPORT } else { SGL_IN_CAPSULE };
        let command = command.addressed(id as u16, descriptor, size + data.len() as u32);
        encoder.command(&mut output, &command, &[Buf::copy_from(data)]);
        if command.sends_data() && *size == 512 {
            let span = Span { command: id as u16, tag: 0, offset: 0, size: 512 };
            encoder.transfer(&mut output, kind::H2C_DATA, 4, span, &[Buf::zeroed(512)]);
        }
    }
    let mut bytes = vec![0, 20];
    while !output.is_empty() {
        bytes.extend_from_slice(output.front());
        output.advance(output.front().len());
    }
    bytes
}

fn seeds() -> Seeds {
    let with = |opcode, value| Command::new(opcode, 1).with(10, value);
    let configure = |value| (Command::new(fabrics::OPCODE, 0).with(11, 0x14).with(12, value), &[][..], 0);
    let log = |page: u32| (with(admin::GET_LOG_PAGE, 255 << 16 | page), &[][..], 1024);
    let mut management: Vec<Step<'_>> = vec![configure(1), (Command::new(fabrics::OPCODE, 4).with(10, 1), &[], 0)];
    management.extend((0..4).map(|structure| (with(admin::IDENTIFY, structure), &[][..], 4096)));
    management.extend([7, 0x0b, 0x82].map(|id| (with(admin::SET_FEATURES, id).with(11, 0x900), &[][..], 0)));
    management.extend([(with(admin::GET_FEATURES, 0x81).with(11, 1), &[][..], 16), log(2), log(4), log(0x0c)]);
    management.extend([(with(admin::EVENT_REQUEST, 0), &[][..], 0), log(0x80), configure(0x4001), configure(0)]);
    let data: [Step<'_>; 5] = [
        (with(nvm::WRITE, 8), &[7; 512], 0),
        (with(nvm::WRITE, 9), &[], 512),
        (with(nvm::READ, 8).with(12, 2047), &[], 1 << 20),
        (with(nvm::WRITE_ZEROES, 0).with(12, 7), &[], 0),
        (with(nvm::DATASET_MANAGEMENT, 0).with(11, 4), &[0, 0, 0, 0, 8, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0], 0),
    ];
    let reservations: [Step<'_>; 4] = [
        (with(nvm::RESERVATION_REGISTER, 0), &[1; 16], 0),
        (with(nvm::RESERVATION_ACQUIRE, 0x101), &[1; 16], 0),
        (with(nvm::RESERVATION_REPORT, 31).with(11, 1), &[], 128),
        (with(nvm::RESERVATION_RELEASE, 0x100), &[1; 8], 0),
    ];
    vec![
        seed("admin", host(0, NQN, 0, &management)),
        seed("discovery", host(0, DISCOVERY_NQN, 0, &[configure(1), log(0x70)])),
        seed("data", host(0, NQN, 1, &data)),
        seed("digests", host(3, NQN, 1, &data[..2])),
        seed("reservations", host(0, NQN, 1, &reservations)),
    ]
}
