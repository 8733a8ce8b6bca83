//! Requests to chunk servers, and who waits for them.

use super::lag::ReplicaTimings;
use cairn_env::{Buf, Bufs};
use cairn_types::{BLOCK_SIZE, Epoch, VolumeId};
use cairn_wire::cs::{CsError, CsReply, CsRequest};
use cairn_wire::data::{DataOp, DataReply, DataRequest};
use cairn_wire::pass::Claim;
use cairn_wire::{FrameKind, Prefix};
use std::rc::Rc;

/// An encoded request, shared by all replicas that it goes to.
pub(crate) struct Packet {
    pub kind: FrameKind,
    pub prefix: Prefix,
    pub payload: Bufs,
    /// Bytes of data that the answer may have.
    pub reply_size: usize,
    pub timings: ReplicaTimings,
    /// What a limited host needs a pass for.
    pub claim: Option<Claim>,
}

impl Packet {
    pub(crate) fn call(request: &CsRequest) -> Self {
        Self {
            kind: FrameKind::CsCall,
            prefix: cairn_wire::encode(request).into(),
            payload: Bufs::new(),
            reply_size: 0,
            claim: Claim::of_call(request),
            timings: ReplicaTimings::default(),
        }
    }

    pub(crate) fn data(request: &DataRequest, payload: Bufs) -> Self {
        let prefix = request.encode();
        let reply_size = if request.op == DataOp::Read { request.block_count as usize * BLOCK_SIZE } else { 0 };
        let claim = Some(Claim::of_data(request));
        Self { kind: FrameKind::Data, prefix, payload, reply_size, claim, timings: ReplicaTimings::default() }
    }

    /// A write that begins at the place of a layer's header needs a pass for what that header says.
    #[cold]
    pub(crate) fn claim_header(&mut self, volume: VolumeId, epoch: Epoch) {
        let block: Vec<u8> = self.payload.iter().flat_map(|piece| piece.iter().copied()).take(BLOCK_SIZE).collect();
        self.claim = Claim::of_header(volume, epoch, &block).or(self.claim);
    }

    pub(super) fn payload_size(&self) -> usize {
        self.payload.iter().map(|piece| piece.len()).sum()
    }
}

/// The allocations of finished packets, for the next ones.
#[derive(Default)]
pub(crate) struct SparePackets(Vec<Rc<Packet>>);

impl SparePackets {
    const COUNT_MAX: usize = 256;

    pub(crate) fn share(&mut self, packet: Packet) -> Rc<Packet> {
        let Some(mut spare) = self.0.pop() else { return Rc::new(packet) };
        *Rc::get_mut(&mut spare).expect("a spare packet has no other owner") = packet;
        spare
    }

    pub(crate) fn keep(&mut self, mut packet: Rc<Packet>) {
        if let Some(finished) = Rc::get_mut(&mut packet).filter(|it| it.kind == FrameKind::Data)
            && self.0.len() < Self::COUNT_MAX
        {
            finished.payload.clear();
            self.0.push(packet);
        }
    }
}

/// The purpose of a control request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CallFor {
    Fence,
    /// Create or raise of a chunk, with the round of preparation it belongs to.
    Prepare {
        index: u64,
        round: u32,
    },
    Tail,
    Settle,
    /// A probe of whether the server still answers.
    RollCall,
    Extents {
        part: u64,
    },
}

/// What a request is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ask {
    Write { part: u64 },
    Read { part: u64 },
    Confirm { part: u64, attempt: u32 },
    Flush { op: u64 },
    Call(CallFor),
}

impl Ask {
    /// The part it belongs to, if any.
    pub(crate) fn part(&self) -> Option<u64> {
        match *self {
            Self::Write { part } => Some(part),
            _ => self.read_part(),
        }
    }

    /// The part it belongs to, if that is a read, which can be asked elsewhere.
    pub(crate) fn read_part(&self) -> Option<u64> {
        match *self {
            Self::Read { part } | Self::Confirm { part, .. } | Self::Call(CallFor::Extents { part }) => Some(part),
            _ => None,
        }
    }
}

/// Who waits for an answer: the key of the volume, and its slot of the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Owner {
    pub volume: u64,
    pub slot: u16,
    pub ask: Ask,
}

/// A decoded answer, for the owner of the request.
pub(crate) enum Answer {
    Data(DataReply, Buf),
    Call(Result<CsReply, CsError>),
}
