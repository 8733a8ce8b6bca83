//! The server without sockets and with one fixed export, for the fuzz target `nfs`.

use crate::export::{ExportRecord, Object};
use crate::server::State;
use crate::{connection, procedures, rpc};
use cairn_types::InodeId;
use cairn_vfs::core::Core;
use std::rc::Rc;

pub(crate) fn export() -> ExportRecord {
    let path = "/".to_owned();
    let root = InodeId::ROOT.0;
    let networks = Vec::new();
    let read_only = false;
    let root_squash = false;
    let privileged_ports = false;
    let numbering = crate::export::Numbering::Stable;
    ExportRecord { id: 1, path, root, secret: [1; 16], networks, read_only, root_squash, privileged_ports, numbering }
}

/// The file handle of an inode.
pub fn handle(inode: InodeId) -> Vec<u8> {
    export().handle(Object::Live(inode))
}

/// Answers the calls of one connection in order, and passes each reply on with the transaction id of its call.
pub async fn serve(files: Rc<Core>, mut input: &[u8], mut reply: impl FnMut(u32, &[u8])) {
    let state = Rc::new(State::new(files, None, crate::PORT_DEFAULT));
    state.exports.borrow_mut().insert(export().id, Rc::new(export()));
    let (peer, _callbacks) = crate::link::Peer::new(([127, 0, 0, 1], 700).into());
    while let Ok(record) = connection::read_record(&mut input, || procedures::IO_SIZE_MAX as usize).await {
        if let Some(xid) = rpc::xid(&record) {
            reply(xid, &Rc::clone(&state).answer(&peer, xid, record).await);
        } else {
            state.v4.callback_answered(&peer, &record);
        }
    }
}
