//! OPEN, OPEN_DOWNGRADE, CLOSE, and the operations on state ids. An open takes no lease, so it blocks no mount.

use super::names::{ChangeInfo, initialized};
use super::{handles, locks};
use crate::procedures::{EXECUTE, READ, Session, WRITE, Wanted};
use crate::records::Share;
use crate::rpc::Reader;
use crate::v4::attributes::{OF_EXCLUSIVE_CREATE, SIZE, TIME_ACCESS, TIME_MODIFY, read_wanted};
use crate::v4::compound::{Compound, require_directory, require_regular};
use crate::v4::namespace::Node;
use crate::v4::state::{Opener, Route, SHARE_READ, SHARE_WRITE, StateId};
use crate::v4::status::{Outcome, Status, require};
use crate::v4::xdr::Bitmap;
use cairn_vfs::completion;
use cairn_vfs::snapshots::is_in_snapshot;
use cairn_wire::mds::{Attr, InodeKind};

const OPEN4_RESULT_LOCKTYPE_POSIX: u32 = 0x4;
const OPEN4_RESULT_MAY_NOTIFY_LOCK: u32 = 0x20;
const RESULT_FLAGS: u32 = OPEN4_RESULT_LOCKTYPE_POSIX | OPEN4_RESULT_MAY_NOTIFY_LOCK;
/// The part of the access that says which delegation the client wants.
const OPEN4_SHARE_ACCESS_WANT_DELEG_MASK: u32 = 0xff00;
const OPEN4_SHARE_ACCESS_WANT_NO_PREFERENCE: u32 = 0;
const OPEN4_SHARE_ACCESS_WANT_NO_DELEG: u32 = 0x400;
const OPEN4_SHARE_ACCESS_WANT_CANCEL: u32 = 0x500;
const OPEN_DELEGATE_NONE: u32 = 0;
const OPEN_DELEGATE_NONE_EXT: u32 = 3;
const WND4_NOT_WANTED: u32 = 0;
const WND4_NOT_SUPP_FTYPE: u32 = 3;
const WND4_CANCELLED: u32 = 7;

// Values of `createmode4`.
const UNCHECKED4: u32 = 0;
const GUARDED4: u32 = 1;
const EXCLUSIVE4: u32 = 2;
const EXCLUSIVE4_1: u32 = 3;

// Values of `open_claim_type4`.
const CLAIM_NULL: u32 = 0;
const CLAIM_PREVIOUS: u32 = 1;
const CLAIM_DELEGATE_CUR: u32 = 2;
const CLAIM_DELEGATE_PREV: u32 = 3;
const CLAIM_FH: u32 = 4;
const CLAIM_DELEG_CUR_FH: u32 = 5;
const CLAIM_DELEG_PREV_FH: u32 = 6;

#[derive(Clone, Copy, PartialEq, Eq)]
enum CreateMode {
    Unchecked,
    Guarded,
    Exclusive { verifier: u64 },
}

struct Create {
    mode: CreateMode,
    wanted: Wanted,
    bitmap: Bitmap,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Claim<'a> {
    Name(&'a [u8]),
    Handle,
    Reclaim,
}

/// Also returns the delegation that is wanted.
fn read_share(arguments: &mut Reader<'_>) -> Outcome<(Share, u32)> {
    let _sequence = arguments.u32()?;
    let access = arguments.u32()?;
    let deny = arguments.u32()?;
    let share = Share { access: access & 0xff, deny };
    let both = SHARE_READ | SHARE_WRITE;
    require((1..=both).contains(&share.access) && deny <= both, Status::INVAL)?;
    Ok((share, access & OPEN4_SHARE_ACCESS_WANT_DELEG_MASK))
}

fn read_create(arguments: &mut Reader<'_>, minor: u32) -> Outcome<Create> {
    let (mode, has_attributes) = match arguments.u32()? {
        UNCHECKED4 => (CreateMode::Unchecked, true),
        GUARDED4 => (CreateMode::Guarded, true),
        mode @ (EXCLUSIVE4 | EXCLUSIVE4_1) => {
            (CreateMode::Exclusive { verifier: arguments.u64()? }, mode == EXCLUSIVE4_1)
        }
        _ => return Err(Status::BADXDR),
    };
    let (wanted, bitmap) = if has_attributes { read_wanted(arguments, minor)? } else { Default::default() };
    require(!matches!(mode, CreateMode::Exclusive { .. }) || bitmap & !OF_EXCLUSIVE_CREATE == 0, Status::INVAL)?;
    Ok(Create { mode, wanted, bitmap })
}

fn read_claim<'a>(arguments: &mut Reader<'a>) -> Outcome<Claim<'a>> {
    match arguments.u32()? {
        CLAIM_NULL => arguments.name().map(Claim::Name),
        CLAIM_PREVIOUS => arguments.u32().map(|_delegation| Claim::Reclaim),
        CLAIM_FH => Ok(Claim::Handle),
        // The server grants no delegations.
        CLAIM_DELEGATE_CUR | CLAIM_DELEG_CUR_FH => Err(Status::BAD_STATEID),
        CLAIM_DELEGATE_PREV | CLAIM_DELEG_PREV_FH => Err(Status::NOTSUPP),
        _ => Err(Status::BADXDR),
    }
}

