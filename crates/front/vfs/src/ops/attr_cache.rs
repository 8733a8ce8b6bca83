//! Answers `getattr` by combining the stored attributes with this mount's unreported changes.

use crate::context::Context;
use crate::convert::{TTL_CREATED_IN, TTL_SHARED, of_inode};
use crate::core::{Done, Stat, Told};
use crate::file::table::{File, FileTable};
use crate::metadata::MetadataCalls;
use crate::ops::xattr::Xattrs;
use crate::sharing::Forwarder;
use crate::sharing::message::FileAction;
use cairn_env::Buf;
use cairn_stdx::FixedMap;
use cairn_types::{InodeId, Timestamp};
use cairn_wire::mds::{Attr, InodeKind, ask};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// Produces the attributes for the kernel, and remembers them for as long as it may cache them.
pub(crate) struct AttrCache {
    sent_this_tick: RefCell<FixedMap<InodeId, Told>>,
    sent_last_tick: RefCell<FixedMap<InodeId, Told>>,

    context: Rc<Context>,
    files: Rc<FileTable>,
    mds: Rc<MetadataCalls>,
    forwarder: Rc<Forwarder>,
    xattrs: Rc<Xattrs>,
}

impl AttrCache {
    pub(crate) fn new(
        context: &Rc<Context>,
        files: &Rc<FileTable>,
        mds: &Rc<MetadataCalls>,
        forwarder: &Rc<Forwarder>,
        xattrs: &Rc<Xattrs>,
    ) -> Rc<Self> {
        Rc::new(Self {
            sent_this_tick: RefCell::default(),
            sent_last_tick: RefCell::default(),
            context: Rc::clone(context),
            files: Rc::clone(files),
            mds: Rc::clone(mds),
            forwarder: Rc::clone(forwarder),
            xattrs: Rc::clone(xattrs),
        })
    }

    /// Call it once a second.
    pub fn expire(&self) {
        self.sent_last_tick.replace(self.sent_this_tick.take());
    }

    /// Applies this mount's unreported changes to `attr`, records it as sent to the kernel, and chooses its time to
    /// live.
    pub fn stat(&self, mut attr: Attr) -> Stat {
        let file = if attr.kind == InodeKind::File { self.files.all().get(&attr.inode).cloned() } else { None };
        let mut ttl = TTL_SHARED;
        if let Some(file) = file {
            self.observe(&file, &attr);
            let stored_ctime_ns = attr.ctime_ns;
            file.overlay(&mut attr);
            if self.context.settings.is_stateless {
                file.change_time.observe(Timestamp::from_nanos(stored_ctime_ns));
                if file.attributes.is_owned() || file.change_time.is_unreported() {
                    attr.ctime_ns = file.change_time.get().as_nanos();
                }
            }
            if attr.ctime_ns != stored_ctime_ns && !self.context.settings.writeback {
                // The change time is provisional until the write is reported. If the kernel cached it, the file would
                // appear to change again long after it was closed.
                ttl = Duration::ZERO;
            } else if file.sharing.is_guest() {
                ttl = Duration::ZERO;
            }
        }
        if self.is_unsized(attr.inode) {
            // The kernel then asks for the attributes by themselves, which recovers the size.
            ttl = Duration::ZERO;
        }
        self.note_sent(&attr);
        Stat { attr, ttl }
    }

    /// True for a file whose size an open would recover (F8).
    pub fn is_unsized(&self, inode: InodeId) -> bool {
        self.context.backend.is_unsized(inode) && !self.files.get(inode).is_some_and(|file| file.is_held())
    }

    fn note_sent(&self, attr: &Attr) {
        let told = Told { size: attr.size, mode: attr.mode };
        self.sent_this_tick.borrow_mut().insert(attr.inode, told);
    }

    /// The attributes that the kernel may still have cached.
    pub fn last_sent(&self, inode: InodeId) -> Option<Told> {
        self.sent_this_tick.borrow().get(&inode).or(self.sent_last_tick.borrow().get(&inode)).copied()
    }

    /// All that [`Self::last_sent`] knows, the newest last.
    pub fn all_sent(&self) -> Vec<(InodeId, Told)> {
        let older = self.sent_last_tick.borrow();
        older.iter().chain(self.sent_this_tick.borrow().iter()).map(|(inode, told)| (*inode, *told)).collect()
    }

