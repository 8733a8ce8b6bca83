//! Opens a file: without a lease if it is small and only read, and otherwise with one.

use super::content::Content;
use super::{Shared, callback, leases, queries, queue};
use crate::backend::{Backend, OpenDone, OpenFailure, Volume};
use cairn_env::Buf;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime;
use cairn_export::packs::record_cipher;
use cairn_types::{InodeId, Timestamp, VolumeId};
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::small_files::{self, Pointer, Question};
use cairn_wire::mds::{LeaseMode, MdsError, ask};
use std::rc::Rc;
use std::time::Duration;

/// How long the lease of a packed file is asked for while another client holds it, as for any other file.
const WAIT_MAX: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_millis(200);

pub(super) fn open(shared: &Rc<Shared>, inode: InodeId, mode: LeaseMode, done: OpenDone) {
    let shared = Rc::clone(shared);
    runtime::spawn(async move {
        // A write in place must not overtake what was deferred (S3).
        if shared.queue.borrow().changes(inode) || (shared.options.async_metadata && mode == LeaseMode::Exclusive) {
            queue::committed(&shared).await;
        }
        // Only under a lease can a flush check whether earlier writes have survived.
        let unleased = mode == LeaseMode::Shared && !shared.inner.is_doubtful(VolumeId::of_inode(inode));
        let volume = if unleased { without_lease(&shared, inode).await } else { None };
        match volume {
            Some(volume) => done(Ok(volume)),
            None => done(with_lease(&shared, inode, mode).await),
        }
    });
}

/// Reads the whole file at once, so that nothing that becomes of it later can fail a read.
async fn without_lease(shared: &Rc<Shared>, inode: InodeId) -> Option<Rc<dyn Volume>> {
    if queries::node(shared, inode).is_none() {
        callback(|done| leases::ask(shared, inode, Question::Attributes, |_, _| done(()))).await;
    }
    let content = queries::node(shared, inode)?.1.content;
    let (pointer, data) = match content {
        small_files::Content::Leased | small_files::Content::Unsized => return None,
        small_files::Content::Empty => (None, Buf::default()),
        small_files::Content::Packed(pointer) => (Some(pointer), shared.reader.read(inode, pointer).await.ok()?),
    };
    // The lease may have ended during the read.
    if queries::node(shared, inode).is_none() {
        callback(|done| leases::ask(shared, inode, Question::Attributes, |_, _| done(()))).await;
    }
    let (lease_inode, node) = queries::node(shared, inode).filter(|(_, node)| node.content == content)?;
    let reader = Content::unleased(shared, node.attr, pointer, data);
    let mut cache = shared.cache.borrow_mut();
    let readers = &mut cache.leases.get_mut(&lease_inode).expect("just found").readers;
    readers.retain(|reader| reader.strong_count() > 0);
    readers.push(Rc::downgrade(&reader));
    Some(reader.into_volume())
}

/// The lease of a packed or empty file.
pub(super) struct Acquired {
    pub volume: Rc<dyn Volume>,
    pub pointer: Option<Pointer>,
    pub key: Option<KeyId>,
}

/// None for a file that is neither packed nor empty.
pub(super) async fn acquire(shared: &Shared, file: InodeId, mode: LeaseMode) -> Result<Option<Acquired>, MdsError> {
    let inner = Rc::clone(&shared.inner);
    // The lease is adopted before a recall that follows its grant is heard.
    let adopt = move |(grant, pointer, key)| Acquired { volume: inner.adopt(grant), pointer, key };
    let request = ask::small_files::Acquire { file, mode };
    let acquired = callback(|done| shared.send(request, move |answer| done(answer.map(|found| found.map(adopt)))));
    acquired.await.unwrap_or(Err(MdsError::Unknown))
}

pub(super) async fn with_lease(
    shared: &Rc<Shared>,
    inode: InodeId,
    mode: LeaseMode,
) -> Result<Rc<dyn Volume>, OpenFailure> {
    let is_pointer = |(_, node): (InodeId, small_files::Node)| matches!(node.content, small_files::Content::Packed(_));
    let mut is_packed = queries::node(shared, inode).is_some_and(is_pointer);
    let mut pause = Duration::from_millis(1);
    let begun = monotonic();
    loop {
        let opened = if is_packed {
            acquire(shared, inode, mode).await.map_err(OpenFailure::Mds)
        } else {
            let opened = callback(|done| shared.inner.open(VolumeId::of_inode(inode), mode, done)).await;
            opened
                .unwrap_or(Err(MdsError::Unknown.into()))
                .map(|volume| Some(Acquired { volume, pointer: None, key: None }))
        };
        match opened {
            Ok(Some(acquired)) => return Ok(wrap(shared, inode, unless_key_is_missing(shared, acquired).await?)),
            Ok(None) => is_packed = false,
            Err(OpenFailure::Mds(MdsError::Packed(_))) => {
                is_packed = true;
                continue;
            }
            Err(OpenFailure::Mds(MdsError::Held { .. } | MdsError::SessionEnded(_)))
                if runtime::since(begun) < WAIT_MAX => {}
            Err(OpenFailure::Mds(held @ MdsError::Held { .. })) => return Err(OpenFailure::Held(held.to_string())),
            Err(error) => return Err(error),
        }
        runtime::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

async fn unless_key_is_missing(shared: &Shared, acquired: Acquired) -> Result<Acquired, OpenFailure> {
    let Some(key) = acquired.key else { return Ok(acquired) };
    let Err(error) = record_cipher(shared.inner.cluster(), key, Timestamp::EPOCH).await else { return Ok(acquired) };
    callback(|done| acquired.volume.release(Box::new(|| done(())))).await;
    Err(match error {
        cairn_export::Error::Mds(MdsError::Refused(reason)) => OpenFailure::NoKey(reason),
        other => OpenFailure::Other(other.to_string()),
    })
}

/// A file that has content of its own stays as it is.
fn wrap(shared: &Rc<Shared>, inode: InodeId, acquired: Acquired) -> Rc<dyn Volume> {
    let Acquired { ref volume, pointer, key } = acquired;
    let is_exclusive = volume.mode() == LeaseMode::Exclusive;
    if is_exclusive {
        shared.cache.borrow_mut().forget_node(inode);
    }
    // An encrypted file that is acquired with its key has no chunks.
    let may_have_data = volume.size() > 0 || (volume.has_unreported_appends() && key.is_none());
    if pointer.is_none() && (may_have_data || !is_exclusive) {
        return acquired.volume;
    }
    let content = Content::empty(shared, inode, Some(&acquired));
    content.attach(acquired.volume);
    content.into_volume()
}
