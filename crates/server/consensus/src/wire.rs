//! Messages between nodes: our own layout, version 1. Table: docs/formats/raft-log.md, second part.
//!
//! Decoding never panics, allocates at most five times the input, and lets only those combinations of fields through
//! that raft-rs accepts without panicking.

use crate::config::NUMBER_MAX;
use crate::entry;
use crate::error::ReceiveError;
use crate::members::VOTERS_MAX;
use crate::startup_check::{PeerLogState, Position};
use cairn_stdx::checksum::crc32c;
use cairn_types::{ClusterId, MdsId};
use raft::eraftpb::{Entry, Message, MessageType};
use std::ops::RangeInclusive;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

pub const WIRE_VERSION: u16 = 1;
/// Versions accepted from a peer. The range must include the version of the previous release.
const WIRE_VERSIONS_READ: RangeInclusive<u16> = 1..=WIRE_VERSION;
/// Bytes of context a message may carry: the id of a round of reads.
pub const CONTEXT_SIZE_MAX: usize = 32;
/// The size of the context of a startup query. An answer also lists the voters.
const QUESTION_SIZE: usize = 16;
const ANSWER_SIZE_MAX: usize = QUESTION_SIZE + 8 * VOTERS_MAX;

/// Kinds that raft-rs never sees.
const KIND_QUESTION: u8 = 12;
const KIND_ANSWER: u8 = 13;

const FLAG_REJECT: u8 = 1;
const FLAG_TRANSFER: u8 = 2;
/// raft-rs marks elections asked for by a leader with this context; on the wire it is a flag.
const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";

/// Before each message: 112 bytes, little-endian, no padding.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Clone, Copy)]
#[repr(C)]
pub struct MessageHeader {
    crc32c: U32, // Covers bytes 4 to the end of the message.
    version: U16,
    kind: u8,
    flags: u8,
    cluster_id: [u8; 16],
    from: U64,
    to: U64,
    instance: U64, // Of the sender.
    term: U64,
    log_term: U64,
    index: U64,
    commit: U64,
    commit_term: U64,
    reject_hint: U64,
    entry_count: U32,
    context_size_bytes: U32,
    reserved: [u8; 8],
}
const HEADER_SIZE: usize = size_of::<MessageHeader>();
const _: () = assert!(HEADER_SIZE == 112);

/// The sender, as each header names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    pub cluster: ClusterId,
    pub id: MdsId,
    /// The instance of its log.
    pub instance: u64,
}

/// Kinds on the wire; the numbers are ours and fixed.
const KINDS: [(u8, MessageType); 11] = [
    (1, MessageType::MsgAppend),
    (2, MessageType::MsgAppendResponse),
    (3, MessageType::MsgRequestVote),
    (4, MessageType::MsgRequestVoteResponse),
    (5, MessageType::MsgHeartbeat),
    (6, MessageType::MsgHeartbeatResponse),
    (7, MessageType::MsgTimeoutNow),
    (8, MessageType::MsgReadIndex),
    (9, MessageType::MsgReadIndexResp),
    (10, MessageType::MsgRequestPreVote),
    (11, MessageType::MsgRequestPreVoteResponse),
];

/// True for the kinds that a leader or candidate counts towards a majority.
pub(crate) fn counts(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgAppendResponse
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVoteResponse
    )
}

