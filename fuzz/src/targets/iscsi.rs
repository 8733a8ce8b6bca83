//! An initiator of the iSCSI target.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed, unsealed};
use cairn_env::Buf;
use cairn_env::block::{BlockOp, Extent};
use cairn_iscsi_proto::pdu::{Digests, FINAL, HEADER_SIZE, Header, IMMEDIATE, NO_TAG, field, opcode};
use cairn_iscsi_proto::scsi::{
    self, AccessState, Action, Attentions, Command, Disk, Outcome, Presence, ReservationState, TargetView,
};
use cairn_iscsi_proto::{
    Aborted, Account, Advertised, Algorithm, Budget, Chap, Credentials, Directory, Established, Event, Gate, Login,
    LoginError, ManagementResponse, Secret, Session, Step,
};

pub const TARGET: Target = Target {
    name: "iscsi",
    covers: "all an initiator may send: login, CHAP, text, SCSI commands and their data, task management, cut anywhere",
    entry: "cairn_iscsi_proto::Session::receive",
    shape: Shape::Bytes,
    bound: Bound {
        base: 32 << 20,
        factor: 8,
        why: "a write of up to 8 MiB gets its buffer at its header, within the budget of the server",
    },
    run,
    seal: unsealed,
    seeds,
};

const BUDGET_SIZE: usize = 2 << 20;
const DISK_SIZE: u64 = 1 << 30;
const SECRET: &[u8] = b"twelve bytes";

struct Server;

impl Gate for Server {
    fn admit(&self, _: &str, target: &str) -> Result<Chap, LoginError> {
        Ok(if target == "chap" { Chap::Required } else { Chap::Optional })
    }

    fn account(&self, _: Option<&str>, user: &str) -> Option<Account> {
        let credentials = Credentials { user: user.into(), secret: Secret(SECRET.into()) };
        Some(Account { initiator: credentials.clone(), target: Some(credentials) })
    }
}

impl Directory for Server {
    fn targets(&self) -> Vec<Advertised> {
        vec![Advertised { name: "t".into(), portals: vec![(([127, 0, 0, 1], 3260).into(), 1); 30] }]
    }
}

impl TargetView for Server {
    fn name(&self) -> &str {
        "t"
    }

    fn port(&self) -> u16 {
        1
    }

    fn port_states(&self) -> Vec<(u16, AccessState)> {
        vec![(1, AccessState::Optimized)]
    }

    fn luns(&self) -> Vec<u8> {
        vec![0, 1]
    }
}

/// Byte 0: mode; byte 1: size of the pieces; then what the initiator sends.
fn run(bytes: &[u8]) {
    let [mode, piece, stream @ ..] = bytes else { return };
    let zeros = Buf::zeroed(64 << 10);
    measured(stream.len(), || {
        let mut stream = stream;
        let budget = Budget::new(BUDGET_SIZE);
        if let Some(login) = log_in(&mut stream) {
            converse(Session::new(&login, budget.clone()), stream.chunks(1 + usize::from(*piece) * 16), *mode, &zeros);
        }
        assert_eq!(budget.used(), 0, "a session gives its memory back");
    });
}

fn log_in(stream: &mut &[u8]) -> Option<Established> {
    let mut login = Login::new(1, 1, [0; 17]);
    loop {
        let header = Header(*stream.split_off(..HEADER_SIZE)?.first_chunk()?);
        match login.step(&header, stream.split_off(..Login::body_size(&header))?, &Server).1 {
            Step::Continue => {}
            Step::Failed(_) => return None,
            Step::Done(session) => {
                assert!(session.target.as_deref() != Some("chap") || session.user.is_some(), "CHAP was skipped");
                return Some(session);
            }
        }
    }
}

