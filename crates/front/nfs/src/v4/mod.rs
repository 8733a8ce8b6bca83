//! NFS versions 4.1 (RFC 8881) and 4.2 (RFC 7862, 8275 and 8276). Design: `docs/design/nfs4.md`.
//!
//! [`state`] decides, [`ledger`] stores the locks in the cluster, and [`ops`] has the operations of a [`compound`].
//!
//! Invariants:
//! - N1: a lock is in the cluster before it is granted, and until it is released.
//! - N2: only the leader under a server's name changes that server's records, or else nobody leads.
//! - N3: a client's locks outlast its requests in progress.
//! - N4: a reclaim is granted only for bytes that the client's record has.

mod attributes;
mod callback;
mod compound;
mod kept_files;
mod ledger;
mod namespace;
mod opcode;
mod ops;
mod paths;
mod state;
mod status;
mod upkeep;
mod xdr;

pub(crate) use compound::answer;
pub(crate) use state::End;
pub(crate) use upkeep::Upkeep;

use crate::fence::Fence;
use crate::link::Peer;
use cairn_service::Store;
use cairn_vfs::core::Core;
use std::cell::RefCell;
use std::rc::Rc;

/// What version 4 adds to a server.
pub(crate) struct Service {
    registry: Rc<RefCell<state::Registry>>,
    ledger: ledger::Ledger,
    callbacks: RefCell<callback::Callbacks>,
    paths: RefCell<paths::Paths>,
    pub kept: kept_files::KeptFiles,
}

impl Service {
    /// Without a store, all state stays in memory.
    pub fn new(files: &Rc<Core>, fence: &Rc<Fence>, store: Option<Store>) -> Self {
        let registry = Rc::default();
        let ledger = ledger::Ledger::new(files, fence, store, &registry);
        let kept = kept_files::KeptFiles::new(files);
        Self { registry, ledger, callbacks: RefCell::default(), paths: RefCell::default(), kept }
    }

    pub fn callback_answered(&self, peer: &Peer, record: &[u8]) {
        self.callbacks.borrow_mut().answered(peer, record);
    }

    /// Lets a successor take over.
    pub fn resign(&self) {
        self.ledger.set_term(None);
    }
}
