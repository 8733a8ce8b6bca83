//! Handles names that another mount replaces between the kernel's lookup and its use of the inode.
//!
//! The operation on the old inode fails with `ESTALE`. Linux then walks the path again, but only once (`do_filp_open`
//! and `retry_estale` in its `fs/namei.c`). So the file that the second walk finds must stay available, even if the
//! name is replaced continuously. That walk looks the name up more than once, first to revalidate its cached entry and
//! then to find the new one, and it uses the last answer. For each thread that got `ESTALE`, the mount therefore pins
//! the file that the thread last found under that name, with a handle, for a few seconds. Threads outside the mount's
//! PID namespace cannot be told apart and may displace each other's pinned file.

use crate::core::{Core, Done, Stat};
use crate::file::table::File;
use crate::kernel::interrupts::Caller;
use cairn_types::InodeId;
use cairn_wire::mds::{Attr, InodeKind, MdsRequest};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// How often in a row a name may be replaced between finding its file and keeping it.
const REPLACED_MAX: u32 = 100;
/// Seconds a second walk may take. So much later the room of a file that it found may be given back.
const WALK_TICKS: u64 = 5;

/// A name in a directory.
type Name = (InodeId, Vec<u8>);

/// The second walk of one thread.
#[derive(Default)]
struct Retry {
    /// Where it first found a file: a path has one, at its end.
    name: Option<Name>,
    /// What it last found there.
    kept: Option<Rc<File>>,
    /// Seconds since it began, without those in which no metadata server answered.
    age: u64,
}

/// The threads that were told `ESTALE` lately.
#[derive(Default)]
pub struct Retries(RefCell<BTreeMap<Caller, Retry>>);

impl Retries {
    /// Whether a file that `caller` finds under this name is to be kept.
    fn is_for(&self, caller: Caller, name: &Name) -> bool {
        self.0.borrow().get(&caller).is_some_and(|retry| retry.name.as_ref().is_none_or(|own| own == name))
    }

    /// Notes what `caller` has found; gives the file that is not needed any more.
    fn hold(&self, caller: Caller, name: Name, file: Rc<File>) -> Option<Rc<File>> {
        let mut retries = self.0.borrow_mut();
        let Some(retry) = retries.get_mut(&caller) else { return Some(file) };
        retry.name = Some(name);
        retry.kept.replace(file)
    }
}

impl Core {
    /// `caller` is being told `ESTALE`.
    pub fn expect_retry(&self, caller: Caller) {
        let mut retries = self.retries.0.borrow_mut();
        let retry = retries.entry(caller).or_default();
        (retry.name, retry.age) = (None, 0);
    }

    /// Looks a name up for `caller`; on its second walk, a file is kept before it is told of.
    pub fn find(self: &Rc<Self>, caller: Caller, name: Name, done: Done<Stat>) {
        self.find_within(caller, name, REPLACED_MAX, done);
    }

    fn find_within(self: &Rc<Self>, caller: Caller, name: Name, tries: u32, done: Done<Stat>) {
        self.call_attr(MdsRequest::Lookup { parent: name.0, name: name.1.clone() }, move |core, result| match result {
            Ok(attr) if attr.kind == InodeKind::File && tries > 0 && core.retries.is_for(caller, &name) => {
                core.keep_found(caller, name, attr, tries, done);
            }
            result => done(result.map(|attr| core.stat(attr))),
        });
    }

    fn keep_found(self: &Rc<Self>, caller: Caller, name: Name, attr: Attr, tries: u32, done: Done<Stat>) {
        let file = self.file(attr.inode);
        self.add_handle(&file, false);
        self.keep(&Rc::clone(&file), move |core, result| {
            if result.is_err() {
                core.drop_handle(&file, false);
                return core.find_within(caller, name, tries - 1, done);
            }
            // Where the walk is over meanwhile, or the mount, nothing is kept.
            let unneeded = core.retries.hold(caller, name, file);
            unneeded.iter().for_each(|file| core.drop_handle(file, false));
            done(Ok(core.stat(attr)));
        });
    }

    /// Once a second: what was kept has been used, or nobody wanted it.
    pub fn expire_retries(self: &Rc<Self>) {
        let passed = u64::from(self.backend.is_served());
        let is_over = |_: &Caller, retry: &mut Retry| {
            retry.age += passed;
            retry.age > WALK_TICKS
        };
        let over: Vec<_> = self.retries.0.borrow_mut().extract_if(.., is_over).collect();
        self.end_retries(over.into_iter().map(|(_, retry)| retry));
    }

    /// The kernel is gone: nobody walks any more.
    pub fn end_all_retries(self: &Rc<Self>) {
        self.end_retries(self.retries.0.take().into_values());
    }

    fn end_retries(self: &Rc<Self>, retries: impl IntoIterator<Item = Retry>) {
        retries.into_iter().filter_map(|retry| retry.kept).for_each(|file| self.drop_handle(&file, false));
    }
}