fn converse<'a>(mut session: Session, pieces: impl Iterator<Item = &'a [u8]>, mode: u8, zeros: &Buf) {
    let mut held = Vec::new();
    let mut running = Vec::new();
    for arrived in pieces {
        held.extend_from_slice(arrived);
        loop {
            let Ok(count) = session.receive(&held, &Server) else { return };
            held.drain(..count);
            if count == 0 && !session.has_event() {
                break;
            }
            while let Some(event) = session.next_event() {
                match event {
                    Event::Command(command) => running.push(command),
                    Event::Management(request) => {
                        let how = if mode & 1 == 0 { Aborted::Silently } else { Aborted::WithStatus };
                        let tags = session.abort(|_, lun| lun == request.lun, how);
                        assert!(tags.iter().all(|tag| running.iter().any(|command| command.tag == *tag)));
                        session.answer_management(request.tag, ManagementResponse::Complete);
                    }
                    Event::Logout(tag) => return session.answer_logout(tag),
                }
            }
            if mode & 2 == 0 || running.len() >= 3 {
                running.drain(..).for_each(|command| session.complete(command.tag, answer(&command, mode, zeros)));
            }
            if mode & 4 == 0 {
                session.sent(session.output().len());
            }
        }
    }
}

fn answer(command: &Command, mode: u8, zeros: &Buf) -> Outcome {
    let block_size = if mode & 8 == 0 { 512 } else { 4096 };
    let disk = Disk { size: DISK_SIZE, block_size, physical_block_size: 4096, read_only: false, identity: [1; 16] };
    let presence = if command.lun.is_some() { Presence::Online(disk) } else { Presence::Absent };
    let plan = scsi::plan(command, presence, &mut Attentions::default(), &Server);
    let inside = |offset: u64, len: u64| assert!(len > 0 && offset + len <= DISK_SIZE, "{offset}+{len}");
    match plan.action {
        Action::Answer(outcome) | Action::AnswerIfAllowed(_, outcome) => return outcome,
        Action::ReserveIn(request) => return request.answer(&ReservationState::default()),
        Action::LbaStatus(request) => {
            let BlockOp::Extents { offset, len } = request.operation(&Default::default()) else { unreachable!() };
            return request.answer(&[Extent { offset, len, data: true }]);
        }
        Action::Block(BlockOp::Read { offset, len }) => {
            inside(offset, len.into());
            let piece = |at: usize| zeros.slice(0, zeros.len().min(len as usize - at));
            let data = (0..len as usize).step_by(zeros.len()).map(piece).collect();
            return Outcome { data, ..Outcome::good(plan.size) };
        }
        Action::Block(BlockOp::Write { offset, data, .. } | BlockOp::CompareAndWrite { offset, data, .. })
        | Action::OrWrite { offset, data, .. } => inside(offset, data.len() as u64),
        Action::Block(BlockOp::Discard { offset, len } | BlockOp::WriteZeroes { offset, len, .. })
        | Action::WriteSame { offset, len, .. } => inside(offset, len),
        Action::Unmap(ranges) => ranges.into_iter().for_each(|(offset, len)| inside(offset, len)),
        Action::Verify(verify) | Action::WriteAndVerify(_, verify) => inside(verify.offset, verify.len.into()),
        Action::Block(_) | Action::ReserveOut(_) => {}
    }
    Outcome::good(plan.size)
}

/// Keys are separated by spaces.
fn login(flags: u8, keys: &str) -> Vec<u8> {
    Digests::default().encode(Header::new(IMMEDIATE | opcode::LOGIN, flags, 0), keys.replace(' ', "\0").as_bytes())
}

fn command(number: u32, flags: u8, size: u32, cdb: &[u8]) -> Header {
    let header = Header::new(opcode::COMMAND, flags, number).with(field::CMD_SN, number);
    header.with(field::EXPECTED_LENGTH, size).with_bytes(32, cdb)
}

