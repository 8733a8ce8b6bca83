//! The holder's side: announcing a file, and carrying out the requests of guests.

use super::Peers;
use super::message::{FileAction, FileAnswer, FileRequest};
use crate::core::Core;
use crate::file::concat::join;
use crate::file::table::File;
use crate::kernel::credentials::Credentials;
use crate::kernel::interrupts::Caller;
use crate::ops::allocate::Allocation;
use crate::ops::attr::ChangedBy;
use crate::ops::file::WriteArgs;
use crate::ops::setattr::times;
use crate::{Errno, completion};
use cairn_env::Buf;
use cairn_stdx::checksum::crc32c;
use cairn_stdx::planted;
use cairn_types::VolumeId;
use cairn_wire::frame::FRAME_PAYLOAD_MAX;
use cairn_wire::mds::SetAttr;
use cairn_wire::mds::projects::Right;
use cairn_wire::{Frame, LinkId};
use std::rc::Rc;

/// The bytes that a limited guest is charged for the task of a request, and for the call that checks its right.
const REQUEST_COST: usize = 32 << 10;

impl Core {
    pub(crate) fn serve_guest(self: &Rc<Self>, peers: Rc<Peers>, link: LinkId, frame: Frame) {
        let Frame { id, prefix, payload, .. } = frame;
        let Ok(request) = cairn_wire::decode::<FileRequest>("request", &prefix) else {
            return peers.links.send(link, id, &FileAnswer::Failed(libc::EIO), Buf::default());
        };
        let key = peers.links.limited_key(link);
        let cost = REQUEST_COST + request.action.read_size() + payload.len();
        if key.is_some_and(|key| !peers.load.begin(key, cost)) {
            self.context.log.line(format_args!("closing the link of a client host that has too many requests"));
            peers.links.close(link);
            return peers.forget_guest(link);
        }
        let core = Rc::clone(self);
        cairn_env_real::runtime::spawn(async move {
            let (answer, data) = core.admit_guest(&peers, link, id, request, payload).await;
            if let Some(key) = key {
                peers.load.end(key, cost);
            }
            peers.links.send(link, id, &answer, data);
        });
    }

    async fn admit_guest(
        self: &Rc<Self>,
        peers: &Peers,
        link: LinkId,
        id: u64,
        request: FileRequest,
        payload: Buf,
    ) -> (FileAnswer, Buf) {
        let refusal = match peers.links.right(link, VolumeId::of_inode(request.inode)).await {
            None => FileAnswer::NotHolder,
            Some(Right::Read) if request.action.changes() && !planted!("holder_lets_reader_write") => {
                FileAnswer::Failed(libc::EROFS)
            }
            Some(_) if !request.action.is_in_range(payload.len()) => FileAnswer::Failed(libc::EFBIG),
            Some(_) if request.action.changes() && peers.is_late(link, id) => {
                peers.keep_late(link, request, payload);
                FileAnswer::NotHolder
            }
            Some(_) => match peers.data_of(link, &request, payload) {
                Some(data) if request.checksum == crc32c(&data) => return self.answer(request, data).await,
                Some(_) => FileAnswer::Failed(libc::EIO),
                None => FileAnswer::NotHolder,
            },
        };
        (refusal, Buf::default())
    }

