//! LOCK, LOCKT and LOCKU. No request waits for a lock: its client is called back when the file's locks change.

use crate::rpc::Reader;
use crate::v4::callback::Waiter;
use crate::v4::compound::{Compound, require_regular};
use crate::v4::namespace::Node;
use crate::v4::state::{Denial, Locker, StateId, stored_spans};
use crate::v4::status::{Outcome, Status, require};
use cairn_stdx::planted;
use cairn_types::InodeId;
use cairn_vfs::locks::Span;
use cairn_vfs::snapshots::is_in_snapshot;

const READ_LT: u32 = 1;
const WRITE_LT: u32 = 2;
const READW_LT: u32 = 3;
const WRITEW_LT: u32 = 4;
/// The length of a lock that has no end.
const NFS4_UINT64_MAX: u64 = u64::MAX;

fn read_span(kind: u32, arguments: &mut Reader<'_>) -> Outcome<Span> {
    require((READ_LT..=WRITEW_LT).contains(&kind), Status::BADXDR)?;
    let start = arguments.u64()?;
    let length = arguments.u64()?;
    let end = match length {
        0 => return Err(Status::INVAL),
        NFS4_UINT64_MAX => u64::MAX,
        _ => start.checked_add(length).ok_or(Status::INVAL)? - 1,
    };
    Ok(Span { flock: false, exclusive: matches!(kind, WRITE_LT | WRITEW_LT), start, end })
}

fn deny(call: &mut Compound<'_>, Denial { span, owner }: Denial) -> Outcome {
    // The locks of mounts end at the largest signed offset.
    let length =
        if [i64::MAX as u64, u64::MAX].contains(&span.end) { NFS4_UINT64_MAX } else { span.end - span.start + 1 };
    let client = if owner.is_some() { call.holder()?.id } else { 0 };
    call.out.u64(span.start).u64(length).u32(if span.exclusive { WRITE_LT } else { READ_LT });
    call.out.u64(client).opaque(&owner.unwrap_or_default());
    Err(Status::DENIED)
}

pub(super) async fn lock(call: &mut Compound<'_>) -> Outcome {
    let kind = call.arguments.u32()?;
    let is_reclaim = call.arguments.bool()?;
    let span = read_span(kind, &mut call.arguments)?;
    let locker = if call.arguments.bool()? {
        let _open_sequence = call.arguments.u32()?;
        let open = call.state_id()?;
        let _sequence = call.arguments.u32()?;
        Locker::New { open, owner: call.arguments.owner()? }
    } else {
        let id = call.state_id()?;
        let _sequence = call.arguments.u32()?;
        Locker::Known(id)
    };
    if let Node::Real(export, inode) = &call.current()?.node
        && let Some(path) = call.service.paths.borrow().of(export, *inode)
    {
        call.registry().files.set_path(*inode, path);
    }
    match try_lock(call, locker, span, is_reclaim, kind >= READW_LT).await? {
        Ok(id) => call.return_state_id(id),
        Err(_) if is_reclaim => return Err(Status::RECLAIM_CONFLICT),
        Err(denial) => return deny(call, denial),
    }
    if !is_reclaim {
        // The client compares `change` next, to learn whether the last holder has written.
        cairn_vfs::sharing::refresh_attributes(&call.server.files, call.inode()?).await;
    }
    call.forget_attributes();
    Ok(())
}

async fn try_lock(
    call: &Compound<'_>,
    locker: Locker<'_>,
    span: Span,
    is_reclaim: bool,
    waits: bool,
) -> Outcome<Result<StateId, Denial>> {
    let (holder, request) = call.taken()?;
    let inode = call.inode()?;
    let service = call.service;
    let mut turn = service.ledger.turn(inode).await?;
    call.registry().admit(holder, is_reclaim)?;
    let claim = call.registry().files.claim(holder, inode, locker, span)?;
    if is_reclaim && !is_in_snapshot(inode) && !planted!("nfs_reclaim_unchecked") {
        require(call.registry().files.has_inherited_lock(holder.key, inode, span), Status::RECLAIM_BAD)?;
    }
    // It waits from before it looks, so that it misses no release.
    let handle = call.handle_of(&call.current()?.node);
    let waiter = Waiter { session: request.session, client: holder.id, owner: claim.owner.clone(), handle };
    if waits {
        service.callbacks.borrow_mut().wait(inode, waiter.clone());
    }
    if let Some(denial) = call.registry().files.conflict(holder, inode, &claim.owner, span) {
        return Ok(Err(denial));
    }
    let plan = call.registry().files.plan(&claim)?;
    if let Some((record, added)) = &plan
        && let Some(denial) = turn.store(holder.key, record, added).await?
    {
        return Ok(Err(denial));
    }
    let granted = call.registry().files.grant(&claim);
    plan.iter().for_each(|(record, _)| turn.compare(holder.key, record));
    drop(turn);
    service.callbacks.borrow_mut().stop_waiting(inode, &waiter);
    // It may have been a downgrade.
    if !span.exclusive {
        publish_release(call, inode).await?;
    }
    granted.map(Ok)
}

pub(super) async fn test(call: &mut Compound<'_>) -> Outcome {
    let span = read_span(call.arguments.u32()?, &mut call.arguments)?;
    let owner = call.arguments.owner()?;
    require_regular(&call.attr().await?)?;
    let holder = call.holder()?;
    let inode = call.inode()?;
    let turn = call.service.ledger.turn(inode).await?;
    let mut denial = call.registry().files.conflict(holder, inode, owner, span);
    if denial.is_none() {
        denial = turn.conflict(holder.key, &Vec::from_iter(stored_spans(span))).await?;
    }
    denial.map_or(Ok(()), |denial| deny(call, denial))
}

pub(super) async fn unlock(call: &mut Compound<'_>) -> Outcome {
    let kind = call.arguments.u32()?;
    let _sequence = call.arguments.u32()?;
    let id = call.state_id()?;
    let span = read_span(kind, &mut call.arguments)?;
    let inode = call.inode()?;
    let id = call.registry().files.unlock(call.holder()?, inode, id, span)?;
    call.return_state_id(id);
    publish_release(call, inode).await
}

/// Lets others have what the client has given up. If that fails, it is repeated and reported in the background.
pub(super) async fn publish_release(call: &Compound<'_>, inode: InodeId) -> Outcome {
    let _ = call.service.ledger.save_file(inode, call.holder()?.key).await;
    call.service.callbacks.borrow_mut().wake(inode);
    Ok(())
}
