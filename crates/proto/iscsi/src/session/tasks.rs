//! The SCSI commands of a session, from their first PDU to their status (RFC 7143, sections 11.3, 11.7 and 11.8).
//!
//! A command first waits for memory, holding only its unsolicited data. Once admitted it collects the rest of its data,
//! and then it runs. The session never stops reading to wait for memory, because the data of an admitted command may be
//! behind the next one.

use super::ProtocolError;
use super::budget::{Budget, Charge};
use super::sender::Sender;
use crate::limits::{IMMEDIATE_MAX, OUTPUT_SHARE, TRANSFER_MAX, WINDOW, WORKING_MAX};
use crate::pdu::{FINAL, Header, NO_TAG, field, opcode};
use crate::scsi::{self, Command, Outcome, Sense, Status};
use cairn_env::BufMut;
use cairn_stdx::FixedMap;
use std::collections::VecDeque;

// The task attribute in the flags of a SCSI Command PDU.
const ATTR_MASK: u8 = 7;

const READ: u8 = 0x40;
const WRITE: u8 = 0x20;
const ORDERED: u8 = 2;

/// How the initiator learns that a command was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aborted {
    /// It asked for that itself, or it is gone: the command gets no response.
    Silently,
    /// The command ends with the status TASK ABORTED.
    WithStatus,
}

/// Where the data segment of a PDU goes: into a command's buffer, which is lent out until the segment is complete.
pub(super) struct Sink {
    pub buffer: BufMut,
    pub offset: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Waiting,
    Admitted,
    Ready,
    Running,
    /// It will not run. It ends with this status once the initiator has sent the data that is under way.
    Failed(Status),
    /// It runs, but its outcome no longer counts.
    Aborting(Aborted),
}

/// A sequence of Data-Out PDUs that the initiator still has to send.
struct Sequence {
    transfer_tag: u32,
    data_sn: u32,
    end: u32,
}

struct Task {
    header: Header,
    phase: Phase,
    buffer: Option<BufMut>,
    received: u32,
    sequence: Option<Sequence>,
    r2t_count: u32,
    /// A PDU of this command is being received.
    is_receiving: bool,
    /// It counts in `Tasks::working`.
    is_admitted: bool,
    /// Its part of `Tasks::held`.
    held: usize,
}

impl Task {
    fn expected(&self) -> u32 {
        self.header.get(field::EXPECTED_LENGTH)
    }

    fn size_if(&self, direction: u8) -> u32 {
        if self.header.has(direction) { self.expected() } else { 0 }
    }

    fn is_ordered(&self) -> bool {
        self.header.0[1] & ATTR_MASK == ORDERED
    }

    /// The memory that it needs while it runs.
    fn cost(&self) -> usize {
        footprint(self.expected().min(TRANSFER_MAX)) + scsi::scratch_size(self.header.0[32])
    }
}

/// Buffers are whole pages, and small ones come from pools by powers of two.
fn footprint(size: u32) -> usize {
    (size as usize).max(4096).next_power_of_two()
}

pub(super) struct Tasks {
    all: FixedMap<u32, Task>,
    waiting: VecDeque<u32>,
    ready: VecDeque<u32>,
    /// Bytes held by all commands, and by the admitted ones.
    held: usize,
    working: usize,
    /// The admitted command has the ORDERED attribute, so it is the only one.
    is_exclusive: bool,
    charge: Charge,
    transfer_tag: u32,
}

