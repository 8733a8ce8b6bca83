//! The calls of limited hosts, before anything else sees them. Design: `docs/design/projects.md`.
//!
//! Nothing is granted here, because this server's state may lag. The state machine checks a change by the key of
//! its session, and a read when it is answered.

use crate::calls::{ReplyTo, send_answer};
use crate::context::context;
use crate::core::MdsCore;
use crate::directory_leases::Access;
use cairn_stdx::planted;
use cairn_types::{ClientId, NodeId};
use cairn_wire::mds::network::NetworkRequest;
use cairn_wire::mds::projects::Right;
use cairn_wire::mds::services::ServiceRequest;
use cairn_wire::mds::small_files::SmallFileRequest;
use cairn_wire::mds::{Call, MdsError, MdsReply, MdsRequest};
use cairn_wire::pass::HostKey;
use cairn_wire::reach::RELAY_ID;
use cairn_wire::{Effects, Frame, FrameKind, LinkId};

impl MdsCore {
    /// Takes the announcement of a limited key, and any frame of such a host that is not a call.
    pub(crate) fn intercept_limited(&mut self, link: LinkId, frame: &Frame, effects: &mut Effects) -> bool {
        match HostKey::announced_by(frame) {
            Some(key) if matches!(self.calls.peer(link), Some(NodeId::Client(_))) => self.calls.limit(link, key),
            None if frame.kind == FrameKind::MdsCall || self.calls.limited_key(link).is_none() => return false,
            _ => {
                effects.log.push(format!("link {link:?} of a limited host acts as that of a server"));
                self.close(link, effects);
            }
        }
        true
    }

    /// Returns false for a call that was refused. Any other has the host's own session, or none.
    pub(crate) fn screen_limited(&mut self, reply_to: ReplyTo, call: &mut Call, effects: &mut Effects) -> bool {
        let Some(key) = self.calls.limited_key(reply_to.link) else { return true };
        let Err(refusal) = self.check_limited(key, call) else { return true };
        // Any answer to that request would mean that the relay works.
        if reply_to.id != RELAY_ID {
            self.calls.count_denial(reply_to.link, Some(&refusal));
            send_answer(reply_to, &Err(refusal), effects);
        }
        false
    }

    fn check_limited(&mut self, key: HostKey, call: &mut Call) -> Result<(), MdsError> {
        if let Some(refusal) = cairn_meta::refusal_for_limited_hosts(&call.request) {
            return Err(refusal);
        }
        if let MdsRequest::SessionContest { client, .. } = call.request
            && self.leading
            && !self.meta.view_of(key).may_contest(client)
        {
            return Err(MdsError::NotFound(format!("session {client}")));
        }
        if let MdsRequest::Network(NetworkRequest::Report(report)) = &mut call.request
            && self.leading
        {
            if !matches!(report.reporter, NodeId::Client(client) if self.meta.limited_key_of(client) == Some(key)) {
                return Err(MdsError::Refused("a limited host reports only on its own sessions".to_owned()));
            }
            report.waiting.take_if(|waiting| !self.meta.view_of(key).reads_data(waiting.volume));
        }
        // The leader acts on such a report before the state machine sees it.
        if matches!(call.request, MdsRequest::ReplicaFailed { .. }) && self.has_current_state() {
            self.meta.view_of(key).check(&call.request)?;
        }
        if let MdsRequest::SmallFile(SmallFileRequest::ReleaseLingering { inode, lease }) = call.request
            && !self.meta.view_of(key).reaches(inode, Right::Read)
        {
            call.request = MdsRequest::SmallFile(SmallFileRequest::Release { inode, lease });
        }
        if let MdsRequest::Service(ServiceRequest::Report { source, body }) = &mut call.request {
            crate::reports::confine(&self.meta.view_of(key), source, body)?;
        }
        if crate::plans::applies_to(&call.request) && self.leading {
            if !self.has_current_state() {
                return Err(MdsError::Unavailable("the new leader is catching up".to_owned()));
            }
            crate::plans::enforce(&self.meta, &self.meta.view_of(key), &mut call.request)?;
        }
        let opens = matches!(call.request, MdsRequest::SessionOpen { .. });
        if call.request.is_read() || opens {
            if opens || self.meta.limited_key_of(call.session) != Some(key) {
                call.session = ClientId(0);
            }
            return Ok(());
        }
        match self.meta.view_of(key).owns(call.session) {
            Some(true) => Ok(()),
            Some(false) if planted!("foreign_session_accepted") => Ok(()),
            _ if !self.leading => Err(context!(self).not_leader()),
            Some(false) => Err(self.meta.why_ended(call.session)),
            None => Err(MdsError::Unavailable("the session is not known yet".to_owned())),
        }
    }

    /// Keeps the call of a limited host from recalling the directory leases of foreign inodes.
    pub(crate) fn confine_access(&self, link: LinkId, call: &Call, access: &mut Access) -> Result<(), MdsError> {
        // A call that has waited for a lease may have outlasted its link.
        let key = self.calls.limited_key(link).or_else(|| self.meta.limited_key_of(call.session));
        let Some(key) = key.filter(|_| !access.reads.is_empty() || !access.writes.is_empty()) else { return Ok(()) };
        if !self.has_current_state() {
            return Err(MdsError::Unavailable("the new leader is catching up".to_owned()));
        }
        let view = self.meta.view_of(key);
        access.reads.retain(|inode| view.reaches(*inode, Right::Read));
        for (_, new) in &mut access.created {
            new.take_if(|inode| !view.reaches(*inode, Right::Use));
        }
        // A grant may be applied before this call, so what it changes cannot just be left out.
        let changed = Vec::from_iter(access.writes.iter().copied().chain(access.snapshot_of));
        view.refuse_change(&call.request, &changed).map_or(Ok(()), Err)
    }

    /// A leader that still replays earlier terms must not tell chunk servers of passes that have ended since.
    pub(crate) fn has_current_state(&self) -> bool {
        self.leading && self.applying.term() == self.consensus.status().term
    }

    /// Takes the other hosts out of an answer that comes from the leader's memory.
    pub(crate) fn trim_for_limited(&self, link: LinkId, mut reply: MdsReply) -> MdsReply {
        match &mut reply {
            _ if self.calls.limited_key(link).is_none() => {}
            MdsReply::Levels { members, .. } => members.retain(|member| !matches!(member.node, NodeId::Client(_))),
            MdsReply::Clocks(status) => status.wrong.clear(),
            _ => {}
        }
        reply
    }
}
