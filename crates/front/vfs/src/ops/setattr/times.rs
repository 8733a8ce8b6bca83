//! Orders the setting of a modification time after all earlier writes, without comparing the clocks of two hosts.
//!
//! A write sets the time late: when its page is written back, and when the holder of the lease reports it.

use crate::backend::Volume;
use crate::context::Moment;
use crate::core::Core;
use crate::file::table::{File, Waiter};
use crate::kernel::dirty_pages;
use crate::kernel::dirty_pages::WHOLE_FILE;
use crate::operation::{in_task, until};
use crate::ops::attr::ChangedBy;
use crate::sharing::message::FileAction;
use crate::{Errno, completion};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime;
use cairn_types::{InodeId, Timestamp, VolumeId};
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::{LeaseMode, SetAttr, ask};
use std::rc::Rc;
use std::time::Duration;

/// A holder that neither yields nor answers has had two periodic reports by then.
const HOLDER_WAIT_MAX: Duration = Duration::from_secs(2);
/// A busy holder announces itself late, and its dirty pages would undo the time. So it is asked again for this long.
const RETRY_TIME_MAX: Duration = Duration::from_secs(6);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Returns what is left of `set`, once no earlier write can undo its modification time.
pub(super) async fn after_earlier_writes(
    core: &Rc<Core>,
    inode: InodeId,
    set: SetAttr,
    by: ChangedBy,
) -> Result<SetAttr, Errno> {
    // A truncation takes the lease or goes to the holder anyway.
    let Some(mtime_ns) = set.mtime_ns.filter(|_| set.size.is_none()) else { return Ok(set) };
    let writeback = core.context.settings.writeback;
    if let Some(file) = core.files.get(inode).filter(|file| file.is_held() && !file.lease.is_unleased()) {
        // Unlike utimensat(2), a kernel that sends the time of its cached writes names a handle.
        if writeback && by.handle.is_some() && file.attributes.were_times_set_since(Timestamp::from_nanos(mtime_ns)) {
            return Ok(SetAttr { mtime_ns: None, ..set });
        }
        // With `writeback`, the kernel has written its pages already.
        if !writeback && dirty_pages::may_exist(&file) {
            until(|then| core.notifier.invalidate_range(inode, Some(WHOLE_FILE), then)).await;
        }
    } else if core.backend.can_listen() {
        let action = FileAction::SetTimes { atime_ns: set.atime_ns, mtime_ns };
        let began = core.context.moment();
        in_task(settle_other_writer(Rc::clone(core), inode, action, began)).await;
        if core.context.may_be_superseded(began) {
            return Err(Errno::EBUSY);
        }
    }
    Ok(set)
}

/// Recalls the lease of a writer on another mount. One that keeps it carries `action` out itself.
async fn settle_other_writer(core: Rc<Core>, inode: InodeId, action: FileAction, began: Moment) {
    let first_asked = monotonic();
    while has_writer(&core, inode).await && !recall_writer(&core, inode).await {
        let may_ask = !core.context.may_be_superseded(began) && !core.context.is_read_only();
        if !may_ask
            || core.forwarder.ask_holders(inode, action).await.is_some()
            || runtime::since(first_asked) >= RETRY_TIME_MAX
        {
            return;
        }
        runtime::sleep(RETRY_PAUSE).await;
    }
}

/// True for a regular file whose exclusive lease some client holds.
async fn has_writer(core: &Core, inode: InodeId) -> bool {
    let request = ask::layers::Chain(ChainOf::Volume(VolumeId::of_inode(inode)));
    let Ok(Ok((chain, _))) = completion(|done| core.mds.ask(request, |answer| done(Ok(answer)))).await else {
        return false;
    };
    chain.layers.first().is_some_and(|head| head.held && !head.clean)
}

/// Returns true when the writer has reported and released its lease.
async fn recall_writer(core: &Core, inode: InodeId) -> bool {
    let granted = completion(|done| {
        let then = move |volume: Result<Rc<dyn Volume>, Errno>| done(volume.map(|volume| !volume.is_unleased()));
        let waiter = Waiter { need: LeaseMode::Shared, opens: true, then: Box::new(then) };
        core.leases.begin_leased_use(&core.files.get_or_insert(inode), waiter);
    });
    matches!(runtime::timeout(HOLDER_WAIT_MAX, granted).await, Ok(Ok(true)))
}

/// The holder's side, in a task. Its dirty pages have been written back.
pub(crate) async fn set_for_guest(
    core: &Rc<Core>,
    file: &File,
    atime_ns: Option<u64>,
    mtime_ns: u64,
) -> Result<(), Errno> {
    file.attributes.note_times_set(core.backend.wall());
    let set = SetAttr { atime_ns, mtime_ns: Some(mtime_ns), ..SetAttr::default() };
    completion(|done| core.set_attributes(file.inode, set, done)).await?;
    core.kernel_inodes.note_foreign_mtime(file.inode);
    completion(|done| core.notifier.invalidate(file.inode, false, Box::new(|| done(Ok(()))))).await
}
