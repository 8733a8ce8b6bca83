//! Accepted links: who is at the other end, how much it has outstanding, and which link of a session is the newest.
//!
//! Bounds: a peer may have [`LINK_WINDOW`] requests outstanding on one link and is cut
//! off when it sends more, so all that can wait here is `links * LINK_WINDOW` requests of at most 1 MiB. The shell
//! bounds the number of links.

use crate::core::CHECKED_MAX;
use crate::passes::{self, LinkPasses};
use cairn_env::Bufs;
use cairn_stdx::FixedMap;
use cairn_types::{BLOCK_SIZE, NodeId};
use cairn_wire::cs::{CsError, CsReply, CsRequest};
use cairn_wire::data::{DATA_BLOCKS_MAX, DataReply, DataStatus, FLAG_CATCHING_UP, LINK_WINDOW};
use cairn_wire::pass::{HostKey, PassKey, PassNotice, PassRules};
use cairn_wire::{Effects, Frame, FrameKind, LinkId, NetEffect};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Unsent bytes at which a link is closed: above the answers to a whole window of reads.
pub const OUTPUT_MAX: usize = LINK_WINDOW * (DATA_BLOCKS_MAX as usize * (BLOCK_SIZE + 32) + 4096);
const _: () = assert!(OUTPUT_MAX >= cairn_wire::flow::OUTPUT_MAX);

/// Most sessions whose newest link is remembered; sessions without a link go first.
pub const SESSIONS_MAX: usize = 4096;

/// Frames that may wait on one link while the store opens and the metadata servers have not admitted it.
const EARLY_MAX: usize = LINK_WINDOW;

#[derive(Debug)]
struct Link {
    peer: NodeId,
    /// Requests not answered yet.
    outstanding: usize,
    /// The session named in the link's hello.
    session: Option<SessionId>,
    /// Present if the peer is a limited host.
    passes: Option<Box<LinkPasses>>,
}

/// The sessions of each limited host are kept apart, or it could close the links of others.
type SessionId = (u64, Option<HostKey>);

/// Where the reply to a request goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Caller {
    pub link: LinkId,
    pub id: u64,
}

#[derive(Debug)]
struct Session {
    generation: u64,
    link: Option<LinkId>,
    /// Order of hellos, to forget the oldest.
    stamp: u64,
}

#[derive(Default)]
pub(crate) struct Links {
    links: FixedMap<u64, Link>,
    sessions: BTreeMap<SessionId, Session>,
    pass_rules: Option<PassRules>,
    /// A deposed leader may still send one of them, which an expelled host knows.
    replaced_keys: Vec<PassKey>,
    stamp: u64,
    /// Frames that arrived before the server was ready to serve.
    early: BTreeMap<LinkId, VecDeque<Frame>>,
    /// Data replies then carry [`FLAG_CATCHING_UP`].
    pub is_catching_up: bool,
}

/// Numbers the links that this server opens, from 1.
#[derive(Default)]
pub(crate) struct LinkIds {
    last: u64,
}

impl LinkIds {
    pub(crate) fn allocate(&mut self) -> LinkId {
        self.last += 1;
        LinkId(self.last)
    }
}

#[derive(PartialEq, Eq, Debug)]
enum Hello {
    /// The link is accepted. An older link of the session must be closed.
    Newest { superseded: Option<LinkId> },
    /// A newer link of this session exists.
    Stale,
}

impl Links {
    pub(crate) fn up(&mut self, link: LinkId, peer: NodeId) {
        self.links.insert(link.0, Link { peer, outstanding: 0, session: None, passes: None });
    }

    /// The peer of a link that has just come up is a limited host.
    pub(crate) fn limit(&mut self, link: LinkId, host: HostKey, boot: u64, out: &mut Effects) {
        let Some(state) = self.get_mut(link).filter(|state| matches!(state.peer, NodeId::Client(_))) else {
            return self.close(link, "a limited host claims to be a server", out);
        };
        state.passes = Some(Box::new(LinkPasses::new(host, boot)));
        passes::notify(link, PassNotice::Required, out);
    }

    /// What the peer has shown, if it is a limited host.
    #[inline]
    pub(crate) fn passes(&mut self, link: LinkId) -> Option<&mut LinkPasses> {
        self.get_mut(link)?.passes.as_deref_mut()
    }

