//! Opens and reads the files of snapshots.
//!
//! Such a file has no lease, and the kernel may keep its pages for ever. Each request finds the content again, and has
//! its source open only for itself, so that a reader never stands in the way of a writer.

use super::{Place, nodes, place_of, preserve, readers};
use crate::backend::Volume;
use crate::convert::of_inode;
use crate::core::{Core, Done};
use crate::file::table::{File, Waiter};
use crate::kernel::interrupts::Caller;
use crate::ops::file::Opened;
use crate::ops::range::find;
use crate::sharing::FORWARD;
use crate::{Errno, completion, spawn_operation};
use cairn_env::Buf;
use cairn_env::block::{BlockReply, Extent, Lookahead};
use cairn_env_real::runtime;
use cairn_export::Error;
use cairn_types::{ClientId, InodeId};
use cairn_wire::mds::directory_snapshots::Source;
use cairn_wire::mds::small_files::Pointer;
use cairn_wire::mds::{InodeKind, LeaseMode, MdsError};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Mutex;

/// How often a request starts over because its content has moved.
const ATTEMPTS_MAX: usize = 16;
/// How often a request that waits for a live file looks whether it still has to.
const POLL_PERIOD: Duration = Duration::from_secs(1);

/// Lets concurrent readers share one attempt to preserve a live file for its snapshots.
#[derive(Default)]
pub(crate) struct SharedCut {
    turn: Mutex<()>,
    ended: Cell<u64>,
}

/// What is asked about a range that lies within the file.
#[derive(Clone, Copy)]
enum Query {
    Data { offset: u64, len: u32 },
    Extents { offset: u64, len: u64 },
}

pub(crate) fn open(core: &Rc<Core>, inode: InodeId, flags: i32, done: Done<Opened>) {
    if flags & libc::O_ACCMODE != libc::O_RDONLY {
        return done(Err(Errno::EROFS));
    }
    spawn_operation(core, done, async move |core: Rc<Core>| {
        let attr = completion(|done| core.attrs.getattr(inode, done)).await?.attr;
        if attr.kind != InodeKind::File {
            return Err(if attr.kind == InodeKind::Directory { Errno::EISDIR } else { Errno::EINVAL });
        }
        readers::note_use(&core, place_of(&core, inode).ok_or(Errno::ESTALE)?);
        let file = core.files.get_or_insert(inode);
        file.attributes.set_frozen_size(attr.size);
        core.leases.add_handle(&file, false);
        Ok(Opened { handle: core.handles.insert(&file, flags), flags })
    });
}

pub(crate) fn read(core: &Rc<Core>, file: &File, offset: u64, len: u32, done: Done<Vec<Buf>>) {
    let inode = file.inode;
    let len = file.size().saturating_sub(offset).min(len.into()) as u32;
    if len == 0 {
        return done(Ok(Vec::new()));
    }
    spawn_operation(core, done, async move |core: Rc<Core>| {
        match run(&core, inode, Query::Data { offset, len }).await? {
            BlockReply::Data(pieces) => Ok(pieces.into_vec()),
            _ => Err(Errno::EIO),
        }
    });
}

/// Finds the next data, or without `data` the next hole, at or after `start`.
pub(crate) fn seek(core: &Rc<Core>, file: &File, start: u64, data: bool, caller: Caller, done: Done<u64>) {
    let inode = file.inode;
    let size = file.size();
    spawn_operation(core, done, async move |core: Rc<Core>| {
        let mut offset = start;
        let lookahead = Lookahead::default();
        while offset < size {
            if offset > start && core.waits.is_abandoned_by(caller) {
                return Err(Errno::EINTR);
            }
            let listed = run(&core, inode, Query::Extents { offset, len: lookahead.limit(size - offset) }).await?;
            let BlockReply::Extents(extents) = listed else { return Err(Errno::EIO) };
            lookahead.note(&extents);
            if let Some(found) = find(&extents, offset, data).filter(|found| *found < size) {
                return Ok(found);
            }
            offset = extents.last().map_or(size, |last| last.offset + last.len);
        }
        if data || start >= size { Err(Errno::ENXIO) } else { Ok(size) }
    });
}

/// A source that fails with `ESTALE` is looked for again.
async fn run(core: &Rc<Core>, inode: InodeId, query: Query) -> Result<BlockReply, Errno> {
    let is_live = |source: Source| matches!(source, Source::Live { .. });
    let place = place_of(core, inode).ok_or(Errno::ESTALE)?;
    readers::note_use(core, place);
    let mut source = nodes::get(&core.snapshots, place).await.map_err(|error| core.context.errno_of(&error))?.source;
    for _ in 0..ATTEMPTS_MAX {
        let outcome = match (source, query) {
            (Source::None, Query::Data { len, .. }) => Ok(BlockReply::Data([Buf::zeroed(len as usize)].into())),
            (Source::None, Query::Extents { offset, len }) => Ok(one_extent(offset, len, false)),
            (Source::Packed { .. }, Query::Extents { offset, len }) => Ok(one_extent(offset, len, true)),
            (Source::Packed { file, pointer }, Query::Data { offset, len }) => {
                read_record(core, file, pointer).await.map(|content| part_of(&content, offset, len))
            }
            (Source::Saved(file), _) => with_open(core, file, None, query).await,
            (Source::Live { .. }, _) => with_open(core, place.inode, Some(place), query).await,
        };
        if outcome.is_ok() && !is_live(source) {
            return outcome;
        }
        // The live file may have changed during the read, unless the snapshot still shares it (M4).
        let now = current_source(core, place).await?;
        let has_stayed = now == source || (is_live(now) && is_live(source));
        if has_stayed && !matches!(outcome, Err(Errno::ESTALE)) {
            return outcome;
        }
        source = now;
    }
    core.log.line(format_args!("{}: its content in snapshot {} is not found", place.inode, place.snapshot.0));
    Err(Errno::EIO)
}

