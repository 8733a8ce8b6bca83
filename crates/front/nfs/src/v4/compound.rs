//! Runs the operations of one COMPOUND in order, until one fails (RFC 8881, section 16.2).

use super::namespace::{Namespace, Node, pseudo_handle};
use super::state::{Holder, Registry, Request, StateId};
use super::status::{Outcome, Status, require};
use super::xdr::Writer;
use super::{Service, opcode};
use crate::link::Peer;
use crate::procedures::Session;
use crate::rpc::{self, Call, Failure, Reader, User};
use crate::server::State;
use cairn_types::InodeId;
use cairn_wire::mds::{Attr, InodeKind};
use std::cell::RefMut;
use std::rc::Rc;

/// Room for most replies without data.
const REPLY_SIZE_USUAL: usize = 512;

/// The current or the saved file.
#[derive(Clone)]
pub(super) struct Current {
    pub node: Node,
    /// As read by this compound, since its last change.
    pub attr: Option<Attr>,
    pub state_id: StateId,
}

/// What SEQUENCE has found.
pub(super) enum Slot {
    None,
    Taken(Holder, Request),
    /// The compound has run before, with this reply if that was kept.
    Repeated(Option<Vec<u8>>),
}

pub(super) struct Compound<'a> {
    pub server: &'a State,
    pub service: &'a Service,
    pub peer: &'a Peer,
    pub user: User,
    pub minor: u32,
    pub arguments: Reader<'a>,
    pub out: Writer,
    /// The size of the request, its number of operations, and the index of the one that runs.
    pub size: usize,
    pub count: u32,
    pub index: u32,
    pub slot: Slot,
    /// The largest reply, and the status of an operation that exceeds it.
    pub reply_limit: (usize, Status),
    /// [`crate::fence::Fence::count`] when the session was checked.
    pub fences: u64,
    pub current: Option<Current>,
    pub saved: Option<Current>,
}

/// The record of the reply to a call of `size` bytes.
pub(crate) async fn answer(server: &State, peer: &Peer, xid: u32, size: usize, call: Call<'_>) -> Vec<u8> {
    let Call { user, mut arguments, .. } = call;
    let (Ok(tag), Ok(minor), Ok(count)) = (arguments.short_opaque(), arguments.u32(), arguments.u32()) else {
        return rpc::reply(xid, Err(Failure::Garbage));
    };
    let mut out = Writer(rpc::reply(xid, Ok(Vec::new())));
    out.0.reserve(REPLY_SIZE_USUAL);
    let start = out.gap();
    let count_gap = out.opaque(tag).gap();
    let mut compound = Compound {
        server,
        service: &server.v4,
        peer,
        user,
        minor,
        arguments,
        out,
        size,
        count,
        index: 0,
        slot: Slot::None,
        reply_limit: (usize::MAX, Status::REP_TOO_BIG),
        fences: server.fence.count(),
        current: None,
        saved: None,
    };
    let mut status = if matches!(minor, 1 | 2) { Status::OK } else { Status::MINOR_VERS_MISMATCH };
    while status == Status::OK && compound.index < count {
        status = compound.step().await;
        compound.index += 1;
    }
    let Compound { mut out, index, slot, .. } = compound;
    out.fill(start, status.0);
    out.fill(count_gap, index);
    match slot {
        Slot::Taken(holder, request) => server.v4.registry.borrow_mut().finish(holder, &request, &out.0[start..]),
        Slot::Repeated(Some(reply)) => return rpc::reply(xid, Ok(reply)),
        Slot::Repeated(None) | Slot::None => {}
    }
    out.into_record()
}

impl<'a> Compound<'a> {
    /// Runs the next operation, and writes its result.
    async fn step(&mut self) -> Status {
        let read = self.arguments.u32();
        let code = read.ok().filter(|code| opcode::is_legal(*code, self.minor)).unwrap_or(opcode::ILLEGAL);
        let gap = self.out.u32(code).gap();
        let losses = self.server.files.write_losses();
        let outcome = match read.and_then(|_| self.check_position(code)) {
            Ok(()) => self.run(code).await,
            refused => refused,
        };
        let status = match outcome {
            // The lease was lost during the operation. It can succeed under the next one.
            Err(Status::IO) if self.server.files.write_losses() != losses => Status::DELAY,
            Err(status) => status,
            Ok(()) if self.out.size() - 4 > self.reply_limit.0 => self.reply_limit.1,
            Ok(()) => Status::OK,
        };
        self.out.fill(gap, status.0);
        if !matches!(status, Status::OK | Status::DENIED) {
            self.out.0.truncate(gap + 4);
            if code == opcode::SETATTR {
                self.out.bitmap(0);
            }
        }
        status
    }

