//! The procedures of NFSv3 (RFC 1813, section 3.3). Each begins with a file handle, which selects the export.
//!
//! Replies carry no attributes from before a change, because other servers and mounts may change a file in between.
//!
//! Version 4 uses the public methods of [`Session`], so both have the same permissions.

mod attributes;
mod data;
mod listing;
mod names;
mod permissions;

pub(crate) use attributes::{LINKS_MAX, Time, Wanted, device_number, device_parts, file_type};
pub(crate) use permissions::{EXECUTE, READ, WRITE};

use crate::export::{ExportRecord, Object, export_of};
use crate::rpc::{Call, Failure, Outcome, Reader, User, pack};
use crate::server::State;
use cairn_types::InodeId;
use cairn_vfs::completion;
use cairn_vfs::core::Core;
use cairn_vfs::snapshots::{is_in_snapshot, number_of, place_of};
use cairn_wire::mds::Attr;
use nfs3_types::nfs3::{NFS_PROGRAM, Nfs3Result, nfs_fh3, nfsstat3};
use nfs3_types::xdr_codec::{Opaque, Pack, Void};
use std::net::SocketAddr;
use std::rc::Rc;

/// Largest READ and WRITE.
pub(crate) const IO_SIZE_MAX: u32 = 1 << 20;

/// One caller in one export.
pub(crate) struct Session<'a> {
    state: &'a State,
    files: &'a Rc<Core>,
    pub export: Rc<ExportRecord>,
    pub user: User,
    /// The caller has opened the file for this use, so its present mode does not matter.
    pub has_opened: bool,
    /// A removed file stays usable while a client has it open. Version 3 has no opens.
    pub sees_kept_files: bool,
    /// [`crate::fence::Fence::count`] when the call began.
    pub fences: u64,
}

/// True for the procedures whose repetition would fail or undo a later change.
pub(crate) fn runs_once(procedure: u32) -> bool {
    use NFS_PROGRAM::*;
    NFS_PROGRAM::try_from(procedure).is_ok_and(|known| changes(known) && !matches!(known, NFSPROC3_WRITE))
}

fn changes(procedure: NFS_PROGRAM) -> bool {
    use NFS_PROGRAM::*;
    procedure == NFSPROC3_SETATTR || (NFSPROC3_WRITE as u32..=NFSPROC3_LINK as u32).contains(&(procedure as u32))
}

/// The result of a procedure that failed: the status, and each of its optional attributes absent.
fn failed(procedure: NFS_PROGRAM, status: nfsstat3) -> Vec<u8> {
    use NFS_PROGRAM::*;
    let absent_count = match procedure {
        NFSPROC3_GETATTR => 0,
        NFSPROC3_RENAME => 4,
        NFSPROC3_LINK => 3,
        NFSPROC3_COMMIT => 2,
        _ if changes(procedure) => 2,
        _ => 1,
    };
    [pack(&status), vec![0; 4 * absent_count]].concat()
}

fn succeeded(result: impl Pack) -> Outcome {
    Ok(pack(&Nfs3Result::<_, Void>::Ok(result)))
}

pub(crate) async fn run(state: &State, client: SocketAddr, call: Call<'_>) -> Outcome {
    let procedure = NFS_PROGRAM::try_from(call.procedure).map_err(|_| Failure::Procedure)?;
    let losses = state.files.write_losses();
    match dispatch(state, client, procedure, call).await {
        // The lease was lost during the call. It can succeed under the next one.
        Err(Failure::Status(nfsstat3::NFS3ERR_IO)) if state.files.write_losses() != losses => {
            Ok(failed(procedure, nfsstat3::NFS3ERR_JUKEBOX))
        }
        Err(Failure::Status(status)) => Ok(failed(procedure, status)),
        outcome => outcome,
    }
}