async fn current_source(core: &Core, place: Place) -> Result<Source, Errno> {
    nodes::fetch(&core.snapshots, place).await.map(|node| node.source).map_err(|error| core.context.errno_of(&error))
}

fn one_extent(offset: u64, len: u64, data: bool) -> BlockReply {
    BlockReply::Extents(vec![Extent { offset, len, data }])
}

fn part_of(content: &Buf, offset: u64, len: u32) -> BlockReply {
    let start = offset.min(content.len() as u64) as usize;
    BlockReply::Data([content.slice(start, (content.len() - start).min(len as usize))].into())
}

async fn read_record(core: &Core, file: InodeId, pointer: Pointer) -> Result<Buf, Errno> {
    let start = |done: Done<Result<Buf, Error>>| {
        core.backend.read_record(file, pointer, Box::new(move |outcome| done(Ok(outcome))));
    };
    match completion(start).await? {
        Ok(content) => Ok(content),
        Err(Error::Stale) => Err(Errno::ESTALE),
        Err(error) => {
            core.log.line(format_args!("{file}: cannot be read for a snapshot: {error}"));
            let lacks_key = pointer.key.is_some() && matches!(error, Error::Mds(MdsError::Refused(_)));
            Err(if lacks_key { Errno::ENOKEY } else { Errno::EIO })
        }
    }
}

/// Reads a saved file, or the live one that `borrower` borrows. It shares the lease with the mount's other users.
async fn with_open(
    core: &Rc<Core>,
    inode: InodeId,
    borrower: Option<Place>,
    query: Query,
) -> Result<BlockReply, Errno> {
    let file = core.files.get_or_insert(inode);
    core.leases.add_handle(&file, false);
    let handle = core.handles.insert(&file, libc::O_RDONLY | libc::O_DIRECT);
    let outcome = match borrower {
        Some(place) => read_live(core, place, &file, handle, query).await,
        None => read_open(core, &file, handle, query).await,
    };
    core.release(handle);
    outcome
}

async fn read_live(
    core: &Rc<Core>,
    place: Place,
    file: &Rc<File>,
    handle: u64,
    query: Query,
) -> Result<BlockReply, Errno> {
    let is_readable_here = || file.is_held() || file.sharing.is_guest();
    let writer = if is_readable_here() { None } else { other_writer(core, place).await? };
    if writer.is_some() {
        preserve_once(core, file).await;
        // If that has failed, the lease or its holder may still serve.
        other_writer(core, place).await?;
    }
    // A writer that has come since would keep this request waiting until it closes the file.
    let outdated = async {
        loop {
            runtime::sleep(POLL_PERIOD).await;
            let now = other_writer(core, place).await;
            if !now.is_ok_and(|now| now.is_none() || now == writer || is_readable_here()) {
                break;
            }
        }
    };
    tokio::select! {
        biased;
        outcome = read_open(core, file, handle, query) => outcome,
        () = outdated => Err(Errno::ESTALE),
    }
}

/// The other session that has the exclusive lease. It fails with `ESTALE` if the file is not borrowed any more.
async fn other_writer(core: &Core, place: Place) -> Result<Option<ClientId>, Errno> {
    match current_source(core, place).await? {
        Source::Live { holder } => Ok(holder.filter(|holder| Some(*holder) != core.backend.session())),
        _ => Err(Errno::ESTALE),
    }
}

async fn preserve_once(core: &Core, file: &File) {
    let cut = &file.shared_cut;
    let before = file.shared_cut.ended.get();
    let _turn = cut.turn.lock().await;
    if cut.ended.get() != before {
        return;
    }
    if let Err(error) = preserve(&core.snapshots, file.inode).await {
        core.log.line(format_args!("{}: cannot be preserved for a reader of a snapshot: {error}", file.inode));
    }
    cut.ended.set(before + 1);
}

async fn read_open(core: &Rc<Core>, file: &Rc<File>, handle: u64, query: Query) -> Result<BlockReply, Errno> {
    let lease = |done: Done<()>| {
        let then = move |volume: Result<Rc<dyn Volume>, Errno>| done(volume.map(drop));
        core.leases.begin_use(file, Waiter { need: LeaseMode::Shared, opens: true, then: Box::new(then) });
    };
    match completion(lease).await {
        Ok(()) | Err(FORWARD) => {}
        Err(errno) => return Err(of_inode(errno)),
    }
    match query {
        Query::Data { offset, len } => {
            completion(|done| core.read(handle, offset, len, done)).await.map(|pieces| BlockReply::Data(pieces.into()))
        }
        Query::Extents { offset, len } => match core.io.list_extents(file, LeaseMode::Shared, offset, len).await {
            // A hole may always be taken for data.
            Err(FORWARD) => Ok(one_extent(offset, len, true)),
            listed => listed.map(BlockReply::Extents),
        },
    }
}