fn seeds() -> Seeds {
    let plain = Digests::default();
    let checked = Digests { header: true, data: true };
    let session = |parts: &[Vec<u8>]| [vec![0, 3], parts.concat()].concat();
    let open = login(0x87, "InitiatorName=i TargetName=t InitialR2T=No FirstBurstLength=512 MaxBurstLength=512");
    let immediate =
        |opcode: u8, flags: u8| Header::new(IMMEDIATE | opcode, FINAL | flags, 99).with(field::TRANSFER_TAG, NO_TAG);
    let data_out = |transfer_tag, offset| {
        let header = Header::new(opcode::DATA_OUT, FINAL, 0).with(field::TRANSFER_TAG, transfer_tag);
        header.with(field::BUFFER_OFFSET, offset)
    };
    let transfer = [
        open.clone(),
        plain.encode(command(0, 0x20, 1024, &[0x2a, 0, 0, 0, 0, 0, 0, 0, 2]), &[1; 256]),
        plain.encode(data_out(NO_TAG, 256), &[2; 256]),
        plain.encode(data_out(1, 512), &[3; 512]),
        plain.encode(command(1, 0xc2, 2048, &[0x28, 0, 0, 0, 0, 0, 0, 0, 4]), &[]),
        plain.encode(immediate(opcode::MANAGEMENT, 5), &[]),
        plain.encode(immediate(opcode::NOP_OUT, 0), b"ping"),
        plain.encode(immediate(opcode::LOGOUT, 0), &[]),
    ];
    let cdbs: [(&[u8], &[u8]); 12] = [
        (&[0x12, 1, 0x83, 0, 255], &[]),
        (&[0x1a, 0, 0x3f, 0, 255], &[]),
        (&[0x15, 0x10, 0, 0, 16], &[0, 0, 0, 0, 1, 10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
        (&[0x2f, 6, 0, 0, 0, 0, 0, 0, 9], &[1; 512]),
        (&[0x41, 8, 0, 0, 0, 0, 0, 0, 9], &[0; 512]),
        (&[0x42, 0, 0, 0, 0, 0, 0, 0, 24], &[0, 22, 0, 16, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 8, 0, 0, 0, 0]),
        (&[0x5e, 3, 0, 0, 0, 0, 0, 1], &[]),
        (&[0x5f, 4, 1, 0, 0, 0, 0, 0, 24], &[1; 24]),
        (&[0x9e, 0x12, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1], &[]),
        (&[0xa0, 0, 0, 0, 0, 0, 0, 0, 1], &[]),
        (&[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 1], &[]),
        (&[0xa3, 0x0c, 0x82, 0x9e, 0, 0x10, 0, 0, 1], &[]),
    ];
    let commands = cdbs.into_iter().zip(0..).map(|((cdb, data), number)| match data.len() {
        0 => plain.encode(command(number, 0xc0, 255, cdb), &[]),
        size => plain.encode(command(number, 0xa0, size as u32, cdb), data),
    });
    let proof: String = Algorithm::Md5.response(0, SECRET, &[0; 16]).iter().map(|byte| format!("{byte:02x}")).collect();
    let chap = [
        login(0x81, "InitiatorName=i TargetName=chap AuthMethod=CHAP"),
        login(0x00, "CHAP_A=5"),
        login(0x81, &format!("CHAP_N=u CHAP_R=0x{proof} CHAP_I=1 CHAP_C=0bAQID")),
        login(0x87, "HeaderDigest=CRC32C DataDigest=CRC32C"),
        checked.encode(immediate(opcode::NOP_OUT, 0), b"odd"),
    ];
    let discovery = [
        login(0x87, "InitiatorName=i SessionType=Discovery MaxRecvDataSegmentLength=512"),
        plain.encode(immediate(opcode::TEXT, 0), b"SendTargets=All\0"),
        plain.encode(immediate(opcode::TEXT, 0).with(field::TRANSFER_TAG, 1), &[]),
    ];
    vec![
        seed("transfer", session(&transfer)),
        seed("commands", session(&[open, commands.flatten().collect()])),
        seed("chap", session(&chap)),
        seed("discovery", session(&discovery)),
    ]
}
