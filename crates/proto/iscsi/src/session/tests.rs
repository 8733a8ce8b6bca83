//! Sessions: bytes in, events and PDUs out.

use super::*;
use crate::Parameters;
use crate::limits::{TRANSFER_MAX, WINDOW};
use crate::pdu::{CONTINUE, Digests, IMMEDIATE};
use crate::scsi::Status;
use cairn_env::Buf;

const READ: u8 = 0x40;
const WRITE: u8 = 0x20;
const MIB: u32 = 1 << 20;

struct Many;

impl Directory for Many {
    fn targets(&self) -> Vec<Advertised> {
        let portals = vec![("[::1]:3260".parse().unwrap(), 2)];
        (0..500).map(|n| Advertised { name: format!("iqn.t{n}"), portals: portals.clone() }).collect()
    }
}

struct Peer {
    session: Session,
    digests: Digests,
    cmd_sn: u32,
}

impl Peer {
    fn with(parameters: Parameters, budget: &Budget) -> Self {
        // The sequence numbers wrap during each test.
        let login =
            Established { target: Some("iqn.t".into()), parameters, cmd_sn: u32::MAX - 1, ..Default::default() };
        Self { session: Session::new(&login, budget.clone()), digests: parameters.digests, cmd_sn: login.cmd_sn }
    }

    fn new() -> Self {
        Self::with(Parameters::default(), &Budget::new(1 << 30))
    }

    fn send(&mut self, header: Header, data: &[u8]) -> Result<usize, ProtocolError> {
        self.session.receive(&self.digests.encode(header, data), &Many)
    }

    fn header(&mut self, tag: u32, flags: u8, size: u32) -> Header {
        let header = Header::new(opcode::COMMAND, flags, tag).with(field::CMD_SN, self.cmd_sn);
        self.cmd_sn = self.cmd_sn.wrapping_add(1);
        header.with(field::EXPECTED_LENGTH, size)
    }

    fn command(&mut self, tag: u32, flags: u8, size: u32, data: &[u8]) -> Result<usize, ProtocolError> {
        let header = self.header(tag, flags, size);
        self.send(header, data)
    }

    fn commands(&mut self) -> Vec<Command> {
        std::iter::from_fn(|| self.session.next_event())
            .map(|event| if let Event::Command(command) = event { command } else { panic!("{event:?}") })
            .collect()
    }

    /// Takes the output, and checks its padding and digests.
    fn pdus(&mut self) -> Vec<(Header, Vec<u8>)> {
        let mut bytes = Vec::new();
        let mut pdus = Vec::new();
        while !self.session.output().is_empty() {
            bytes.extend_from_slice(self.session.output().front());
            self.session.sent(self.session.output().front().len());
        }
        let mut rest = &bytes[..];
        while let Some(&header) = rest.first_chunk() {
            let data = &rest[HEADER_SIZE + 4 * usize::from(self.digests.header)..][..Header(header).data_size()];
            rest = rest.strip_prefix(&self.digests.encode(Header(header), data)[..]).expect("a whole PDU");
            pdus.push((Header(header), data.to_vec()));
        }
        pdus
    }
}

fn data_out(tag: u32, transfer_tag: u32, data_sn: u32, offset: u32) -> Header {
    let header = Header::new(opcode::DATA_OUT, 0, tag).with(field::TRANSFER_TAG, transfer_tag);
    header.with(field::DATA_SN, data_sn).with(field::BUFFER_OFFSET, offset)
}

fn small_bursts() -> Parameters {
    let digests = Digests { header: true, data: true };
    Parameters {
        digests,
        initial_r2t: false,
        immediate_data: true,
        first_burst: 1024,
        max_burst: 2048,
        send_segment: 800,
    }
}