impl Tasks {
    pub fn new(budget: Budget) -> Self {
        Self {
            all: FixedMap::default(),
            waiting: VecDeque::new(),
            ready: VecDeque::new(),
            held: 0,
            working: 0,
            is_exclusive: false,
            charge: Charge::new(budget),
            transfer_tag: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn contains(&self, tag: u32) -> bool {
        self.all.contains_key(&tag)
    }

    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub fn is_over_budget(&self) -> bool {
        !self.charge.fits(0)
    }

    /// Takes the header of a command. Without a sink, its immediate data is dropped.
    pub fn begin(&mut self, header: &Header, sender: &mut Sender) -> Result<Option<Sink>, ProtocolError> {
        let tag = header.tag();
        if tag == NO_TAG || self.contains(tag) {
            return Err(ProtocolError::Violation("the task tag is reserved or in use"));
        }
        if self.all.len() >= WINDOW as usize + IMMEDIATE_MAX {
            return Err(ProtocolError::Violation("there are too many immediate commands"));
        }
        let mut task = Task {
            header: *header,
            phase: Phase::Waiting,
            buffer: None,
            received: header.data_size() as u32,
            sequence: None,
            r2t_count: 0,
            is_receiving: true,
            is_admitted: false,
            held: 0,
        };
        let write_size = task.size_if(WRITE);
        let parameters = sender.parameters;
        let burst = write_size.min(parameters.first_burst);
        let has_sequence = !header.has(FINAL) && task.received < burst;
        if task.received > burst
            || (task.received > 0 && !parameters.immediate_data)
            || (has_sequence && parameters.initial_r2t)
        {
            return Err(ProtocolError::Violation("a command has more unsolicited data than was negotiated"));
        }
        task.sequence = has_sequence.then_some(Sequence { transfer_tag: NO_TAG, data_sn: 0, end: burst });
        let unsolicited = if has_sequence { burst } else { task.received };
        let mut size = 0;
        if write_size > TRANSFER_MAX || (header.has(READ) && header.has(WRITE)) {
            task.phase = Phase::Failed(Sense::INVALID_FIELD_IN_CDB.into());
        } else if self.waiting.is_empty() && self.can_admit(&task, sender) {
            self.admit(&mut task);
            size = write_size;
        } else if unsolicited == 0 || self.charge.fits(footprint(unsolicited)) {
            task.held = if unsolicited == 0 { 0 } else { footprint(unsolicited) };
            self.held += task.held;
            self.waiting.push_back(tag);
            size = unsolicited;
        } else {
            task.phase = Phase::Failed(Status::TaskSetFull);
        }
        self.all.insert(tag, task);
        sender.outstanding += 1;
        self.charge.set(self.held + sender.output.len());
        Ok((size > 0).then(|| Sink { buffer: BufMut::recycled(size as usize), offset: 0 }))
    }

    /// Takes the header of a Data-Out PDU. Data for a command that was aborted is dropped.
    pub fn begin_data(&mut self, header: &Header) -> Result<Option<Sink>, ProtocolError> {
        let Some(task) = self.all.get_mut(&header.tag()) else { return Ok(None) };
        let transfer_tag = header.get(field::TRANSFER_TAG);
        let Some(sequence) = task.sequence.as_mut().filter(|it| it.transfer_tag == transfer_tag) else {
            return Ok(None);
        };
        let offset = task.received;
        let size = header.data_size() as u32;
        if header.get(field::BUFFER_OFFSET) != offset || size > sequence.end - offset {
            return Err(ProtocolError::Violation("data lies outside the range that was asked for"));
        }
        let is_in_order = header.get(field::DATA_SN) == sequence.data_sn;
        sequence.data_sn = sequence.data_sn.wrapping_add(1);
        task.received += size;
        task.is_receiving = true;
        if header.has(FINAL) || task.received == sequence.end {
            task.sequence = None;
        }
        if !is_in_order && !matches!(task.phase, Phase::Failed(_)) {
            // Section 7.9: a gap means that a PDU was lost.
            task.phase = Phase::Failed(Sense::PROTOCOL_CRC_ERROR.into());
            self.waiting.retain(|tag| *tag != header.tag());
        }
        Ok(task.buffer.take().map(|buffer| Sink { buffer, offset: offset as usize }))
    }

    /// A command PDU or Data-Out PDU has arrived whole.
    pub fn end_pdu(&mut self, tag: u32, buffer: Option<BufMut>, sender: &mut Sender) {
        let Some(task) = self.all.get_mut(&tag).filter(|task| task.is_receiving) else { return };
        task.is_receiving = false;
        task.buffer = buffer;
        self.advance(tag, sender);
        self.admit_waiting(sender);
    }

    fn can_admit(&self, task: &Task, sender: &Sender) -> bool {
        let cost = task.cost();
        let unsent = sender.output.len();
        let fits = self.working + unsent + cost <= WORKING_MAX && self.charge.fits(cost);
        match self.working {
            0 => fits || unsent < OUTPUT_SHARE,
            _ => fits && !self.is_exclusive && !task.is_ordered(),
        }
    }

    fn admit(&mut self, task: &mut Task) {
        let cost = task.cost();
        self.held = self.held - task.held + cost;
        self.working += cost;
        self.is_exclusive = task.is_ordered();
        task.phase = Phase::Admitted;
        task.is_admitted = true;
        task.held = cost;
    }

    /// Updates the shared budget, and admits the commands that fit now.
    pub fn admit_waiting(&mut self, sender: &mut Sender) {
        loop {
            self.charge.set(self.held + sender.output.len());
            let Some(&tag) = self.waiting.front().filter(|tag| self.can_admit(&self.all[*tag], sender)) else { return };
            self.waiting.pop_front();
            let mut task = self.all.remove(&tag).expect("waiting commands exist");
            self.admit(&mut task);
            self.all.insert(tag, task);
            self.advance(tag, sender);
        }
    }

    /// Takes the next step of a command, unless data is under way.
    fn advance(&mut self, tag: u32, sender: &mut Sender) {
        let Some(task) = self.all.get_mut(&tag).filter(|it| !it.is_receiving && it.sequence.is_none()) else { return };
        let received = task.received;
        let size = task.size_if(WRITE);
        match task.phase {
            Phase::Failed(status) => self.finish(tag, Some(status.into()), sender),
            Phase::Admitted if received == size => {
                task.phase = Phase::Ready;
                self.ready.push_back(tag);
            }
            Phase::Admitted => {
                if task.buffer.as_ref().is_none_or(|buffer| buffer.len() < size as usize) {
                    let mut whole = BufMut::recycled(size as usize);
                    if let Some(start) = &task.buffer {
                        whole[..start.len()].copy_from_slice(start);
                    }
                    task.buffer = Some(whole);
                }
                let length = (size - received).min(sender.parameters.max_burst);
                self.transfer_tag = (self.transfer_tag + 1) % NO_TAG;
                task.sequence = Some(Sequence { transfer_tag: self.transfer_tag, data_sn: 0, end: received + length });
                let r2t = Header::new(opcode::R2T, FINAL, tag)
                    .with_bytes(8, &task.header.lun())
                    .with(field::TRANSFER_TAG, self.transfer_tag)
                    .with(field::DATA_SN, task.r2t_count)
                    .with(field::BUFFER_OFFSET, received)
                    .with(field::DESIRED_LENGTH, length);
                task.r2t_count = task.r2t_count.wrapping_add(1);
                sender.request_data(r2t);
            }
            Phase::Waiting | Phase::Ready | Phase::Running | Phase::Aborting(_) => {}
        }
    }

    pub fn next_ready(&mut self) -> Option<Command> {
        let tag = self.ready.pop_front()?;
        let task = self.all.get_mut(&tag).expect("ready commands exist");
        task.phase = Phase::Running;
        Some(Command {
            tag,
            lun: scsi::decode_lun(task.header.lun()),
            cdb: task.header.array(32),
            expected: task.expected(),
            read_size: task.size_if(READ),
            data: task.buffer.take().map(BufMut::freeze).unwrap_or_default(),
        })
    }

    pub fn complete(&mut self, tag: u32, outcome: Outcome, sender: &mut Sender) {
        let outcome = match self.all.get(&tag).map(|task| task.phase) {
            Some(Phase::Running) => Some(outcome),
            Some(Phase::Aborting(Aborted::WithStatus)) => Some(Status::TaskAborted.into()),
            Some(Phase::Aborting(Aborted::Silently)) => None,
            _ => panic!("command {tag} completed, but it was not running"),
        };
        self.finish(tag, outcome, sender);
        self.admit_waiting(sender);
    }

    fn finish(&mut self, tag: u32, outcome: Option<Outcome>, sender: &mut Sender) {
        let task = self.all.remove(&tag).expect("a command finishes once");
        self.held -= task.held;
        if task.is_admitted {
            self.working -= task.held;
        }
        sender.outstanding -= 1;
        if let Some(outcome) = outcome {
            sender.finish(tag, task.expected(), task.size_if(READ), task.r2t_count, outcome);
        }
    }

    /// Aborts commands, and returns the tags of those that are running.
    pub fn abort(&mut self, select: impl Fn(u32, Option<u8>) -> bool, how: Aborted, sender: &mut Sender) -> Vec<u32> {
        let selected = self.all.iter().filter(|(tag, task)| select(**tag, scsi::decode_lun(task.header.lun())));
        let mut tags: Vec<u32> = selected.map(|(tag, _)| *tag).collect();
        self.waiting.retain(|tag| !tags.contains(tag));
        self.ready.retain(|tag| !tags.contains(tag));
        tags.retain(|&tag| {
            let task = self.all.get_mut(&tag).expect("selected commands exist");
            match (task.phase, how) {
                (Phase::Aborting(Aborted::Silently), _) => {}
                (Phase::Running | Phase::Aborting(_), _) => task.phase = Phase::Aborting(how),
                (_, Aborted::Silently) => self.finish(tag, None, sender),
                (_, Aborted::WithStatus) => {
                    task.phase = Phase::Failed(Status::TaskAborted);
                    self.advance(tag, sender);
                }
            }
            self.all.get(&tag).is_some_and(|task| matches!(task.phase, Phase::Aborting(_)))
        });
        self.admit_waiting(sender);
        tags
    }
}