    pub fn restore_sent(&self, sent: Vec<(InodeId, Told)>) {
        self.sent_this_tick.borrow_mut().extend(sent);
    }

    /// Drops the cached attributes if `attr`, from the metadata servers, shows that the inode has changed since.
    fn observe(&self, file: &File, attr: &Attr) {
        file.attributes.observe(attr);
        let cached_ctime_ns = file.attributes.cached().as_ref().map(|(cached, _)| cached.ctime_ns);
        if cached_ctime_ns != Some(attr.ctime_ns) {
            file.capabilities.set(None);
            file.protection.expire_flags();
            if cached_ctime_ns.is_some() {
                file.attr_changing();
            }
            self.xattrs.prefetch_capabilities(file);
        }
    }

    /// Attributes of an inode.
    pub fn getattr(self: &Rc<Self>, inode: InodeId, done: Done<Stat>) {
        // The cached attributes of a parent lack the changes of other clients.
        let created_in = self.mds.cached_parent(inode).filter(|_| !self.context.settings.is_stateless);
        if let Some(attr) = created_in {
            return done(Ok(Stat { ttl: TTL_CREATED_IN, ..self.stat(attr) }));
        }
        let file = self.files.get(inode);
        let now = self.mds.attr_age();
        // Writers go on during an outage of the metadata servers. Everyone else must see changes within a second.
        let has_writer = file.as_ref().is_some_and(|file| file.handles.writers() > 0);
        let must_be_fresh = self.context.settings.checks_permissions || !has_writer;
        if let Some(attr) = file.as_ref().and_then(|file| file.known_attr(now, must_be_fresh)) {
            let mut stat = self.stat(attr);
            if must_be_fresh {
                stat.ttl = stat.ttl.min(TTL_CREATED_IN);
            }
            return done(Ok(stat));
        }
        let was_owned = file.as_ref().is_some_and(|file| file.attributes.is_owned());
        let changes_before = file.as_ref().map(|file| file.attr_changes());
        let done = self.with_holders_size(file.clone(), done);
        let this = Rc::clone(self);
        self.mds.ask_errno(ask::GetAttr { inode }, move |result| {
            if was_owned && file.as_ref().is_some_and(|file| !file.attributes.is_owned()) {
                // The lease has gone meanwhile, and this answer may be older than its last report.
                return this.getattr(inode, done);
            }
            let result = result.and_then(|attr| this.files.unless_removed(attr));
            done(result.map_err(of_inode).map(|attr| {
                if let Some(file) = file.filter(|file| Some(file.attr_changes()) == changes_before) {
                    this.observe(&file, &attr);
                    file.learn(&attr, now);
                }
                this.stat(attr)
            }));
        });
    }

    /// Wraps the completion of `getattr`, so that it has the size that the holder knows.
    fn with_holders_size(self: &Rc<Self>, file: Option<Rc<File>>, done: Done<Stat>) -> Done<Stat> {
        let Some(file) = file.filter(|file| file.sharing.is_guest()) else { return done };
        let this = Rc::clone(self);
        Box::new(move |result| {
            let Ok(mut stat) = result else { return done(result) };
            cairn_env_real::runtime::spawn(async move {
                match this.forwarder.forward(&file, FileAction::Size, Buf::default()).await {
                    Some(Ok((size, _))) if size != stat.attr.size && this.context.settings.is_stateless => {
                        // Another size needs another change time.
                        if let Some(Ok(_)) = this.forwarder.forward(&file, FileAction::Report, Buf::default()).await {
                            let again = ask::GetAttr { inode: file.inode };
                            return this.mds.ask_errno(again, {
                                let this = Rc::clone(&this);
                                move |attr| done(attr.map(|attr| this.stat(attr)))
                            });
                        }
                        stat.attr.size = size;
                    }
                    Some(Ok((size, _))) => stat.attr.size = size,
                    Some(Err(_)) => {}
                    // The holder reported its last size after `stat` was read, perhaps.
                    None => return this.getattr(file.inode, done),
                }
                done(Ok(stat));
            });
        })
    }
}