#[test]
fn a_write_is_assembled_from_all_three_kinds_of_data_however_the_stream_is_cut() {
    let content: Vec<u8> = (0..4001u32).map(|n| (n % 251) as u8).collect();
    for step in [1, 7, 49, 5000] {
        let mut peer = Peer::with(small_bursts(), &Budget::new(1 << 30));
        let pdus = [
            (peer.header(5, WRITE, 4001), 0..512),
            (data_out(5, NO_TAG, 0, 512), 512..1024),
            (data_out(5, 1, 0, 1024), 1024..2000),
            (data_out(5, 1, 1, 2000), 2000..3072),
            (data_out(5, 2, 0, 3072), 3072..4001),
        ];
        let stream: Vec<u8> =
            pdus.into_iter().flat_map(|(it, range)| peer.digests.encode(it, &content[range])).collect();
        let mut held = Vec::new();
        for mut arrived in stream.chunks(step) {
            assert!(!peer.session.has_event());
            let payload = if held.is_empty() { peer.session.payload_mut() } else { &mut [] };
            let count = payload.len().min(arrived.len());
            payload[..count].copy_from_slice(arrived.split_off(..count).unwrap());
            peer.session.filled(count);
            held.extend_from_slice(arrived);
            held.drain(..peer.session.receive(&held, &Many).unwrap());
        }
        assert_eq!(*peer.commands()[0].data, content);
        let asked = |it: &(Header, _)| (it.0.get(field::BUFFER_OFFSET), it.0.get(field::DESIRED_LENGTH));
        assert_eq!(peer.pdus().iter().map(asked).collect::<Vec<_>>(), [(1024, 2048), (3072, 929)]);
    }
}

#[test]
fn read_data_respects_segments_and_bursts_and_carries_the_status() {
    let mut peer = Peer::with(small_bursts(), &Budget::new(1 << 30));
    peer.command(1, FINAL | READ, 2501, &[]).unwrap();
    peer.commands();
    let data = vec![Buf::copy_from(&[1; 1000]), Buf::default(), Buf::copy_from(&[2; 2000])];
    peer.session.complete(1, Outcome { status: Status::Good, data, size: 3000 });
    let pdus = peer.pdus();
    let shapes: Vec<_> = pdus.iter().map(|(it, data)| (it.0[1], it.get(field::DATA_SN), data.len())).collect();
    assert_eq!(shapes, [(0, 0, 800), (0, 1, 800), (FINAL, 2, 448), (FINAL | 0x05, 3, 453)]);
    assert_eq!(pdus[3].0.get(field::RESIDUAL), 499);
    assert_eq!(pdus.into_iter().flat_map(|it| it.1).collect::<Vec<_>>(), [&[1; 1000][..], &[2; 1501]].concat());
}

#[test]
fn a_wrong_digest_ends_the_session_and_the_write_never_runs() {
    for (damaged, expected) in [(20, ProtocolError::HeaderDigest), (60, ProtocolError::DataDigest)] {
        let mut peer = Peer::with(small_bursts(), &Budget::new(1 << 30));
        let header = peer.header(1, FINAL | WRITE, 512);
        let mut bytes = peer.digests.encode(header, &[1; 512]);
        bytes[damaged] ^= 1;
        assert_eq!(peer.session.receive(&bytes, &Many), Err(expected));
        assert!(!peer.session.has_event());
    }
}

#[test]
fn violations_end_the_session_and_an_unknown_opcode_does_not() {
    let mut peer = Peer::new();
    let unknown = Header::new(0x1c, FINAL, 1).with(4, 3);
    peer.send(unknown, b"abc").unwrap();
    let (reject, data) = peer.pdus().remove(0);
    assert_eq!((reject.opcode(), reject.0[2], &data[..]), (opcode::REJECT, REJECT_NOT_SUPPORTED, &unknown.0[..]));
    let oversized = Header::new(opcode::NOP_OUT, FINAL, 1).with(4, 0xff_ffff);
    assert_eq!(peer.session.receive(&oversized.0, &Many), Err(ProtocolError::Oversized(0xff_ffff)));

    assert!(Peer::new().command(1, FINAL | WRITE, 512, &[0; 516]).is_err());
    assert!(Peer::new().command(1, FINAL | READ, 512, &[0; 512]).is_err());
    assert!(Peer::new().command(1, WRITE, 1024, &[0; 512]).is_err());
    for (offset, size) in [(4, 508), (0, 516)] {
        let mut peer = Peer::new();
        peer.command(1, FINAL | WRITE, 512, &[]).unwrap();
        assert!(peer.send(data_out(1, 1, 0, offset), &vec![0; size]).is_err());
    }
    let mut peer = Peer::new();
    peer.command(1, FINAL, 0, &[]).unwrap();
    assert!(peer.command(1, FINAL, 0, &[]).is_err());
    let mut peer = Peer::new();
    peer.command(1, FINAL | WRITE, u32::MAX, &[0; 512]).unwrap();
    assert_eq!((peer.commands().len(), peer.pdus()[0].0.0[3]), (0, 0x02));
}