    pub(crate) fn pass_rules(&self) -> Option<&PassRules> {
        self.pass_rules.as_ref()
    }

    /// Takes the rules that another chunk server relays. Only the leader can make the generations go back.
    pub(crate) fn answer_relayed_rules(&mut self, caller: Caller, rules: PassRules, out: &mut Effects) {
        let is_newer = self.pass_rules.as_ref().is_none_or(|own| own.generation < rules.generation);
        let has_key = self.pass_rules.as_ref().is_some_and(|own| own.key == rules.key);
        if !self.is_from_server(caller) || !(is_newer || has_key) {
            return self.answer_call(caller, Err(CsError::Invalid("these rules cannot be taken".to_owned())), out);
        }
        self.set_pass_rules(rules, out);
        self.answer_call(caller, Ok(CsReply::Done), out);
    }

    pub(crate) fn present(&mut self, link: LinkId, pass: &cairn_wire::pass::Pass, out: &mut Effects) {
        let passes = self.links.get_mut(&link.0).and_then(|state| state.passes.as_mut());
        if !passes.zip(self.pass_rules.as_ref()).is_some_and(|(passes, rules)| passes.accept(rules, pass)) {
            self.close_outdated(link, out);
        }
    }

    /// Closes the links that rely on a pass which has ended. Their queued requests are dropped.
    pub(crate) fn set_pass_rules(&mut self, rules: PassRules, out: &mut Effects) {
        // After a recovery the key is new, and the generations have gone back.
        let is_new_key = self.pass_rules.as_ref().is_some_and(|old| old.key != rules.key);
        // A leader that was cut off may not know of its successor yet.
        if !is_new_key && self.pass_rules.as_ref().is_some_and(|old| old.generation > rules.generation) {
            return;
        }
        if self.replaced_keys.contains(&rules.key) {
            return;
        }
        let replaced = self.pass_rules.as_ref().filter(|old| is_new_key && old.generation < rules.generation);
        self.replaced_keys.extend(replaced.map(|old| old.key));
        let is_outdated =
            |state: &Link| state.passes.as_ref().is_some_and(|passes| is_new_key || passes.is_outdated(&rules));
        let outdated: BTreeSet<u64> =
            self.links.iter().filter(|(_, state)| is_outdated(state)).map(|(link, _)| *link).collect();
        for link in outdated {
            self.close_outdated(LinkId(link), out);
        }
        self.pass_rules = Some(rules);
    }

    fn close_outdated(&mut self, link: LinkId, out: &mut Effects) {
        passes::notify(link, PassNotice::Outdated, out);
        self.close(link, "a pass of its host is not valid", out);
    }

    /// The current link of each client that has said hello.
    pub(crate) fn of_clients(&self) -> impl Iterator<Item = LinkId> {
        let is_client =
            |link: &LinkId| self.links.get(&link.0).is_some_and(|state| matches!(state.peer, NodeId::Client(_)));
        self.sessions.values().filter_map(|session| session.link).filter(is_client)
    }

    /// Forgets a link; requests still queued from it find it gone and do nothing.
    pub(crate) fn down(&mut self, link: LinkId) {
        self.early.remove(&link);
        let Some(gone) = self.links.remove(&link.0) else { return };
        if let Some(session) = gone.session.and_then(|session| self.sessions.get_mut(&session))
            && session.link == Some(link)
        {
            session.link = None;
        }
    }

    fn get(&self, link: LinkId) -> Option<&Link> {
        self.links.get(&link.0)
    }

    fn get_mut(&mut self, link: LinkId) -> Option<&mut Link> {
        self.links.get_mut(&link.0)
    }

    pub(crate) fn is_up(&self, link: LinkId) -> bool {
        self.links.contains_key(&link.0)
    }

    /// Takes one request off the link's count; false when the link is gone and no answer can be sent.
    fn answered(&mut self, link: LinkId) -> bool {
        let Some(link) = self.links.get_mut(&link.0) else { return false };
        assert!(link.outstanding > 0, "each request is answered once");
        assert!(link.outstanding <= LINK_WINDOW, "a link beyond its window is closed");
        link.outstanding -= 1;
        true
    }

