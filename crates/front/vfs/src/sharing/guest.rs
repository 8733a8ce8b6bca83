//! The guest's side: finding the holder of a file, and forwarding operations to it.
//!
//! An operation waits for the lease as always. If a holder is known or is found meanwhile, that wait ends with
//! [`FORWARD`], and the wrapper from [`Core::or_forward`] sends the operation there.

use super::Holder;
use super::message::{FileAction, FileAnswer, FileRequest};
use super::peers::{Lost, Peers, TRANSIT_MAX};
use super::record::{key, prefix};
use crate::core::{Core, Done, Handle, Stat};
use crate::file::state::lease::Phase;
use crate::file::table::File;
use crate::{Errno, completion};
use cairn_env::Buf;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, sleep};
use cairn_service::Store;
use cairn_stdx::checksum::crc32c;
use cairn_types::{BLOCK_SIZE, InodeId, VolumeId};
use cairn_wire::mds::{LeaseMode, MdsRequest, SetAttr};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// Ends the wait of an operation that is to be forwarded. It never reaches a front end.
pub(crate) const FORWARD: Errno = Errno::EREMOTE;
/// Most leases arrive before the first look for a holder. The pause between looks then doubles.
const SEARCH_PAUSE_MIN: Duration = Duration::from_millis(20);
const SEARCH_PAUSE_MAX: Duration = Duration::from_millis(320);
/// While an answer is outstanding, the holder's record is checked this often. It ends with the holder's session.
const CHECK_PERIOD: Duration = Duration::from_secs(2);

impl Handle {
    /// Wraps the result of [`Core::or_forward`]: a change is not forwarded if the locks were lost while it waited.
    pub(crate) fn unless_locks_are_lost<T: 'static>(self: &Rc<Self>, done: Done<T>) -> Done<T> {
        let handle = Rc::clone(self);
        Box::new(move |result| match result {
            Err(FORWARD) if handle.has_lost_locks.get() => done(Err(Errno::EIO)),
            other => done(other),
        })
    }
}

impl Core {
    /// A kernel that caches writes trusts its own file sizes, so such a mount is never a guest.
    pub(crate) fn can_forward(&self) -> bool {
        !self.writeback && self.backend.can_listen()
    }

    pub(crate) fn is_forwarded(&self, file: &File, need: LeaseMode) -> bool {
        let owns_lock_file = self.lock_files.contains(file.inode) && self.locks.holds_whole_file(file.inode);
        let may_write = self.settings.shared || owns_lock_file;
        let accepts = |holder: Holder| need == LeaseMode::Shared || (may_write && holder.accepts_writes);
        file.sharing.holder().is_some_and(accepts)
    }

    /// Looks for a holder for as long as the file waits for its lease.
    pub(crate) fn search_holder(self: &Rc<Self>, file: &Rc<File>) {
        if !self.can_forward() || !file.sharing.begin_search() {
            return;
        }
        let core = Rc::clone(self);
        let file = Rc::clone(file);
        cairn_env_real::runtime::spawn(async move {
            let is_wanted = || {
                let is_used = file.is_open() || file.lease.is_awaited();
                is_used && !file.sharing.is_guest() && file.lease.phase() == Phase::Opening
            };
            let mut pause = SEARCH_PAUSE_MIN;
            let found = loop {
                sleep(pause).await;
                pause = (2 * pause).min(SEARCH_PAUSE_MAX);
                if !is_wanted() {
                    break None;
                }
                if let Some(holder) = core.find_holder(file.inode).await {
                    break Some(holder).filter(|_| is_wanted());
                }
            };
            file.sharing.end_search();
            if let Some(holder) = found {
                core.found_holder(&file, holder);
            }
        });
    }

    async fn find_holder(self: &Rc<Self>, inode: InodeId) -> Option<Holder> {
        let holder = self.ask_holders(inode, FileAction::Size).await?;
        let ask = |done: Done<bool>| self.backend.may_forward(VolumeId::of_inode(inode), Box::new(|may| done(Ok(may))));
        completion(ask).await.ok()?.then_some(holder)
    }

    /// The first of the recorded holders that carries out `action`.
    pub(crate) async fn ask_holders(self: &Rc<Self>, inode: InodeId, action: FileAction) -> Option<Holder> {
        for record in self.backend.store()?.list::<Holder>(&prefix(inode)).await.ok()? {
            let peers = self.listen().await?;
            let request = FileRequest { inode, action, checksum: crc32c(&[]) };
            let answer = cairn_env_real::runtime::timeout(
                CHECK_PERIOD,
                peers.ask(record.value, request, Buf::default(), &|| true),
            )
            .await;
            if matches!(answer, Ok(Ok((FileAnswer::Done { .. }, _)))) {
                return Some(record.value);
            }
        }
        None
    }

