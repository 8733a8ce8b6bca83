//! The operations that make, use and end clients and sessions.

use crate::records::ClientRecord;
use crate::rpc::{AUTH_NONE, AUTH_SYS, Reader};
use crate::v4::callback::Target;
use crate::v4::compound::{Compound, Slot};
use crate::v4::state::{Channel, Identity, Request, Turn};
use crate::v4::status::{Outcome, Status, require};
use crate::v4::xdr::Writer;

/// All flags that a client may set in EXCHANGE_ID.
const CLIENT_FLAGS: u32 = 0x4007_0103;
const EXCHGID4_FLAG_USE_NON_PNFS: u32 = 0x1_0000;
const EXCHGID4_FLAG_UPD_CONFIRMED_REC_A: u32 = 0x4000_0000;
const EXCHGID4_FLAG_CONFIRMED_R: u32 = 0x8000_0000;
/// All flags that CREATE_SESSION defines.
const SESSION_FLAGS: u32 = 7;
const CREATE_SESSION4_FLAG_CONN_BACK_CHAN: u32 = 2;
/// The flag of SEQUENCE that asks the client to bind another connection to the back channel.
const SEQ4_STATUS_CB_PATH_DOWN_SESSION: u32 = 0x200;

const RPCSEC_GSS: u32 = 6;
const CREDENTIAL_SIZE_MAX: usize = 400;

// Values of `state_protect_how4`.
const SP4_NONE: u32 = 0;
const SP4_MACH_CRED: u32 = 1;

// The channels of a connection, as the client requests and the server grants them.
const CDFC4_FORE: u32 = 1;
const CDFC4_BACK: u32 = 2;
const CDFC4_FORE_OR_BOTH: u32 = 3;
const CDFC4_BACK_OR_BOTH: u32 = 7;
const CDFS4_BOTH: u32 = 3;

pub(super) async fn sequence(call: &mut Compound<'_>) -> Outcome {
    let arguments = &mut call.arguments;
    let session = arguments.array()?;
    let sequence = arguments.u32()?;
    let slot = arguments.u32()?;
    let _highest_slot = arguments.u32()?;
    let is_cached = arguments.bool()?;
    require(call.registry().has_session(&session), Status::BADSESSION)?;
    call.service.ledger.until_leading().await?;
    call.fences = call.server.fence.count();
    let request = Request { session, slot, sequence, size: call.size, operations: call.count, uid: call.user.uid };
    let (holder, channel, turn) = call.registry().begin(&request)?;
    call.slot = match turn {
        Turn::Run => Slot::Taken(holder, request),
        Turn::Repeat(reply) => Slot::Repeated(reply),
    };
    call.reply_limit = if is_cached && channel.cached_size < channel.reply_size {
        (channel.cached_size as usize, Status::REP_TOO_BIG_TO_CACHE)
    } else {
        (channel.reply_size as usize, Status::REP_TOO_BIG)
    };
    let flags = if call.service.callbacks.borrow().is_down(&session) { SEQ4_STATUS_CB_PATH_DOWN_SESSION } else { 0 };
    call.out.raw(&session).u32(sequence).u32(slot).u32(channel.slots - 1).u32(channel.slots - 1).u32(flags);
    Ok(())
}

pub(super) async fn exchange_id(call: &mut Compound<'_>) -> Outcome {
    let arguments = &mut call.arguments;
    let verifier = arguments.u64()?;
    let name = arguments.short_opaque()?;
    let flags = arguments.u32()?;
    // Both kinds of state protection need Kerberos.
    match arguments.u32()? {
        SP4_NONE => {}
        SP4_MACH_CRED => return Err(Status::INVAL),
        _ => return Err(Status::ENCR_ALG_UNSUPP),
    }
    if arguments.bool()? {
        let _implementation = (arguments.opaque()?, arguments.opaque()?, arguments.u64()?, arguments.u32()?);
    }
    require(flags & !CLIENT_FLAGS == 0, Status::INVAL)?;
    if !call.server.admits(call.peer.address) {
        call.server.reload().await?;
        require(call.server.admits(call.peer.address), Status::ACCESS)?;
    }
    call.service.ledger.until_leading().await?;
    let record = ClientRecord {
        name: name.escape_ascii().to_string(),
        address: call.peer.address.ip().to_canonical(),
        since: call.server.files.backend.wall().as_secs(),
    };
    let identity = Identity { record, verifier, uid: call.user.uid };
    let (id, sequence, is_confirmed) =
        call.registry().exchange_id(identity, flags & EXCHGID4_FLAG_UPD_CONFIRMED_REC_A != 0)?;
    let server = format!("cairn-{:016x}", call.registry().identity);
    call.out
        .u64(id)
        .u32(sequence)
        .u32(EXCHGID4_FLAG_USE_NON_PNFS | if is_confirmed { EXCHGID4_FLAG_CONFIRMED_R } else { 0 });
    // No state protection; the server's owner and scope; no implementation id.
    call.out.u32(SP4_NONE).u64(0).opaque(server.as_bytes()).opaque(server.as_bytes()).u32(0);
    Ok(())
}