    /// Registers the link with its session, unless the session has a newer one.
    fn hello(&mut self, link: LinkId, session: u64, generation: u64) -> Hello {
        let host = self.get(link).and_then(|state| Some(state.passes.as_ref()?.host()));
        let session = (session, host.filter(|_| !cairn_stdx::planted!("cs_hello_ignores_key")));
        self.stamp += 1;
        let stamp = self.stamp;
        let known = self.sessions.get(&session).map(|known| (known.generation, known.link));
        if let Some((known, holder)) = known
            && (generation < known || (generation == known && holder != Some(link)))
        {
            return Hello::Stale;
        }
        let superseded = known.and_then(|(_, holder)| holder).filter(|holder| *holder != link);
        self.sessions.insert(session, Session { generation, link: Some(link), stamp });
        if let Some(link) = self.links.get_mut(&link.0) {
            link.session = Some(session);
        }
        if self.sessions.len() > SESSIONS_MAX {
            let oldest = self.sessions.iter().filter(|(_, s)| s.link.is_none()).min_by_key(|(_, s)| s.stamp);
            if let Some(oldest) = oldest.map(|(id, _)| *id) {
                self.sessions.remove(&oldest);
            }
        }
        Hello::Newest { superseded }
    }

    /// Keeps a frame until the server is ready to serve.
    pub(crate) fn hold(&mut self, link: LinkId, frame: Frame, out: &mut Effects) {
        let queue = self.early.entry(link).or_default();
        queue.push_back(frame);
        assert!(queue.len() <= EARLY_MAX + 1, "a link with too many early frames was not closed");
        if queue.len() > EARLY_MAX {
            self.close(link, "more requests than its window while this server starts", out);
        }
    }

    pub(crate) fn has_held_frames(&self) -> bool {
        !self.early.is_empty()
    }

    pub(crate) fn take_held_frames(&mut self) -> BTreeMap<LinkId, VecDeque<Frame>> {
        std::mem::take(&mut self.early)
    }

    pub(crate) fn check(&self) {
        for link in self.links.values().take(CHECKED_MAX) {
            assert!(link.outstanding <= LINK_WINDOW, "the link from {:?} exceeds its window", link.peer);
        }
        for link in self.early.keys().take(CHECKED_MAX) {
            assert!(self.is_up(*link), "frames of the closed {link:?} are held");
        }
    }

    /// Counts a request against its link's window; false when the link had to be closed.
    pub(crate) fn admit(&mut self, caller: Caller, out: &mut Effects) -> bool {
        let Some(link) = self.get_mut(caller.link) else { return false };
        let is_identified = link.session.is_some() || matches!(link.peer, cairn_types::NodeId::Cs(_));
        link.outstanding += 1;
        let outstanding = link.outstanding;
        if !is_identified {
            self.close(caller.link, "a request before the hello of its session", out);
            return false;
        }
        if outstanding > LINK_WINDOW {
            self.close(caller.link, "more requests outstanding than its window", out);
            return false;
        }
        true
    }

    pub(crate) fn close(&mut self, link: LinkId, reason: &str, out: &mut Effects) {
        if let Some(gone) = self.get(link) {
            out.log.push(format!("closing the link from {:?}: {reason}", gone.peer));
        }
        self.down(link);
        out.net.push(NetEffect::Close { link });
    }

    /// Answers a probe or ping. It tests only the network, so it waits neither for the store nor for admission.
    pub(crate) fn echo(&mut self, link: LinkId, frame: &Frame, out: &mut Effects) {
        let Ok(CsRequest::Echo { padding }) = cairn_wire::decode("echo", &frame.prefix) else {
            return self.close(link, "a frame with the id of an echo is something else", out);
        };
        let reply = Ok::<_, CsError>(CsReply::Echo { padding });
        out.send(link, FrameKind::CsReply, frame.id, cairn_wire::encode(&reply));
    }

    pub(crate) fn is_from_server(&self, caller: Caller) -> bool {
        self.get(caller.link).is_some_and(|link| matches!(link.peer, NodeId::Cs(_)))
    }

    pub(crate) fn answer_hello(
        &mut self,
        caller: Caller,
        session: u64,
        generation: u64,
        welcome: CsReply,
        out: &mut Effects,
    ) {
        // Only the last session of a link could ever be forgotten.
        if self.get(caller.link).is_none_or(|link| link.session.is_some_and(|(first, _)| first != session)) {
            return self.close(caller.link, "a second hello names another session", out);
        }
        let reply = match self.hello(caller.link, session, generation) {
            Hello::Newest { superseded } => {
                if let Some(old) = superseded {
                    self.close(old, "a later link of its session took over", out);
                }
                Ok(welcome)
            }
            Hello::Stale => Err(CsError::Superseded),
        };
        let stale = reply.is_err();
        out.send(caller.link, FrameKind::CsReply, caller.id, cairn_wire::encode(&reply));
        if stale {
            self.close(caller.link, "a later link of its session exists", out);
        }
    }