pub(super) async fn open(call: &mut Compound<'_>) -> Outcome {
    let arguments = &mut call.arguments;
    let (share, want) = read_share(arguments)?;
    let owner = arguments.owner()?;
    let create = arguments.bool()?.then(|| read_create(arguments, call.minor)).transpose()?;
    let claim = read_claim(arguments)?;
    let holder = call.holder()?;
    let is_reclaim = claim == Claim::Reclaim;
    call.registry().admit(holder, is_reclaim)?;
    // Opens that deny nothing are not stored, so a new denial could exclude one that is yet to be reclaimed.
    require(is_reclaim || share.deny == 0 || !call.registry().is_in_grace(), Status::GRACE)?;
    call.service.ledger.save_client(holder.key).await?;
    let (change, created) = match claim {
        Claim::Name(name) => find_or_create(call, name, create.as_ref()).await?,
        _ => require(create.is_none() || is_reclaim, Status::INVAL).map(|()| Default::default())?,
    };
    let (session, file) = call.object(Status::ISDIR).await?;
    // The client has cached the name of a removed file, and must look it up again.
    require(file.nlink > 0 || is_reclaim, Status::STALE)?;
    // This makes Linux look a pipe or a device up, and open it itself.
    require_regular(&file).map_err(|status| if status == Status::WRONG_TYPE { Status::SYMLINK } else { status })?;
    let truncates = created.is_none() && !is_reclaim && create.is_some_and(|how| how.wanted.size == Some(0));
    if created.is_none() {
        require_access(call, &session, &file, share.access | if truncates { SHARE_WRITE } else { 0 }, is_reclaim)
            .await?;
    }
    let id = grant(call, &session, &file, owner, share, is_reclaim, truncates).await?;
    call.return_state_id(id);
    let out = change.write(&mut call.out).u32(RESULT_FLAGS).bitmap(if truncates { SIZE } else { created.unwrap_or(0) });
    match want {
        OPEN4_SHARE_ACCESS_WANT_NO_PREFERENCE => out.u32(OPEN_DELEGATE_NONE),
        OPEN4_SHARE_ACCESS_WANT_NO_DELEG => out.u32(OPEN_DELEGATE_NONE_EXT).u32(WND4_NOT_WANTED),
        OPEN4_SHARE_ACCESS_WANT_CANCEL => out.u32(OPEN_DELEGATE_NONE_EXT).u32(WND4_CANCELLED),
        _ => out.u32(OPEN_DELEGATE_NONE_EXT).u32(WND4_NOT_SUPP_FTYPE),
    };
    Ok(())
}

/// Makes the named file the current one. For a new file, it returns the attributes that were set.
async fn find_or_create(
    call: &mut Compound<'_>,
    name: &[u8],
    create: Option<&Create>,
) -> Outcome<(ChangeInfo, Option<Bitmap>)> {
    let directory = call.attr().await?;
    require_directory(&directory)?;
    let found = (ChangeInfo::unchanged(&directory), None);
    let Some(create) = create else { return handles::descend(call, name).await.map(|()| found) };
    let may_create = match call.enter(&call.current()?.node) {
        Some((session, _)) => !session.is_read_only(&directory) && session.may(&directory, WRITE).await?,
        None => false,
    };
    if create.mode == CreateMode::Unchecked || !may_create {
        match handles::descend(call, name).await {
            Err(Status::NOENT) => {}
            Ok(()) if create.mode != CreateMode::Unchecked => return Err(Status::EXIST),
            outcome => return outcome.map(|()| found),
        }
    }
    match make(call, name, create).await {
        // Another host was faster. If it has removed the file again, the client starts over.
        Err(Status::EXIST) if create.mode == CreateMode::Unchecked => match handles::descend(call, name).await {
            Err(Status::NOENT) => Err(Status::DELAY),
            outcome => outcome.map(|()| found),
        },
        made => made.map(|(change, set)| (change, Some(set))),
    }
}

