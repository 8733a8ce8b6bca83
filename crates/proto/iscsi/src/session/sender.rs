//! Encodes the target's PDUs and keeps the sequence numbers (RFC 7143, sections 4.2.2, 11.4 and 11.7).

use crate::limits::WINDOW;
use crate::pdu::{FINAL, Header, NO_TAG, field, opcode};
use crate::scsi::{Outcome, Status};
use crate::{Established, Parameters};
use cairn_env::{Buf, Output};

const HAS_STATUS: u8 = 0x01;
const UNDERFLOW: u8 = 0x02;
const OVERFLOW: u8 = 0x04;

pub(super) struct Sender {
    pub output: Output,
    pub parameters: Parameters,
    /// Commands that occupy the window.
    pub outstanding: u32,
    stat_sn: u32,
    exp_cmd_sn: u32,
    /// As last told to the initiator. It never goes back.
    max_cmd_sn: u32,
    /// The pieces of one Data-In PDU; kept for its memory.
    segment: Vec<Buf>,
}

/// Serial number arithmetic (RFC 1982).
fn is_before(a: u32, b: u32) -> bool {
    a.wrapping_sub(b).cast_signed() < 0
}

impl Sender {
    pub fn new(login: &Established) -> Self {
        Self {
            output: Output::new(),
            parameters: login.parameters,
            outstanding: 0,
            stat_sn: login.stat_sn,
            exp_cmd_sn: login.cmd_sn,
            max_cmd_sn: login.cmd_sn.wrapping_add(WINDOW - 1),
            segment: Vec::new(),
        }
    }

    /// Takes the sequence number of a request. Returns false for one outside the window, which must be ignored. A gap
    /// is skipped, because on a single connection nothing can arrive later to fill it.
    pub fn accept(&mut self, request: &Header) -> bool {
        let number = request.get(field::CMD_SN);
        let is_inside = !is_before(number, self.exp_cmd_sn) && !is_before(self.max_cmd_sn, number);
        if is_inside && !request.is_immediate() {
            self.exp_cmd_sn = number.wrapping_add(1);
        }
        is_inside || request.is_immediate()
    }

    fn number(&mut self, header: Header, takes_status: bool) -> Header {
        let max = self.exp_cmd_sn.wrapping_add(WINDOW - 1).wrapping_sub(self.outstanding);
        if is_before(self.max_cmd_sn, max) {
            self.max_cmd_sn = max;
        }
        let header = header.with(field::STAT_SN, self.stat_sn);
        self.stat_sn = self.stat_sn.wrapping_add(u32::from(takes_status));
        header.with(field::EXP_CMD_SN, self.exp_cmd_sn).with(field::MAX_CMD_SN, self.max_cmd_sn)
    }

    /// Sends a PDU that takes a status sequence number.
    pub fn respond(&mut self, header: Header, data: &[u8]) {
        let header = self.number(header, true);
        self.parameters.digests.put(&mut self.output, header, data);
    }

    pub fn request_data(&mut self, r2t: Header) {
        let header = self.number(r2t, false);
        self.parameters.digests.put(&mut self.output, header, &[]);
    }

    pub fn reject(&mut self, request: &Header, reason: u8) {
        self.respond(Header::new(opcode::REJECT, FINAL, NO_TAG).with_bytes(2, &[reason]), &request.0);
    }

    /// Sends the data and the status of a command. The initiator expects `expected` bytes and accepts `read_size`.
    pub fn finish(&mut self, tag: u32, expected: u32, read_size: u32, r2t_count: u32, outcome: Outcome) {
        let (flags, residual) = match outcome.size.cmp(&expected) {
            std::cmp::Ordering::Less => (UNDERFLOW, expected - outcome.size),
            std::cmp::Ordering::Equal => (0, 0),
            std::cmp::Ordering::Greater => (OVERFLOW, outcome.size - expected),
        };
        let size = outcome.data.iter().map(|piece| piece.len()).sum::<usize>().min(read_size as usize);
        if outcome.status == Status::Good && size > 0 {
            return self.send_data(tag, outcome.data, size, flags, residual);
        }
        let header = Header::new(opcode::RESPONSE, FINAL | flags, tag)
            .with_bytes(3, &[outcome.status.code()])
            .with(field::DATA_SN, r2t_count)
            .with(field::RESIDUAL, residual);
        match outcome.status {
            Status::CheckCondition(sense) => {
                let sense = sense.encode();
                self.respond(header, &[&(sense.len() as u16).to_be_bytes()[..], &sense].concat());
            }
            _ => self.respond(header, &[]),
        }
    }

    /// Sends the first `size` bytes of `pieces`. The last PDU carries the status GOOD.
    fn send_data(&mut self, tag: u32, pieces: Vec<Buf>, size: usize, residual_flags: u8, residual: u32) {
        let burst = self.parameters.max_burst as usize;
        let segment_max = self.parameters.send_segment as usize;
        let mut pieces = pieces.into_iter();
        let mut rest = Buf::default();
        let mut offset = 0;
        let mut data_sn = 0;
        while offset < size {
            let end = size.min(offset + segment_max).min((offset / burst + 1) * burst);
            let mut missing = end - offset;
            while missing > 0 {
                let mut piece =
                    if rest.is_empty() { pieces.next().unwrap_or_default() } else { std::mem::take(&mut rest) };
                if piece.len() > missing {
                    rest = piece.slice(missing, piece.len() - missing);
                    piece = piece.slice(0, missing);
                }
                missing -= piece.len();
                self.segment.push(piece);
            }
            let header = if end == size {
                Header::new(opcode::DATA_IN, FINAL | HAS_STATUS | residual_flags, tag).with(field::RESIDUAL, residual)
            } else {
                Header::new(opcode::DATA_IN, if end.is_multiple_of(burst) { FINAL } else { 0 }, tag)
            };
            let header = self
                .number(header, end == size)
                .with(field::TRANSFER_TAG, NO_TAG)
                .with(field::DATA_SN, data_sn)
                .with(field::BUFFER_OFFSET, offset as u32);
            self.parameters.digests.put_shared(&mut self.output, header, &self.segment);
            self.segment.clear();
            offset = end;
            data_sn += 1;
        }
    }
}