fn read_channel(arguments: &mut Reader<'_>) -> Outcome<Channel> {
    let _padding = arguments.u32()?;
    let request_size = arguments.u32()?;
    let reply_size = arguments.u32()?;
    let cached_size = arguments.u32()?;
    let operations = arguments.u32()?;
    let slots = arguments.u32()?;
    if arguments.bool()? {
        let _rdma_depth = arguments.u32()?;
    }
    Ok(Channel { request_size, reply_size, cached_size, operations, slots })
}

fn write_channel(out: &mut Writer, channel: Channel) {
    out.u32(0)
        .u32(channel.request_size)
        .u32(channel.reply_size)
        .u32(channel.cached_size)
        .u32(channel.operations)
        .u32(channel.slots)
        .u32(0);
}

/// The program of callbacks, with the first credential that the server can use.
fn read_target(arguments: &mut Reader<'_>) -> Outcome<Target> {
    let program = arguments.u32()?;
    let mut credential = None;
    for _ in 0..arguments.u32()? {
        let flavor = arguments.u32()?;
        let start = arguments.0;
        match flavor {
            AUTH_NONE => {}
            AUTH_SYS => {
                let _stamp = arguments.u32()?;
                let _machine = arguments.opaque()?;
                let _ids = arguments.u64()?;
                (0..arguments.u32()?).try_for_each(|_| arguments.u32().map(drop))?;
            }
            RPCSEC_GSS => {
                let _service_and_handles = (arguments.u32()?, arguments.opaque()?, arguments.opaque()?);
                continue;
            }
            _ => return Err(Status::BADXDR),
        }
        let body = &start[..start.len() - arguments.0.len()];
        require(body.len() <= CREDENTIAL_SIZE_MAX, Status::BADXDR)?;
        credential.get_or_insert_with(|| (flavor, body.to_vec()));
    }
    Ok(Target { program, credential: credential.unwrap_or((AUTH_NONE, Vec::new())) })
}

/// Lets the reply find the records up to date. What fails here is repeated, and reported, in the background.
async fn save(call: &Compound<'_>) {
    let _ = call.service.ledger.save_all().await;
}

pub(super) async fn create_session(call: &mut Compound<'_>) -> Outcome {
    let arguments = &mut call.arguments;
    let id = arguments.u64()?;
    let sequence = arguments.u32()?;
    let flags = arguments.u32()?;
    let fore = read_channel(arguments)?;
    let back = read_channel(arguments)?;
    let target = read_target(arguments)?;
    require(flags & !SESSION_FLAGS == 0, Status::INVAL)?;
    let fore = fore.granted()?;
    // The back channel is the client's to size.
    back.granted()?;
    let grant = call.registry().create_session(id, sequence, call.user.uid, fore)?;
    call.service.callbacks.borrow_mut().set_target(grant.session, call.minor, target);
    if flags & CREATE_SESSION4_FLAG_CONN_BACK_CHAN != 0 {
        call.service.callbacks.borrow_mut().bind(grant.session, call.peer);
    }
    call.out.raw(&grant.session).u32(sequence).u32(flags & CREATE_SESSION4_FLAG_CONN_BACK_CHAN);
    write_channel(&mut call.out, grant.channel);
    write_channel(&mut call.out, back);
    Ok(())
}

pub(super) fn bind_connection(call: &mut Compound<'_>) -> Outcome {
    let session = call.arguments.array()?;
    let asked = call.arguments.u32()?;
    let _rdma = call.arguments.bool()?;
    require(matches!(asked, CDFC4_FORE | CDFC4_BACK | CDFC4_FORE_OR_BOTH | CDFC4_BACK_OR_BOTH), Status::INVAL)?;
    require(call.registry().has_session(&session), Status::BADSESSION)?;
    if asked != CDFC4_FORE {
        call.service.callbacks.borrow_mut().bind(session, call.peer);
    }
    call.out.raw(&session).u32(asked & CDFS4_BOTH).bool(false);
    Ok(())
}

pub(super) fn control_back_channel(call: &mut Compound<'_>) -> Outcome {
    let target = read_target(&mut call.arguments)?;
    call.service.callbacks.borrow_mut().set_target(call.taken()?.1.session, call.minor, target);
    Ok(())
}

pub(super) fn destroy_session(call: &mut Compound<'_>) -> Outcome {
    let session = call.arguments.array()?;
    let is_own = call.taken().is_ok_and(|(_, request)| request.session == session);
    require(!is_own || call.index + 1 == call.count, Status::NOT_ONLY_OP)?;
    call.registry().destroy_session(&session)
}

pub(super) async fn destroy_client(call: &mut Compound<'_>) -> Outcome {
    let id = call.arguments.u64()?;
    call.registry().destroy_client(id)?;
    save(call).await;
    Ok(())
}

pub(super) async fn reclaim_complete(call: &mut Compound<'_>) -> Outcome {
    // The form for one file system follows a migration, of which there are none.
    if call.arguments.bool()? {
        return call.current().map(drop);
    }
    call.registry().reclaim_complete(call.holder()?)?;
    save(call).await;
    Ok(())
}