async fn make(call: &mut Compound<'_>, name: &[u8], create: &Create) -> Outcome<(ChangeInfo, Bitmap)> {
    call.registry().files.require_room(call.holder()?)?;
    let (session, directory) = call.object_to_change().await?;
    let mut set = initialized(&session, create.bitmap);
    let file = if let CreateMode::Exclusive { verifier } = create.mode {
        set |= TIME_ACCESS | TIME_MODIFY;
        session.make_once(&directory, name, verifier, &create.wanted).await?
    } else {
        let new = session.make(&directory, name, InodeKind::File, 0, &create.wanted).await?;
        session.initialize(new, create.wanted).await?
    };
    let change = ChangeInfo::since(&session, &directory).await;
    call.service.paths.borrow_mut().note(directory.inode, name, file.inode);
    call.set_current(Node::Real(session.export, file.inode), Some(file));
    Ok((change, set))
}

async fn require_access(
    call: &Compound<'_>,
    session: &Session<'_>,
    file: &Attr,
    access: u32,
    is_reclaim: bool,
) -> Outcome {
    let writes = access & SHARE_WRITE != 0;
    require(!writes || !session.is_read_only(file), Status::ROFS)?;
    // The mode may have changed since the first open.
    let had = call.registry().files.inherited_access(call.holder()?.key, file.inode);
    if is_reclaim && (session.owns(file) || access & !had == 0) {
        return Ok(());
    }
    // A program is run by reading it.
    if access & SHARE_READ != 0 && !session.may(file, EXECUTE).await? {
        session.require(file, READ).await?;
    }
    if writes {
        session.require(file, WRITE).await?;
        require(completion(|done| call.server.files.flags(file.inode, done)).await? == 0, Status::PERM)?;
    }
    Ok(())
}

async fn grant(
    call: &mut Compound<'_>,
    session: &Session<'_>,
    file: &Attr,
    owner: &[u8],
    share: Share,
    is_reclaim: bool,
    truncates: bool,
) -> Outcome<StateId> {
    let holder = call.holder()?;
    let inode = file.inode;
    call.registry().admit(holder, is_reclaim)?;
    if is_reclaim && !is_in_snapshot(inode) {
        require(call.registry().files.has_inherited_share(holder.key, inode, share), Status::RECLAIM_BAD)?;
    }
    if truncates && share.access & SHARE_WRITE == 0 {
        call.registry().files.check_io(holder, inode, StateId::ANONYMOUS, SHARE_WRITE).or(Err(Status::SHARE_DENIED))?;
    }
    let opener = Opener { owner, uid: session.user.uid, export: Route::new(session.export.id, call.peer.address) };
    let opened = call.registry().files.open(holder, inode, opener, share)?;
    call.service.kept.keep(inode);
    let rest = async {
        call.service.ledger.save_file(inode, holder.key).await?;
        // Each server stores before it looks, so at least one of two sees the other.
        if share.deny != 0 && !is_reclaim {
            let others = call.service.ledger.turn(inode).await?.others(holder.key).await?;
            require(!others.iter().any(|other| other.share.conflicts(share)), Status::SHARE_DENIED)?;
        }
        if truncates {
            call.forget_attributes();
            session.change(file, Wanted { size: Some(0), ..Wanted::default() }).await?;
        }
        Ok(opened.id)
    };
    let outcome: Outcome<StateId> = rest.await;
    if outcome.is_err() {
        call.registry().files.undo_open(holder, opened);
        call.service.kept.release_if_closed(inode, &call.registry().files);
        locks::publish_release(call, inode).await?;
    }
    outcome
}

pub(super) async fn downgrade(call: &mut Compound<'_>) -> Outcome {
    let id = call.state_id()?;
    let (share, _) = read_share(&mut call.arguments)?;
    let inode = call.inode()?;
    let id = call.registry().files.downgrade(call.holder()?, inode, id, share)?;
    call.return_state_id(id);
    locks::publish_release(call, inode).await
}

pub(super) async fn close(call: &mut Compound<'_>) -> Outcome {
    let _sequence = call.arguments.u32()?;
    let id = call.state_id()?;
    let inode = call.inode()?;
    call.registry().files.close(call.holder()?, inode, id)?;
    call.service.kept.release_if_closed(inode, &call.registry().files);
    call.return_state_id(StateId::INVALID);
    locks::publish_release(call, inode).await
}

pub(super) fn test_state_ids(call: &mut Compound<'_>) -> Outcome {
    let count = call.arguments.u32()?;
    let holder = call.holder()?;
    call.out.u32(count);
    for _ in 0..count {
        let status = call.registry().files.locate(holder, call.arguments.state_id()?).err();
        call.out.u32(status.unwrap_or(Status::OK).0);
    }
    Ok(())
}

pub(super) fn free_state_id(call: &mut Compound<'_>) -> Outcome {
    let id = call.state_id()?;
    call.registry().files.free(call.holder()?, id)
}
