//! The MOUNT protocol, version 3 (RFC 1813, appendix I). The server keeps no list of mounts.

use crate::procedures::Session;
use crate::rpc::{AUTH_SYS, Call, Failure, Outcome, User, pack};
use crate::server::State;
use cairn_types::InodeId;
use cairn_wire::mds::InodeKind;
use nfs3_types::mount::{MNTPATHLEN, dirpath, export_node, fhandle3, mountres3, mountres3_ok, mountstat3, name};
use nfs3_types::nfs3::nfsstat3;
use nfs3_types::xdr_codec::{List, Opaque};
use std::net::SocketAddr;
use std::rc::Rc;

// The numbers of the procedures.
const MOUNTPROC3_MNT: u32 = 1;
const MOUNTPROC3_DUMP: u32 = 2;
const MOUNTPROC3_UMNT: u32 = 3;
const MOUNTPROC3_UMNTALL: u32 = 4;
const MOUNTPROC3_EXPORT: u32 = 5;

pub(crate) async fn run(state: &State, client: SocketAddr, mut call: Call<'_>) -> Outcome {
    match call.procedure {
        MOUNTPROC3_MNT => Ok(pack(&match mount(state, client, &call.user, call.arguments.opaque()?).await {
            Ok(handle) => {
                mountres3::Ok(mountres3_ok { fhandle: fhandle3(Opaque::owned(handle)), auth_flavors: vec![AUTH_SYS] })
            }
            Err(failure) => mountres3::Err(match failure {
                Failure::Status(nfsstat3::NFS3ERR_ACCES) => mountstat3::MNT3ERR_ACCES,
                Failure::Status(nfsstat3::NFS3ERR_NOENT | nfsstat3::NFS3ERR_STALE) => mountstat3::MNT3ERR_NOENT,
                Failure::Status(nfsstat3::NFS3ERR_NOTDIR) => mountstat3::MNT3ERR_NOTDIR,
                Failure::Status(nfsstat3::NFS3ERR_NAMETOOLONG) => mountstat3::MNT3ERR_NAMETOOLONG,
                _ => mountstat3::MNT3ERR_IO,
            }),
        })),
        MOUNTPROC3_DUMP => Ok(pack(&false)),
        MOUNTPROC3_UMNT | MOUNTPROC3_UMNTALL => Ok(Vec::new()),
        MOUNTPROC3_EXPORT => {
            let text = |text: String| Opaque::owned(text.into_bytes());
            if let Err(error) = state.reload_with_paths(client).await {
                tracing::warn!("listing the NFS exports as they were last seen: {error}");
            }
            let exports = state.exports.borrow();
            let nodes = exports.values().filter(|export| export.admits(client)).map(|export| export_node {
                ex_dir: dirpath(text(export.path.clone())),
                ex_groups: List(export.networks.iter().map(|network| name(text((*network).into()))).collect()),
            });
            Ok(pack(&List(nodes.collect::<Vec<_>>())))
        }
        _ => Err(Failure::Procedure),
    }
}

fn names(path: &[u8]) -> Vec<&[u8]> {
    path.split(|byte| *byte == b'/').filter(|part| !part.is_empty()).collect()
}

/// The handle of a directory in the innermost export that contains it and admits the client.
async fn mount(state: &State, client: SocketAddr, user: &User, path: &[u8]) -> Outcome {
    if path.len() > MNTPATHLEN {
        return Err(nfsstat3::NFS3ERR_NAMETOOLONG.into());
    }
    state.reload_with_paths(client).await.map_err(|_| nfsstat3::NFS3ERR_IO)?;
    let wanted = names(path);
    let exports: Vec<_> = state.exports.borrow().values().map(Rc::clone).collect();
    let fitting = exports
        .into_iter()
        .filter(|export| export.admits(client) && wanted.starts_with(&names(export.path.as_bytes())));
    let export = fitting.max_by_key(|export| export.path.len()).ok_or(nfsstat3::NFS3ERR_ACCES)?;
    let session = Session::new(state, export, user);
    let mut directory = session.attr(InodeId(session.export.root)).await?;
    for step in &wanted[names(session.export.path.as_bytes()).len()..] {
        directory = session.find(&directory, step).await?;
    }
    if directory.kind != InodeKind::Directory {
        return Err(nfsstat3::NFS3ERR_NOTDIR.into());
    }
    Ok(session.handle_bytes(directory.inode))
}