    pub(crate) fn answer_call(&mut self, caller: Caller, reply: Result<CsReply, CsError>, out: &mut Effects) {
        if self.answered(caller.link) {
            out.send(caller.link, FrameKind::CsReply, caller.id, cairn_wire::encode(&reply));
        }
    }

    /// Sends an error without a volume's epoch and durable mark.
    pub(crate) fn refuse(&mut self, caller: Caller, status: DataStatus, detail: u64, out: &mut Effects) {
        self.reply(caller, DataReply { detail, ..DataReply::of(status) }, Bufs::new(), out);
    }

    pub(crate) fn reply(&mut self, caller: Caller, mut reply: DataReply, payload: Bufs, out: &mut Effects) {
        if !self.answered(caller.link) {
            return;
        }
        if let Some(rules) = &self.pass_rules
            && reply.status == DataStatus::Ok
            && let Some(passes) = self.links.get_mut(&caller.link.0).and_then(|state| state.passes.as_mut())
            && let Some(receipt) = passes.receipt(rules, reply.detail)
        {
            passes::notify(caller.link, receipt, out);
        }
        if self.is_catching_up {
            reply.flags |= FLAG_CATCHING_UP;
        }
        let prefix = reply.encode();
        out.net.push(NetEffect::Send { link: caller.link, kind: FrameKind::DataReply, id: caller.id, prefix, payload });
    }

    pub(crate) fn refuse_fence(&mut self, caller: Option<Caller>, error: CsError, out: &mut Effects) {
        if let Some(caller) = caller {
            self.answer_call(caller, Err(error), out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::ClientId;

    #[test]
    fn a_newer_link_ends_the_older_and_never_the_other_way_round() {
        let mut links = Links::default();
        let [a, b, c] = [1, 2, 3].map(|n| LinkId(LinkId::ACCEPTED | n));
        for link in [a, b, c] {
            links.up(link, NodeId::Client(ClientId(2049)));
        }
        assert_eq!(links.hello(a, 9, 1), Hello::Newest { superseded: None });
        assert_eq!(links.hello(a, 9, 1), Hello::Newest { superseded: None });
        assert_eq!(links.hello(b, 9, 2), Hello::Newest { superseded: Some(a) });
        assert_eq!(links.hello(c, 9, 1), Hello::Stale);
        links.down(b);
        assert_eq!(links.hello(c, 9, 2), Hello::Stale, "the generation outlives its link");
        assert_eq!(links.hello(c, 9, 3), Hello::Newest { superseded: None });
    }

    #[test]
    fn a_link_has_one_session() {
        let mut links = Links::default();
        let link = LinkId(LinkId::ACCEPTED);
        links.up(link, NodeId::Client(ClientId(0)));
        for session in 0..3 {
            links.answer_hello(Caller { link, id: 0 }, session, 1, CsReply::Done, &mut Effects::default());
        }
        assert!(!links.is_up(link));
        assert_eq!(links.sessions.len(), 1);
    }

    #[test]
    fn a_replaced_key_does_not_return_but_that_of_a_recovery_is_taken() {
        let mut links = Links::default();
        for (key, generation, expected) in [(1, 5, 1), (2, 6, 2), (1, 5, 2), (3, 1, 3)] {
            let rules = PassRules { key: PassKey([key; 32]), generation, floor: 0, host_floors: Vec::new() };
            links.set_pass_rules(rules, &mut Effects::default());
            assert_eq!(links.pass_rules().unwrap().key.0, [expected; 32]);
        }
    }

    #[test]
    fn sessions_are_bounded() {
        let mut links = Links::default();
        for n in 0..2 * SESSIONS_MAX as u64 {
            let link = LinkId(LinkId::ACCEPTED | n);
            links.up(link, NodeId::Client(ClientId(n)));
            links.hello(link, n, 1);
            links.down(link);
        }
        assert!(links.sessions.len() <= SESSIONS_MAX && links.links.is_empty());
    }
}