    fn found_holder(self: &Rc<Self>, file: &Rc<File>, holder: Holder) {
        file.sharing.become_guest(holder);
        let forwarded = file.lease.take_waiters(&|waiter| self.is_forwarded(file, waiter.need));
        forwarded.into_iter().for_each(|waiter| (waiter.then)(self, Err(FORWARD)));
        self.clean_pages(file);
    }

    /// Wraps the completion of an operation. If that ends with [`FORWARD`], the holder carries out `action` and
    /// `finish` gets its answer. If the holder has gone, `again` starts the operation over.
    pub(crate) fn or_forward<T: 'static>(
        self: &Rc<Self>,
        file: &Rc<File>,
        (action, data): (FileAction, Buf),
        done: Done<T>,
        finish: impl FnOnce(&Rc<Self>, (u64, Buf), Done<T>) + 'static,
        again: impl FnOnce(&Rc<Self>, Done<T>) + 'static,
    ) -> Done<T> {
        if !self.can_forward() {
            return done;
        }
        let core = Rc::clone(self);
        let file = Rc::clone(file);
        Box::new(move |result| {
            if !matches!(result, Err(FORWARD)) {
                return done(result);
            }
            cairn_env_real::runtime::spawn(async move {
                match core.forward(&file, action, data).await {
                    Some(Ok(answer)) if action.changes() && core.settings.is_stateless => {
                        match store_times(&core, &file).await {
                            Ok(()) => finish(&core, answer, done),
                            Err(errno) => done(Err(errno)),
                        }
                    }
                    Some(Ok(answer)) => finish(&core, answer, done),
                    Some(Err(errno)) => done(Err(errno)),
                    None => again(&core, done),
                }
            });
        })
    }

    /// The outcome at the holder; none if the operation is to start over.
    pub(super) async fn forward(
        self: &Rc<Self>,
        file: &File,
        action: FileAction,
        data: Buf,
    ) -> Option<Result<(u64, Buf), Errno>> {
        let inode = file.inode;
        if action.changes() && !self.backend.is_served() {
            // The session may have ended, and this writer's locks with it. That is known once a call is answered.
            let answer = completion(|done| self.call_done(MdsRequest::GetAttr { inode }, done)).await;
            return answer.err().filter(|errno| *errno != Errno::EIO).map(Err);
        }
        let holder = file.sharing.holder()?;
        let peers = self.peers.get()?;
        let store = self.backend.store()?;
        // The holder cannot see how long a change waits here. Its writer keeps its locks for as long as the session is
        // seen to stand, without a pause in which another could have taken its place.
        let served = Cell::new(Some(monotonic()));
        let may_send = || {
            let stands = served.get().is_some_and(|at| since(at) <= TRANSIT_MAX) && self.backend.is_served();
            served.set(stands.then(monotonic));
            stands || !action.changes()
        };
        let watched = async {
            while may_send() {
                sleep(TRANSIT_MAX / 3).await;
            }
            std::future::pending().await
        };
        let answer = tokio::select! {
            biased;
            answer = ask_in_pieces(peers, holder, (inode, action), data, &may_send) => answer,
            never = watched => never,
            () = until_withdrawn(&store, key(inode, holder.mount)) => {
                peers.disconnect(holder.mount);
                Err(Lost::Unknown)
            }
        };
        if !matches!(answer, Ok((FileAnswer::Done { .. } | FileAnswer::Failed(_), _))) {
            file.sharing.forget_holder(holder);
        }
        match answer {
            Ok((FileAnswer::Done { number, checksum }, data)) if checksum == crc32c(&data) => Some(Ok((number, data))),
            Ok((FileAnswer::Done { .. }, _)) => Some(Err(Errno::EIO)),
            Ok((FileAnswer::Failed(errno), _)) => Some(Err(Errno::from_raw(errno))),
            Err(Lost::Unknown) if action == FileAction::Append => Some(Err(Errno::EIO)),
            Ok((FileAnswer::NotHolder, _)) | Err(_) => None,
        }
    }

    /// Wraps the completion of `getattr`, so that it has the size that the holder knows.
    pub(crate) fn with_holders_size(self: &Rc<Self>, file: Option<Rc<File>>, done: Done<Stat>) -> Done<Stat> {
        let Some(file) = file.filter(|file| file.sharing.is_guest()) else { return done };
        let core = Rc::clone(self);
        Box::new(move |result| {
            let Ok(mut stat) = result else { return done(result) };
            cairn_env_real::runtime::spawn(async move {
                match core.forward(&file, FileAction::Size, Buf::default()).await {
                    Some(Ok((size, _))) if size != stat.attr.size && core.settings.is_stateless => {
                        // Another size needs another change time.
                        if let Some(Ok(_)) = core.forward(&file, FileAction::Report, Buf::default()).await {
                            let again = MdsRequest::GetAttr { inode: file.inode };
                            return core.call_attr(again, |core, attr| done(attr.map(|attr| core.stat(attr))));
                        }
                        stat.attr.size = size;
                    }
                    Some(Ok((size, _))) => stat.attr.size = size,
                    Some(Err(_)) => {}
                    // The holder reported its last size after `stat` was read, perhaps.
                    None => return core.getattr(file.inode, done),
                }
                done(Ok(stat));
            });
        })
    }

    /// The kernel is about to cache what the holder sent. It may keep that until the next tick.
    pub(crate) fn cached_from_holder(&self, file: &File) {
        file.pages.mark_stale();
        self.forwarded_pages.borrow_mut().insert(file.inode);
    }

    /// Wraps the reply to a read into the page cache, which the holder may answer before a lock that arrives first.
    pub(crate) fn track_guest_read(&self, file: &Rc<File>, done: Done<Vec<Buf>>) -> Done<Vec<Buf>> {
        if file.sharing.is_guest() {
            self.forwarded_pages.borrow_mut().insert(file.inode);
        }
        let file = Rc::clone(file);
        file.pages.begin_guest_read();
        Box::new(move |result| {
            file.pages.end_guest_read();
            done(result);
        })
    }

    pub(crate) fn drop_forwarded_pages(self: &Rc<Self>) {
        let files = self.forwarded_pages.take().into_iter().filter_map(|inode| self.file_if_known(inode));
        for file in files.filter(|file| file.pages.may_lag()) {
            if file.sharing.is_guest() {
                // A lock must still find it until the pages are gone.
                self.forwarded_pages.borrow_mut().insert(file.inode);
            }
            self.clean_pages(&file);
        }
    }

    /// Drops all pages that came from holders, after a lock on `locked` was granted. A lock often guards other files
    /// too, as that on the index of an SQLite database does.
    pub(crate) async fn refresh_forwarded_pages(self: &Rc<Self>, locked: &File) -> Result<(), Errno> {
        let mut inodes = self.forwarded_pages.borrow().clone();
        inodes.insert(locked.inode);
        for inode in inodes {
            if self.file_if_known(inode).is_some_and(|file| file.sharing.is_guest() && file.pages.may_lag()) {
                // One pass is enough, because later reads are newer than the lock.
                completion(|done| self.notify(inode, true, Box::new(|_| done(Ok(()))))).await?;
            }
        }
        Ok(())
    }
}