    async fn answer(self: &Rc<Self>, request: FileRequest, data: Buf) -> (FileAnswer, Buf) {
        // Guests alone do not keep the lease here.
        let is_served = |file: &Rc<File>| {
            file.is_exclusive()
                && !file.lease.is_invalidating()
                && file.handles.writers() > file.sharing.guest_requests()
                && !self.leases.has_only_barred_writers(file)
        };
        let Some(file) = self.files.get(request.inode).filter(is_served) else {
            return (FileAnswer::NotHolder, Buf::default());
        };
        let action = request.action;
        let fences = file.fences.get();
        if action.changes_content() && self.context.settings.writeback {
            return (FileAnswer::Failed(libc::EBUSY), Buf::default());
        }
        // The guest has removed the file's privileges, which a direct handle would do again.
        self.leases.add_handle(&file, true);
        let handle = self.handles.insert(&file, libc::O_RDWR | if action.changes() { 0 } else { libc::O_DIRECT });
        file.sharing.begin_guest_request();
        self.notifier.write_back_before_guest(&file, action).await;
        let has_same_lease = file.fences.get() == fences && file.is_exclusive();
        let outcome = if has_same_lease { self.carry_out(&file, handle, action, data).await } else { Err(Errno::EIO) };
        file.sharing.end_guest_request();
        self.release(handle);
        match outcome {
            Ok((number, data)) => (FileAnswer::Done { number, checksum: crc32c(&data) }, data),
            Err(_) if file.fences.get() != fences && action != FileAction::Append => {
                (FileAnswer::NotHolder, Buf::default())
            }
            Err(errno) => (FileAnswer::Failed(errno as i32), Buf::default()),
        }
    }

    async fn carry_out(
        self: &Rc<Self>,
        file: &Rc<File>,
        handle: u64,
        action: FileAction,
        data: Buf,
    ) -> Result<(u64, Buf), Errno> {
        assert!(file.is_exclusive(), "S1: {} serves a guest without the exclusive lease", file.inode);
        assert!(
            !self.context.settings.writeback || !action.changes_content(),
            "S2: the kernel could keep a dirty page of {}",
            file.inode
        );
        let inode = file.inode;
        let caller = Caller::Thread(0);
        let len = data.len() as u64;
        let _protected = match action {
            FileAction::Write { offset } => Some(file.sharing.protect_guest_write(offset, data.clone())),
            _ => None,
        };
        let write = |offset: u64, flags: i32| {
            let flags = flags | libc::O_DSYNC;
            let write = WriteArgs { offset, data, flags, from_cache: false, caller, kill_privileges: false };
            completion(move |done| self.write(handle, write, done))
        };
        // Offset and length of what may have changed. A length of zero reaches to the end.
        let (changed, outcome) = match action {
            FileAction::Size => return Ok((file.size(), Buf::default())),
            FileAction::Report => {
                return completion(|done| self.leases.report(file, done)).await.map(|()| (0, Buf::default()));
            }
            FileAction::SetTimes { atime_ns, mtime_ns } => {
                return times::set_for_guest(self, file, atime_ns, mtime_ns).await.map(|()| (0, Buf::default()));
            }
            FileAction::Read { len, .. } if len as usize > FRAME_PAYLOAD_MAX => return Err(Errno::EINVAL),
            FileAction::Read { offset, len } => {
                return Ok((0, join(completion(|done| self.read(handle, offset, len, done)).await?)));
            }
            FileAction::Seek { offset, data } => {
                return Ok((completion(|done| self.seek(handle, offset, data, caller, done)).await?, Buf::default()));
            }
            FileAction::Write { offset } => ((offset, len), write(offset, 0).await.map(drop)),
            FileAction::Append => {
                let size = file.size();
                ((size, 0), write(file.writes.next_append_offset(size), libc::O_APPEND).await.map(drop))
            }
            FileAction::Truncate { size } => {
                let set = SetAttr { size: Some(size), ..SetAttr::default() };
                let by = ChangedBy { handle: Some(handle), credentials: Credentials::ROOT };
                ((size, 0), completion(|done| self.setattr(inode, set, by, done)).await.map(drop))
            }
            FileAction::Allocate { offset, len, mode } => {
                let request = Allocation { offset, len, mode };
                ((offset, len), completion(|done| self.fallocate(handle, request, caller, done)).await)
            }
        };
        completion(|done| self.notifier.invalidate_range(inode, Some(changed), Box::new(|| done(Ok(()))))).await?;
        outcome?;
        if matches!(action, FileAction::Truncate { .. } | FileAction::Allocate { .. }) {
            completion(|done| self.fsync(handle, true, done)).await?;
        }
        Ok((len, Buf::default()))
    }
}