    fn check_position(&self, code: u32) -> Outcome {
        match code {
            opcode::ILLEGAL => Err(Status::OP_ILLEGAL),
            opcode::SEQUENCE => require(self.index == 0, Status::SEQUENCE_POS),
            _ if matches!(self.slot, Slot::Repeated(_)) => Err(Status::RETRY_UNCACHED_REP),
            _ if self.index > 0 && code != opcode::BIND_CONN_TO_SESSION => {
                require(self.fences == self.server.fence.count(), Status::DELAY)
            }
            _ if opcode::needs_no_session(code) => require(self.count == 1, Status::NOT_ONLY_OP),
            _ => Err(Status::OP_NOT_IN_SESSION),
        }
    }

    /// Bytes that the reply may still grow by.
    pub fn room(&self) -> usize {
        self.reply_limit.0.saturating_sub(self.out.size())
    }

    pub fn registry(&self) -> RefMut<'a, Registry> {
        self.service.registry.borrow_mut()
    }

    pub fn taken(&self) -> Outcome<(Holder, Request)> {
        if let Slot::Taken(holder, request) = self.slot {
            Ok((holder, request))
        } else {
            Err(Status::OP_NOT_IN_SESSION)
        }
    }

    pub fn holder(&self) -> Outcome<Holder> {
        Ok(self.taken()?.0)
    }

    pub fn namespace(&self) -> Namespace {
        Namespace::of(self.server, self.peer.address)
    }

    pub fn current(&self) -> Outcome<&Current> {
        self.current.as_ref().ok_or(Status::NOFILEHANDLE)
    }

    pub fn set_current(&mut self, node: Node, attr: Option<Attr>) {
        self.current = Some(Current { node, attr, state_id: StateId::INVALID });
    }

    /// Forgets the attributes that were read, because something changes.
    pub fn forget_attributes(&mut self) {
        self.current.iter_mut().chain(&mut self.saved).for_each(|file| file.attr = None);
    }

    /// Reads a state id from the arguments.
    pub fn state_id(&mut self) -> Outcome<StateId> {
        match self.arguments.state_id()? {
            StateId::CURRENT => Ok(self.current.as_ref().map_or(StateId::INVALID, |file| file.state_id)),
            id => Ok(id),
        }
    }

    /// Writes a state id, which later operations can refer to.
    pub fn return_state_id(&mut self, id: StateId) {
        if let Some(file) = &mut self.current {
            file.state_id = id;
        }
        self.out.state_id(id);
    }

    /// The caller in the export of a node, and its inode. None for a pseudo directory.
    pub fn enter(&self, node: &Node) -> Option<(Session<'a>, InodeId)> {
        let Node::Real(export, inode) = node else { return None };
        let mut session = Session::new(self.server, Rc::clone(export), &self.user);
        session.fences = self.fences;
        session.sees_kept_files = true;
        Some((session, *inode))
    }

    pub fn handle_of(&self, node: &Node) -> Vec<u8> {
        match node {
            Node::Pseudo(path) => pseudo_handle(path),
            Node::Real(export, inode) => Session::new(self.server, Rc::clone(export), &self.user).handle_bytes(*inode),
        }
    }

    pub async fn attr_of(&self, node: &Node) -> Outcome<Attr> {
        match node {
            Node::Pseudo(path) => Ok(self.namespace().pseudo_attr(path)),
            Node::Real(..) => {
                let (session, inode) = self.enter(node).expect("it is in an export");
                Ok(session.attr(inode).await?)
            }
        }
    }

    /// The attributes of the current file.
    pub async fn attr(&mut self) -> Outcome<Attr> {
        let attr = match self.current()? {
            Current { attr: Some(attr), .. } => return Ok(attr.clone()),
            Current { node, .. } => self.attr_of(node).await?,
        };
        if let Some(file) = &mut self.current {
            file.attr = Some(attr.clone());
        }
        Ok(attr)
    }

    /// The current inode, which need not exist any more.
    pub fn inode(&self) -> Outcome<InodeId> {
        if let Node::Real(_, inode) = self.current()?.node { Ok(inode) } else { Err(Status::ISDIR) }
    }

    /// The current file. A pseudo directory fails with `otherwise`.
    pub async fn object(&mut self, otherwise: Status) -> Outcome<(Session<'a>, Attr)> {
        let (session, _) = self.enter(&self.current()?.node).ok_or(otherwise)?;
        Ok((session, self.attr().await?))
    }

    /// The current file, which is about to change.
    pub async fn object_to_change(&mut self) -> Outcome<(Session<'a>, Attr)> {
        let (session, attr) = self.object(Status::ROFS).await?;
        require(!session.is_read_only(&attr), Status::ROFS)?;
        self.forget_attributes();
        Ok((session, attr))
    }
}

pub(super) fn require_regular(attr: &Attr) -> Outcome {
    match attr.kind {
        InodeKind::File => Ok(()),
        InodeKind::Directory => Err(Status::ISDIR),
        InodeKind::Symlink => Err(Status::SYMLINK),
        _ => Err(Status::WRONG_TYPE),
    }
}

pub(super) fn require_directory(attr: &Attr) -> Outcome {
    require(attr.kind != InodeKind::Symlink, Status::SYMLINK)?;
    require(attr.kind == InodeKind::Directory, Status::NOTDIR)
}