/// Has the holder of a file report its size and times, which may lack what a guest has written under its lock. A
/// front end whose clients trust change times calls this when it has granted a lock.
///
/// A holder that does not answer reports within a second, or loses its lease.
pub async fn refresh_attributes(core: &Rc<Core>, inode: InodeId) {
    let is_held = core.file_if_known(inode).is_some_and(|file| file.is_held());
    if core.can_forward() && !is_held {
        core.ask_holders(inode, FileAction::Report).await;
    }
}

/// Brings the times of a forwarded change to the metadata servers, which the holder would do only within a second.
async fn store_times(core: &Rc<Core>, file: &File) -> Result<(), Errno> {
    if let Some(Ok(_)) = core.forward(file, FileAction::Report, Buf::default()).await {
        return Ok(());
    }
    // The holder has gone, or is of a release without that request.
    let set = SetAttr { mtime_ns: Some(core.backend.wall_ns()), ..SetAttr::default() };
    completion(|done| core.set_attributes(file.inode, set, done)).await.map(drop)
}

/// Asks the holder. A write that is too large for the link goes in pieces, one after the other.
async fn ask_in_pieces(
    peers: &Peers,
    holder: Holder,
    (inode, whole): (InodeId, FileAction),
    data: Buf,
    may_send: &dyn Fn() -> bool,
) -> Result<(FileAnswer, Buf), Lost> {
    let written = |count: usize| Ok((FileAnswer::Done { number: count as u64, checksum: crc32c(&[]) }, Buf::default()));
    let FileAction::Write { offset } = whole else {
        return peers.ask(holder, FileRequest { inode, action: whole, checksum: crc32c(&data) }, data, may_send).await;
    };
    let mut sent = 0;
    loop {
        let start = offset + sent as u64;
        // No block is divided.
        let size_max = peers.piece_size(holder) - start as usize % BLOCK_SIZE;
        let piece = data.slice(sent, size_max.min(data.len() - sent));
        let action = FileAction::Write { offset: start };
        let size = piece.len();
        let request = FileRequest { inode, action, checksum: crc32c(&piece) };
        match peers.ask(holder, request, piece, may_send).await {
            answer if size == data.len() => return answer,
            Ok((FileAnswer::Done { .. }, _)) if sent + size == data.len() => return written(data.len()),
            Ok((FileAnswer::Done { .. }, _)) => sent += size,
            // As write(2) does.
            Ok((FileAnswer::Failed(_), _)) if sent > 0 => return written(sent),
            answer => return answer,
        }
    }
}

async fn until_withdrawn(store: &Store, key: String) {
    loop {
        sleep(CHECK_PERIOD).await;
        if matches!(store.get::<Holder>(&key).await, Ok(None)) {
            return;
        }
    }
}