#[test]
fn the_window_and_the_memory_of_a_session_are_bounded() {
    let budget = Budget::new(1 << 30);
    let mut peer = Peer::with(Parameters::default(), &budget);
    for tag in 0..WINDOW + 10 {
        peer.command(tag, FINAL | READ, TRANSFER_MAX, &[]).unwrap();
    }
    assert_eq!((peer.session.command_count(), budget.used()), (WINDOW as usize, WORKING_MAX));
    // An initiator that does not read its responses gets no further commands started.
    let running = peer.commands();
    let data = Buf::zeroed(TRANSFER_MAX as usize);
    for command in &running {
        peer.session.complete(command.tag, Outcome { data: vec![data.clone()], ..Outcome::good(TRANSFER_MAX) });
    }
    assert!(peer.commands().is_empty());
    peer.session.sent(peer.session.output().len());
    assert_eq!(peer.commands().first().map(|it| it.tag), Some(running.len() as u32));
    drop(peer);
    assert_eq!(budget.used(), 0);
}

#[test]
fn a_session_that_uses_up_the_budget_leaves_others_one_command_at_a_time() {
    let budget = Budget::new(MIB as usize + 6000);
    let [mut greedy, mut modest] = [(); 2].map(|()| Peer::with(Parameters::default(), &budget));
    for tag in 0..3 {
        greedy.command(tag, FINAL | WRITE, MIB, &[0; 512]).unwrap();
    }
    assert_eq!(greedy.pdus().last().map(|it| (it.0.tag(), it.0.0[3])), Some((2, Status::TaskSetFull.code())));
    modest.command(1, FINAL | READ, 4096, &[]).unwrap();
    modest.command(2, FINAL | READ, 4096, &[]).unwrap();
    assert_eq!(modest.commands().len(), 1);
    modest.session.complete(1, Outcome::good(0));
    assert_eq!(modest.commands()[0].tag, 2);
}

#[test]
fn an_ordered_command_runs_alone_and_a_waiting_write_keeps_its_data() {
    let mut peer = Peer::new();
    peer.command(1, FINAL | 1, 0, &[]).unwrap();
    peer.command(2, FINAL | 2, 0, &[]).unwrap();
    peer.command(3, FINAL | WRITE | 1, 8192, &[1; 512]).unwrap();
    for tag in [1, 2] {
        assert_eq!(peer.commands().iter().map(|it| it.tag).collect::<Vec<_>>(), [tag]);
        peer.session.complete(tag, Outcome::good(0));
    }
    peer.send(data_out(3, 1, 0, 512), &[2; 7680]).unwrap();
    assert_eq!(*peer.commands()[0].data, [&[1; 512][..], &[2; 7680]].concat());
}

#[test]
fn an_aborted_write_never_runs_and_its_late_data_is_dropped() {
    for (how, responses) in [(Aborted::Silently, 0), (Aborted::WithStatus, 1)] {
        let mut peer = Peer::new();
        peer.command(1, FINAL | WRITE, 512, &[]).unwrap();
        peer.pdus();
        let bytes = peer.digests.encode(data_out(1, 1, 0, 0), &[1; 512]);
        peer.session.receive(&bytes[..100], &Many).unwrap();
        assert!(peer.session.abort(|_, _| true, how).is_empty());
        peer.session.receive(&bytes[100..], &Many).unwrap();
        assert_eq!((peer.commands().len(), peer.session.command_count(), peer.pdus().len()), (0, 0, responses));
    }
}

#[test]
fn a_long_list_of_targets_is_sent_in_parts_and_discovery_takes_no_commands() {
    let mut peer = Peer::new();
    peer.session = Session::new(&Established::default(), Budget::new(0));
    let mut text = Vec::new();
    let mut transfer_tag = NO_TAG;
    let mut request = &b"SendTargets=All\0"[..];
    loop {
        let header = Header::new(IMMEDIATE | opcode::TEXT, FINAL, 1).with(field::TRANSFER_TAG, transfer_tag);
        peer.send(header, std::mem::take(&mut request)).unwrap();
        let (response, part) = peer.pdus().remove(0);
        assert!(part.len() <= 8192 && response.has(FINAL) != response.has(CONTINUE));
        text.extend(part);
        transfer_tag = response.get(field::TRANSFER_TAG);
        if transfer_tag == NO_TAG {
            break;
        }
    }
    let expected: String = (0..500).map(|n| format!("TargetName=iqn.t{n}\0TargetAddress=[::1]:3260,2\0")).collect();
    assert_eq!(text, expected.as_bytes());
    assert!(peer.command(2, FINAL, 0, &[]).is_err());
}
