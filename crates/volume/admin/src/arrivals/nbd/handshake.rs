//! The client's side of NBD's fixed newstyle negotiation.

use super::Stream;
use cairn_nbd_proto::limits::OPTION_DATA_MAX;
use cairn_nbd_proto::wire::{
    ALLOCATION_CONTEXT, INIT_MAGIC, OPTION_MAGIC, OPTION_REPLY_MAGIC, handshake_flag, info, option, option_reply,
    transmission_flag,
};
use cairn_types::BLOCK_SIZE;
use std::io::{self, Error};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// What a client may ask for at once of a server that names no limit.
const PAYLOAD_DEFAULT: u32 = 32 << 20;

/// What the server has agreed to.
pub(super) struct Terms {
    pub size: u64,
    /// The id under which it tells holes from data.
    pub context: Option<u32>,
    /// In whole blocks.
    pub payload_max: u32,
    /// It can send a read in one chunk.
    pub has_whole_reads: bool,
}

pub(super) fn malformed() -> Error {
    Error::other("the server breaks the NBD protocol")
}

/// The size of an export. The server then ends the connection.
pub(super) async fn inspect(stream: &mut impl Stream, name: &str) -> io::Result<u64> {
    greet(stream).await?;
    let terms = describe(stream, option::INFO, name).await?;
    // A server may close the connection in place of an answer.
    let _ = negotiate(stream, option::ABORT, &[]).await;
    Ok(terms.size)
}

/// Opens an export.
pub(super) async fn open(stream: &mut impl Stream, name: &str) -> io::Result<Terms> {
    greet(stream).await?;
    let mut context = None;
    if negotiate(stream, option::STRUCTURED_REPLY, &[]).await?.is_ok() {
        let query = [text(name), 1u32.to_be_bytes().to_vec(), text(ALLOCATION_CONTEXT)].concat();
        let replies = negotiate(stream, option::SET_META_CONTEXT, &query).await?.unwrap_or_default();
        let id = |reply: &Vec<u8>| reply.strip_suffix(ALLOCATION_CONTEXT.as_bytes())?.try_into().ok();
        context = replies.iter().find_map(id).map(u32::from_be_bytes);
    }
    Ok(Terms { context, ..describe(stream, option::GO, name).await? })
}

fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_be_bytes(), text.as_bytes()].concat()
}

async fn greet(stream: &mut impl Stream) -> io::Result<()> {
    if stream.read_u64().await? != INIT_MAGIC {
        return Err(Error::other("that is no NBD server"));
    }
    if stream.read_u64().await? != OPTION_MAGIC || stream.read_u16().await? & handshake_flag::FIXED_NEWSTYLE == 0 {
        return Err(Error::other("the server has only the old handshake of NBD"));
    }
    stream.write_u32(handshake_flag::FIXED_NEWSTYLE.into()).await
}

/// Sends an option. Returns the data of its replies, or the type and the message of its refusal.
async fn negotiate(
    stream: &mut impl Stream,
    kind: u32,
    data: &[u8],
) -> io::Result<Result<Vec<Vec<u8>>, (u32, String)>> {
    let head = [kind, data.len() as u32].map(u32::to_be_bytes);
    stream.write_all(&[&OPTION_MAGIC.to_be_bytes()[..], head.as_flattened(), data].concat()).await?;
    let mut replies = Vec::new();
    let mut room = OPTION_DATA_MAX;
    loop {
        if stream.read_u64().await? != OPTION_REPLY_MAGIC || stream.read_u32().await? != kind {
            return Err(malformed());
        }
        let reply = stream.read_u32().await?;
        let size = stream.read_u32().await? as usize;
        room = room.checked_sub(size + size_of::<Vec<u8>>()).ok_or_else(malformed)?;
        let mut data = vec![0; size];
        stream.read_exact(&mut data).await?;
        match reply {
            option_reply::ACK => return Ok(Ok(replies)),
            option_reply::ERR_UNSUP.. => return Ok(Err((reply, String::from_utf8_lossy(&data).into_owned()))),
            _ => replies.push(data),
        }
    }
}

async fn describe(stream: &mut impl Stream, kind: u32, name: &str) -> io::Result<Terms> {
    let request = [text(name), [1, info::BLOCK_SIZE].map(u16::to_be_bytes).concat()].concat();
    let replies = negotiate(stream, kind, &request).await?.map_err(|(reply, message)| match reply {
        option_reply::ERR_UNKNOWN => Error::other(format!("the server has no export named `{name}`")),
        option_reply::ERR_TLS_REQD => Error::other("the server requires TLS; use a tunnel in its place"),
        option_reply::ERR_UNSUP => Error::other("the server is too old: it lacks NBD_OPT_GO"),
        _ => Error::other(format!("the server refuses: {}", message.escape_debug())),
    })?;
    let find = |kind: u16| replies.iter().find_map(|reply| reply.strip_prefix(&kind.to_be_bytes()));
    let (size, flags) = find(info::EXPORT).and_then(|it| it.split_first_chunk()).ok_or_else(malformed)?;
    let flags = u16::from_be_bytes(flags.try_into().map_err(|_| malformed())?);
    if flags & transmission_flag::READ_ONLY == 0 {
        return Err(Error::other(
            "the export is writable, and must not change while it arrives; serve it with --read-only",
        ));
    }
    let (block_size, payload_max) = match find(info::BLOCK_SIZE).map(|it| it.as_chunks().0) {
        Some(&[least, _, most]) => (u32::from_be_bytes(least), u32::from_be_bytes(most)),
        _ => (1, PAYLOAD_DEFAULT),
    };
    let whole = BLOCK_SIZE as u32;
    if !(block_size..=payload_max).contains(&whole) {
        return Err(Error::other(format!("the server cannot read blocks of {whole} bytes")));
    }
    let size = u64::from_be_bytes(*size);
    if size > i64::MAX as u64 {
        return Err(malformed());
    }
    let has_whole_reads = flags & transmission_flag::SEND_DF != 0;
    Ok(Terms { size, context: None, payload_max: payload_max / whole * whole, has_whole_reads })
}