/// The bytes of `message`, or nothing for kinds that do not travel.
pub(crate) fn encode(identity: &Identity, message: &Message) -> Option<Vec<u8>> {
    let kind_of = message.get_msg_type();
    let kind = KINDS.iter().find(|(_, kind)| *kind == kind_of)?.0;
    let is_read = matches!(kind_of, MessageType::MsgReadIndex | MessageType::MsgReadIndexResp);
    // Rounds of reads travel in the data of one entry inside raft-rs, in the context on the wire.
    let (context, entries): (&[u8], &[Entry]) = match (is_read, &message.context[..]) {
        (true, _) => (&message.entries.first()?.data, &[]),
        (false, CAMPAIGN_TRANSFER) => (&[], &message.entries),
        (false, context) => (context, &message.entries),
    };
    assert!(context.len() <= CONTEXT_SIZE_MAX, "a context of {} bytes", context.len());
    let mut flags = 0;
    flags |= if message.reject { FLAG_REJECT } else { 0 };
    flags |= if message.context == CAMPAIGN_TRANSFER { FLAG_TRANSFER } else { 0 };
    let size = HEADER_SIZE + context.len() + entries.iter().map(entry::encoded_len).sum::<usize>();
    let mut bytes = Vec::with_capacity(size);
    let header = MessageHeader {
        crc32c: U32::new(0),
        version: U16::new(WIRE_VERSION),
        kind,
        flags,
        cluster_id: identity.cluster.0,
        from: U64::new(message.from),
        to: U64::new(message.to),
        instance: U64::new(identity.instance),
        term: U64::new(message.term),
        log_term: U64::new(message.log_term),
        index: U64::new(message.index),
        commit: U64::new(message.commit),
        commit_term: U64::new(message.commit_term),
        reject_hint: U64::new(message.reject_hint),
        entry_count: U32::new(u32::try_from(entries.len()).expect("messages are bounded")),
        context_size_bytes: U32::new(context.len() as u32),
        reserved: [0; 8],
    };
    bytes.extend_from_slice(header.as_bytes());
    bytes.extend_from_slice(context);
    for entry in entries {
        entry::encode(entry, &mut bytes);
    }
    let crc = crc32c(&bytes[4..]);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
    Some(bytes)
}

/// Encodes a query of the startup check, or its answer.
pub(crate) fn encode_log_state(identity: &Identity, to: MdsId, log_state: &PeerLogState) -> Vec<u8> {
    let PeerLogState { is_answer, opening, asked, term, last, heard, members_index, voters } = log_state;
    assert!(voters.len() <= VOTERS_MAX, "{} voters", voters.len());
    let mut context: Vec<u8> = [*opening, *asked].iter().flat_map(|number| number.to_le_bytes()).collect();
    context.extend(voters.iter().flat_map(|id| id.0.to_le_bytes()));
    let header = MessageHeader {
        crc32c: U32::new(0),
        version: U16::new(WIRE_VERSION),
        kind: if *is_answer { KIND_ANSWER } else { KIND_QUESTION },
        flags: 0,
        cluster_id: identity.cluster.0,
        from: U64::new(identity.id.0),
        to: U64::new(to.0),
        instance: U64::new(identity.instance),
        term: U64::new(*term),
        log_term: U64::new(last.term),
        index: U64::new(last.index),
        commit: U64::new(heard.index),
        commit_term: U64::new(heard.term),
        reject_hint: U64::new(*members_index),
        entry_count: U32::new(0),
        context_size_bytes: U32::new(context.len() as u32),
        reserved: [0; 8],
    };
    let mut bytes = header.as_bytes().to_vec();
    bytes.extend_from_slice(&context);
    let crc = crc32c(&bytes[4..]);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn decode_log_state(header: &MessageHeader, context: &[u8]) -> Result<PeerLogState, ReceiveError> {
    let is_answer = header.kind == KIND_ANSWER;
    let (round, ids) = context.split_at_checked(QUESTION_SIZE).ok_or(ReceiveError::Malformed("round of a question"))?;
    let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
    let voters: Vec<MdsId> = ids.chunks_exact(8).map(|id| MdsId(number(id))).collect();
    let named = voters.iter().all(|id| (1..NUMBER_MAX).contains(&id.0)) && ids.len().is_multiple_of(8);
    if !named || (!is_answer && !voters.is_empty()) || header.flags != 0 {
        return Err(ReceiveError::Malformed("voters in a question or its answer"));
    }
    Ok(PeerLogState {
        is_answer,
        opening: number(&round[..8]),
        asked: number(&round[8..]),
        term: header.term.get(),
        last: Position { term: header.log_term.get(), index: header.index.get() },
        heard: Position { term: header.commit_term.get(), index: header.commit.get() },
        members_index: header.reject_hint.get(),
        voters,
    })
}

#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Received {
    Raft(Message),
    /// A query of the startup check, or its answer.
    PeerLogState(PeerLogState),
}

