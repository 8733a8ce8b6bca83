//! A volume of a peer, attached over a link. When the link fails, its lease is lost.

use super::protocol::{Ask, Tell};
use crate::net::link::{LIMITS, Link, PAYLOAD_MAX, Reader, Writer};
use crate::net::message::{Reply, Request, expect_reply};
use crate::site::Site;
use cairn_admin::Result;
use cairn_env::Buf;
use cairn_env::block::{BlockDone, BlockError, BlockOp};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

type Frame = ((u64, Ask), Vec<Buf>);

#[derive(Default)]
pub(super) struct State {
    pub size: Cell<u64>,
    pub is_recalled: Cell<bool>,
    /// Told of a recall and of a new size.
    pub news: Notify,
    pending: RefCell<BTreeMap<u64, (Ask, BlockDone)>>,
    last_id: Cell<u64>,
    is_lost: Cell<bool>,
    is_detached: Cell<bool>,
}

/// Dropping it closes the link.
pub(super) struct Remote {
    pub state: Rc<State>,
    outbox: mpsc::UnboundedSender<Frame>,
    _task: JoinSet<()>,
}

impl Remote {
    /// `lost` is called before any operation fails because of the link.
    pub(super) async fn attach(
        site: &Site,
        (peer, global_id): (&str, String),
        read_only: bool,
        lost: impl FnOnce() + 'static,
    ) -> Result<Self> {
        let peer = site.peer(peer).await?;
        let mut link = site.connect(&peer).await?;
        let reply = link.call(&Request::Attach { global_id, read_only }).await?;
        let size = expect_reply!(reply, Reply::Attached { size } => size)?;
        Ok(Self::over(link, peer.name, size, lost))
    }

    /// Uses a link on which the cluster `peer` now takes block operations.
    pub(super) fn over(link: Link, peer: String, size: u64, lost: impl FnOnce() + 'static) -> Self {
        let state = Rc::new(State { size: Cell::new(size), ..State::default() });
        let (outbox, queued) = mpsc::unbounded_channel();
        let (mut task, shared) = (JoinSet::new(), Rc::clone(&state));
        task.spawn_local(async move {
            let Link { reader, writer, .. } = link;
            let ended = tokio::select! {
                ended = read(reader, &shared) => ended,
                ended = write(writer, queued) => ended,
            };
            shared.is_lost.set(true);
            if let (Err(error), false) = (ended, shared.is_detached.get()) {
                tracing::warn!("a volume of cluster {peer} is no longer attached: {error}");
                lost();
            }
            shared.pending.take().into_values().for_each(|(_, done)| done(Err(BlockError::Fenced)));
        });
        Self { state, outbox, _task: task }
    }

    pub(super) fn send(&self, ask: Ask, payload: Vec<Buf>, done: BlockDone) {
        if self.state.is_lost.get() {
            return done(Err(BlockError::Fenced));
        }
        let id = self.state.last_id.replace(self.state.last_id.get() + 1);
        self.state.pending.borrow_mut().insert(id, (ask, done));
        let _ = self.outbox.send(((id, ask), payload));
    }

    pub(super) fn submit(&self, op: BlockOp, done: BlockDone) {
        let is_uneven = matches!(&op, BlockOp::CompareAndWrite { compare, data, .. } if compare.len() != data.len());
        let (ask, payload) = Ask::of(op);
        let size = if let Ask::Read { len, .. } = ask { len as usize } else { payload.iter().map(|it| it.len()).sum() };
        if is_uneven || size > PAYLOAD_MAX {
            return done(Err(BlockError::Other("the operation is too large or malformed for a link".to_owned())));
        }
        self.send(ask, payload, done);
    }

    /// Returns when the peer has flushed and closed the volume.
    pub(super) async fn detach(&self) -> Result<(), BlockError> {
        let (sender, answer) = tokio::sync::oneshot::channel();
        self.state.is_detached.set(true);
        self.send(Ask::Detach, Vec::new(), Box::new(move |result| drop(sender.send(result))));
        answer.await.unwrap_or(Err(BlockError::Fenced)).map(drop)
    }
}

async fn read(mut reader: Reader, state: &State) -> Result<()> {
    loop {
        match reader.read(LIMITS).await? {
            (Tell::Answer(id, outcome), data) => {
                let asked = state.pending.borrow_mut().remove(&id);
                if let Some((ask, done)) = asked {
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

async fn write(mut writer: Writer, mut queued: mpsc::UnboundedReceiver<Frame>) -> Result<()> {
    while let Some((header, payload)) = queued.recv().await {
        writer.write(&header, &payload).await?;
        if queued.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(())
}
