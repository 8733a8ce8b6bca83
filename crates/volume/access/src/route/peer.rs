//! A volume of a peer, attached over a link. When the link fails, its lease is lost.

use super::Opened;
use crate::attachment::completion;
use crate::{Baseline, Site};
use cairn_env::Buf;
use cairn_env::block::{BlockDone, BlockError, BlockOp};
use cairn_env_real::event_loop::{self, Expected};
use cairn_env_real::runtime::Tasks;
use cairn_forward::message::Action;
use cairn_forward::peer::{Ask, Control, Tell};
use cairn_peer::net::heartbeat;
use cairn_peer::net::link::{LIMITS, Link, PAYLOAD_MAX, Reader};
use cairn_peer::net::message::{Reply, Request};
use cairn_service::operation::{Error, Result};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::{Notify, mpsc};

type Frame = ((u64, Ask), Vec<Buf>, ());

#[derive(Default)]
pub(crate) struct State {
    pub size: Cell<u64>,
    pub is_recalled: Cell<bool>,
    /// A heartbeat has arrived that answers no request.
    pub has_progressed: Cell<bool>,
    /// Notified on a lease recall and on a resize.
    pub news: Notify,
    pending: RefCell<BTreeMap<u64, (Ask, BlockDone, Expected)>>,
    last_id: Cell<u64>,
    is_lost: Cell<bool>,
    is_detached: Cell<bool>,
    lost_hook: RefCell<Option<Box<dyn FnOnce()>>>,
}

/// Dropping it closes the link.
pub(crate) struct Remote {
    pub state: Rc<State>,
    outbox: mpsc::UnboundedSender<Frame>,
    tasks: Tasks,
}

impl Remote {
    pub(crate) async fn attach(
        site: &Site,
        peer: &str,
        global_id: String,
        read_only: bool,
        shares: bool,
        resumes: Option<Baseline>,
    ) -> Result<Opened<Self>> {
        let peer = site.peer(peer).await?;
        let mut link = site.connect(&peer).await?;
        let reply = link.call(&Request::Attach { global_id, read_only, resumes, shares }).await?;
        let (size, baseline, is_continuous) = match reply {
            Reply::Shared { size } => (size, None, false),
            Reply::Attached { size, baseline, is_continuous } => (size, baseline, is_continuous),
            _ => return Err(Error::Invalid("the other cluster gave an unexpected answer".to_owned())),
        };
        let mut route = Self::over(link, peer.name, size);
        let outbox = route.outbox.clone();
        let header = (heartbeat::ID, Ask::Mirror(Control::Heartbeat));
        route.tasks.spawn(heartbeat::beat(move || outbox.send((header, Vec::new(), ())).is_ok()));
        Ok(Opened { route, baseline, is_continuous })
    }

    /// Calls `hook` when the link fails, before any operation fails for it.
    pub(crate) fn on_lost(&self, hook: Box<dyn FnOnce()>) {
        if self.state.is_lost.get() { hook() } else { drop(self.state.lost_hook.replace(Some(hook))) }
    }

    /// Uses a link on which the cluster `peer` now takes block operations.
    pub(crate) fn over(link: Link, peer: String, size: u64) -> Self {
        let state = Rc::new(State { size: Cell::new(size), ..State::default() });
        let (outbox, queued) = mpsc::unbounded_channel();
        let mut task = Tasks::default();
        let shared = Rc::clone(&state);
        task.spawn(async move {
            let Link { reader, mut writer, .. } = link;
            let ended = tokio::select! {
                biased;
                ended = read(reader, &shared) => ended,
                ended = writer.send_all(queued) => ended,
            };
            shared.is_lost.set(true);
            if let (Err(error), false) = (ended, shared.is_detached.get()) {
                tracing::warn!("a volume of cluster {peer} is no longer attached: {error}");
                if let Some(hook) = shared.lost_hook.take() {
                    hook();
                }
            }
            shared.pending.take().into_values().for_each(|(_, done, _)| done(Err(BlockError::Fenced)));
        });
        Self { state, outbox, tasks: task }
    }

    pub(crate) fn send(&self, ask: Ask, payload: Vec<Buf>, done: BlockDone) {
        if self.state.is_lost.get() {
            return done(Err(BlockError::Fenced));
        }
        let id = self.state.last_id.replace(self.state.last_id.get() + 1);
        self.state.pending.borrow_mut().insert(id, (ask, done, event_loop::expect_answer()));
        let _ = self.outbox.send(((id, ask), payload, ()));
    }

    pub(crate) fn submit(&self, op: BlockOp, done: BlockDone) {
        let is_uneven = matches!(&op, BlockOp::CompareAndWrite { compare, data, .. } if compare.len() != data.len());
        if is_uneven || Action::Block(op.clone()).size() > PAYLOAD_MAX {
            return done(Err(BlockError::Other("the operation is too large or malformed for a link".to_owned())));
        }
        let (ask, payload) = Ask::of(op);
        self.send(ask, payload, done);
    }

    /// Returns when the peer has flushed and closed the volume.
    pub(crate) async fn detach(&self) -> Result<(), BlockError> {
        self.state.is_detached.set(true);
        completion(|done| self.send(Ask::Detach, Vec::new(), done)).await.map(drop)
    }
}

async fn read(mut reader: Reader, state: &State) -> Result<()> {
    loop {
        match reader.read(LIMITS).await? {
            (Tell::Answer(heartbeat::ID, _), _) => {
                reader.expect_heartbeats();
                state.has_progressed.set(true);
                continue;
            }
            (Tell::Answer(id, outcome), data) => {
                let asked = state.pending.borrow_mut().remove(&id);
                if let Some((ask, done, _)) = asked {
                    done(outcome.into_result(ask, data));
                }
                continue;
            }
            (Tell::Recall, _) => state.is_recalled.set(true),
            (Tell::Resized(size), _) => state.size.set(size),
        }
        state.news.notify_one();
    }
}