async fn dispatch(state: &State, client: SocketAddr, procedure: NFS_PROGRAM, call: Call<'_>) -> Outcome {
    use NFS_PROGRAM::*;
    let Call { user, mut arguments, .. } = call;
    let handle = arguments.opaque()?;
    let export = state.export(handle).await?;
    if !export.admits(client) {
        return Err(nfsstat3::NFS3ERR_ACCES.into());
    }
    let session = Session::new(state, export, &user);
    let object = &session.object(handle).await?;
    let arguments = &mut arguments;
    // The file logic answers a rename out of a snapshot so that the client copies instead.
    let is_frozen = is_in_snapshot(object.inode) && procedure != NFSPROC3_RENAME;
    if (session.export.read_only || is_frozen) && changes(procedure) {
        return Err(nfsstat3::NFS3ERR_ROFS.into());
    }
    match procedure {
        NFSPROC3_NULL => Ok(Vec::new()),
        NFSPROC3_GETATTR => succeeded(session.fattr(object)),
        NFSPROC3_SETATTR => session.setattr(object, arguments).await,
        NFSPROC3_LOOKUP => session.lookup(object, arguments).await,
        NFSPROC3_ACCESS => session.access(object, arguments).await,
        NFSPROC3_READLINK => session.readlink(object).await,
        NFSPROC3_READ => session.read(object, arguments).await,
        NFSPROC3_WRITE => session.write(object, arguments).await,
        NFSPROC3_CREATE => session.create(object, arguments).await,
        NFSPROC3_MKDIR => session.mkdir(object, arguments).await,
        NFSPROC3_SYMLINK => session.symlink(object, arguments).await,
        NFSPROC3_MKNOD => session.mknod(object, arguments).await,
        NFSPROC3_REMOVE => session.remove(object, arguments).await,
        NFSPROC3_RMDIR => session.rmdir(object, arguments).await,
        NFSPROC3_RENAME => session.rename(object, arguments).await,
        NFSPROC3_LINK => session.link(object, arguments).await,
        NFSPROC3_READDIR => session.readdir(object, arguments).await,
        NFSPROC3_READDIRPLUS => session.readdirplus(object, arguments).await,
        NFSPROC3_FSSTAT => session.fsstat(object).await,
        NFSPROC3_FSINFO => session.fsinfo(object),
        NFSPROC3_PATHCONF => session.pathconf(object),
        NFSPROC3_COMMIT => session.commit(object).await,
    }
}

impl<'a> Session<'a> {
    pub fn new(state: &'a State, export: Rc<ExportRecord>, user: &User) -> Self {
        let user = if export.root_squash { user.squashed() } else { user.clone() };
        Self {
            state,
            files: &state.files,
            export,
            user,
            has_opened: false,
            sees_kept_files: false,
            fences: state.fence.count(),
        }
    }

    /// The attributes of an inode that still has a name, or is kept without one.
    pub async fn attr(&self, inode: InodeId) -> Outcome<Attr> {
        let attr = completion(|done| self.files.getattr(inode, done)).await?.attr;
        let exists = attr.nlink > 0 || (self.sees_kept_files && self.state.v4.kept.contains(inode));
        if exists { Ok(attr) } else { Err(nfsstat3::NFS3ERR_STALE.into()) }
    }

    /// The file logic, for a change that follows at once. It fails if a successor may have served this call since.
    pub fn changing(&self) -> Outcome<&'a Rc<Core>> {
        if self.fences == self.state.fence.count() { Ok(self.files) } else { Err(nfsstat3::NFS3ERR_JUKEBOX.into()) }
    }

    pub fn inode(&self, handle: &[u8]) -> Outcome<InodeId> {
        Ok(match self.export.object(handle).ok_or(nfsstat3::NFS3ERR_BADHANDLE)? {
            Object::Live(inode) => inode,
            Object::InSnapshot(place) => number_of(self.files, place).ok_or(nfsstat3::NFS3ERR_STALE)?,
        })
    }

    async fn object(&self, handle: &[u8]) -> Outcome<Attr> {
        self.attr(self.inode(handle)?).await
    }

    /// The second file handle of a call, which must belong to the same export.
    async fn other_object(&self, arguments: &mut Reader<'_>) -> Outcome<Attr> {
        let handle = arguments.opaque()?;
        if export_of(handle).is_some_and(|id| id != self.export.id) {
            return Err(nfsstat3::NFS3ERR_XDEV.into());
        }
        self.object(handle).await
    }

    pub fn handle_bytes(&self, inode: InodeId) -> Vec<u8> {
        self.export.handle(place_of(self.files, inode).map_or(Object::Live(inode), Object::InSnapshot))
    }

    fn handle(&self, inode: InodeId) -> nfs_fh3 {
        nfs_fh3 { data: Opaque::owned(self.handle_bytes(inode)) }
    }
}
