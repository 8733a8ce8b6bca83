//! Orders the setting of a modification time after all earlier writes, without comparing the clocks of two hosts.
//!
//! A write sets the time late: when its page is written back, and when the holder of the lease reports it.

use crate::core::{Core, Done, Stat};
use crate::file::table::{File, Waiter};
use crate::kernel::dirty_pages::{self, WHOLE_FILE};
use crate::ops::attr::ChangedBy;
use crate::sharing::message::FileAction;
use crate::{Errno, completion};
use cairn_env_real::runtime;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::layers::{ChainOf, LayerReply, LayerRequest};
use cairn_wire::mds::{LeaseMode, MdsReply, MdsRequest, SetAttr};
use std::rc::Rc;
use std::time::Duration;

/// A holder that neither yields nor answers has had two periodic reports by then.
const HOLDER_WAIT_MAX: Duration = Duration::from_secs(2);

/// Changes attributes once no earlier write can undo their modification time.
pub(crate) fn set_after_writes(core: &Rc<Core>, inode: InodeId, set: SetAttr, by: ChangedBy, done: Done<Stat>) {
    // A truncation takes the lease or goes to the holder anyway.
    let Some(mtime_ns) = set.mtime_ns.filter(|_| set.size.is_none()) else {
        return core.setattr_now(inode, set, by, done);
    };
    if let Some(file) = core.file_if_known(inode).filter(|file| file.is_held()) {
        // Unlike utimensat(2), a kernel that sends the time of its cached writes names a handle.
        let is_cached_time = core.writeback && by.handle.is_some();
        if is_cached_time && file.attributes.were_times_set_since(mtime_ns) {
            return core.setattr_now(inode, SetAttr { mtime_ns: None, ..set }, by, done);
        }
        // With `writeback`, the kernel has written its pages already.
        if core.writeback || !dirty_pages::may_exist(&file) {
            return core.setattr_now(inode, set, by, done);
        }
        return core.forget(inode, Some(WHOLE_FILE), Box::new(move |core| core.setattr_now(inode, set, by, done)));
    }
    if !core.backend.can_listen() {
        return core.setattr_now(inode, set, by, done);
    }
    let losses = core.write_losses.get();
    core.spawn(done, async move |core: Rc<Core>| {
        let is_kept = has_writer(&core, inode).await && !recall(&core, inode).await;
        if is_kept && !core.may_be_superseded(losses) && !core.locks.forbids_changes() {
            let action = FileAction::SetTimes { atime_ns: set.atime_ns, mtime_ns };
            if core.ask_holders(inode, action).await.is_none() {
                // Release 0.4 knows only this request.
                core.ask_holders(inode, FileAction::Report).await;
            }
        }
        if core.may_be_superseded(losses) {
            return Err(Errno::EBUSY);
        }
        completion(|done| core.setattr_now(inode, set, by, done)).await
    });
}

/// True for a regular file whose exclusive lease some client holds.
async fn has_writer(core: &Rc<Core>, inode: InodeId) -> bool {
    let request = MdsRequest::Layer(LayerRequest::Chain(ChainOf::Volume(VolumeId::of_inode(inode))));
    let answer = completion(|done| core.call(request, |_, answer| done(Ok(answer)))).await;
    let Ok(Ok(MdsReply::Layer(LayerReply::Chain(chain)))) = answer else { return false };
    chain.layers.first().is_some_and(|head| head.held && !head.clean)
}

/// Returns true when the writer has reported and released its lease.
async fn recall(core: &Rc<Core>, inode: InodeId) -> bool {
    let granted = completion(|done| {
        let then = move |_: &Rc<Core>, volume: Result<_, Errno>| done(volume.map(drop));
        core.begin_use(&core.file(inode), Waiter { need: LeaseMode::Shared, opens: true, then: Box::new(then) });
    });
    matches!(runtime::timeout(HOLDER_WAIT_MAX, granted).await, Ok(Ok(())))
}

/// The holder's side. Its dirty pages have been written back.
pub(crate) async fn set_for_guest(
    core: &Rc<Core>,
    file: &File,
    atime_ns: Option<u64>,
    mtime_ns: u64,
) -> Result<(), Errno> {
    file.attributes.note_times_set(core.backend.wall_ns());
    let set = SetAttr { atime_ns, mtime_ns: Some(mtime_ns), ..SetAttr::default() };
    completion(|done| core.set_attributes(file.inode, set, done)).await?;
    core.kernel_inodes.note_foreign_mtime(file.inode);
    completion(|done| core.notify(file.inode, false, Box::new(|_| done(Ok(()))))).await
}