/// Reads a message that arrived on the connection of `expected`. Returns it with the sender's instance.
pub(crate) fn decode(me: &Identity, expected: MdsId, bytes: &[u8]) -> Result<(Received, u64), ReceiveError> {
    let malformed = ReceiveError::Malformed;
    let (header, body) = MessageHeader::read_from_prefix(bytes).map_err(|_| malformed("header is truncated"))?;
    if !WIRE_VERSIONS_READ.contains(&header.version.get()) {
        return Err(ReceiveError::Version(header.version.get()));
    }
    if crc32c(&bytes[4..]) != header.crc32c.get() {
        return Err(malformed("checksum"));
    }
    if header.cluster_id != me.cluster.0 {
        return Err(ReceiveError::OtherCluster(ClusterId(header.cluster_id)));
    }
    let from = MdsId(header.from.get());
    let to = MdsId(header.to.get());
    if from != expected || to != me.id || from == to {
        return Err(ReceiveError::Misdirected { from, to, expected });
    }
    let numbers = [header.from, header.term, header.log_term, header.index, header.commit, header.commit_term];
    if numbers.iter().chain([&header.reject_hint]).any(|number| number.get() >= NUMBER_MAX) || from.0 == 0 {
        return Err(malformed("a number is out of range"));
    }
    if header.flags & !(FLAG_REJECT | FLAG_TRANSFER) != 0 || header.reserved != [0; 8] || header.instance.get() == 0 {
        return Err(malformed("flags, instance or reserved bytes"));
    }
    let context_size = header.context_size_bytes.get() as usize;
    let context_size_max = if header.kind == KIND_ANSWER { ANSWER_SIZE_MAX } else { CONTEXT_SIZE_MAX };
    if context_size > context_size_max || context_size > body.len() {
        return Err(malformed("context size"));
    }
    let (context, rest) = body.split_at(context_size);
    if matches!(header.kind, KIND_QUESTION | KIND_ANSWER) {
        if header.entry_count.get() != 0 || !rest.is_empty() {
            return Err(malformed("entries in a message without"));
        }
        let log_state = decode_log_state(&header, context)?;
        return Ok((Received::PeerLogState(log_state), header.instance.get()));
    }
    let kind = KINDS.iter().find(|(number, _)| *number == header.kind);
    let kind = kind.ok_or(malformed("kind"))?.1;
    let mut message = Message {
        from: from.0,
        to: to.0,
        term: header.term.get(),
        log_term: header.log_term.get(),
        index: header.index.get(),
        commit: header.commit.get(),
        commit_term: header.commit_term.get(),
        reject: header.flags & FLAG_REJECT != 0,
        reject_hint: header.reject_hint.get(),
        ..Message::default()
    };
    message.set_msg_type(kind);
    let count = header.entry_count.get() as usize;
    if kind == MessageType::MsgAppend {
        message.entries = entry::decode_all(rest, count, message.index + 1).map_err(malformed)?.into();
        // A position of term zero exists only before the first entry; elsewhere raft-rs would take it for a match.
        if (message.log_term == 0) != (message.index == 0) || message.log_term > message.term {
            return Err(malformed("term of the previous entry"));
        }
        let ordered = message.entries.first().is_none_or(|first| first.term >= message.log_term);
        if !ordered || message.entries.last().is_some_and(|last| last.term > message.term) {
            return Err(malformed("entry term"));
        }
    } else if count != 0 || !rest.is_empty() {
        return Err(malformed("entries in a message without"));
    }
    match kind {
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => {
            if context.is_empty() {
                return Err(malformed("a read without its round"));
            }
            message.entries = vec![Entry { data: context.to_vec().into(), ..Entry::default() }].into();
        }
        _ => message.context = context.to_vec().into(),
    }
    if (message.term == 0) != (kind == MessageType::MsgReadIndex) {
        return Err(malformed("term"));
    }
    if header.flags & FLAG_TRANSFER != 0 {
        if kind != MessageType::MsgRequestVote || !context.is_empty() {
            return Err(malformed("transfer flag"));
        }
        message.context = CAMPAIGN_TRANSFER.into();
    }
    Ok((Received::Raft(message), header.instance.get()))
}

#[cfg(test)]
mod tests;
