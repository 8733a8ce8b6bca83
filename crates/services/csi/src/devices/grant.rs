//! The right of a node to a volume. The volume is opened again only if it has stayed published to the node throughout.

use super::journal::Journal;
use crate::{Error, Result, publication};
use cairn_access::{Guard, Stage};
use cairn_attach::{History, OpenOptions, Session, Sharing, Volume};
use cairn_service::{Backoff, Duty};
use cairn_types::{ClientId, VolumeId};
use cairn_wire::mds::MdsError;
use cairn_wire::mds::layers::ChainOf;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tonic::Code;

const WATCH_PERIOD: Duration = Duration::from_millis(200);

pub(super) struct Grant {
    pub(super) session: Session,
    pub(super) node: String,
    pub(super) journal: Rc<Journal>,
    /// The session that this process last entered in the publication.
    pub(super) entered: Cell<Option<ClientId>>,
}

impl Grant {
    /// With `is_resumed`, the volume goes on where the previous service had it.
    pub(super) async fn open(self: &Rc<Self>, is_resumed: bool) -> Result<Volume> {
        let saved = self.journal.get().clone();
        if saved.multi_writer {
            self.check(Stage::After).await?;
        }
        let options = OpenOptions {
            name: format!("volume {}", saved.volume),
            of: ChainOf::Volume(VolumeId(saved.id)),
            read_only: saved.read_only,
            sharing: if saved.multi_writer { Sharing::Shared } else { Sharing::Exclusive },
            waits_for_space: true,
            history: is_resumed.then_some(History::of(saved.baseline)),
            guard: Some(self.guard()),
            save_unflushed: None,
        };
        Ok(Volume::open(&self.session, options).await?)
    }

    /// Stores what tells the next service whether anybody else has written.
    pub(super) fn save_baseline(&self, volume: &Volume) -> Result<()> {
        let baseline = volume.history().baseline;
        let is_saved = self.journal.get().baseline == baseline;
        if is_saved { Ok(()) } else { self.journal.update(|saved| saved.baseline = baseline) }
    }

    /// Keeps the journal and the publication up to date until the volume is lost for good, and returns why.
    pub(super) async fn watch(&self, volume: &Volume) -> Error {
        let duty = Duty::new("csi-watch", "could not keep the state of a volume current", Backoff::fixed(WATCH_PERIOD));
        let subject = format!("volume {}", self.journal.get().volume);
        let multi_writer = self.journal.get().multi_writer;
        loop {
            if let Ok(error) = tokio::time::timeout(WATCH_PERIOD, volume.failed()).await {
                return error.into();
            }
            if !multi_writer {
                // A failure is made up for in the next round.
                duty.note(&subject, &self.save_baseline(volume));
                continue;
            }
            if let Some(session) = self.session.site.local.client.revoked() {
                return MdsError::SessionRevoked(session).into();
            }
            let entered = if self.is_entered() { Ok(()) } else { self.check(Stage::After).await };
            match entered {
                Err(error) if !error.may_pass() => return error,
                outcome => duty.note(&subject, &outcome),
            }
        }
    }

    async fn check(&self, stage: Stage) -> Result<()> {
        let store = &self.session.site.store;
        let saved = self.journal.get().clone();
        let earlier: Vec<ClientId> = saved.sessions.iter().copied().map(ClientId).collect();
        // This comes first, so that a node that has lost the volume does not ask its successor for the lease.
        if stage == Stage::Before || self.is_entered() {
            return publication::access(store, &saved.volume, &self.node, &earlier).await.map(drop);
        }
        let ended = || Error::new(Code::Unavailable, "the session ended while it opened the volume");
        let session = self.session.site.local.client.session().ok_or_else(ended)?;
        // The entry may succeed without an answer.
        if !earlier.contains(&session) {
            self.journal.update(|saved| saved.sessions.push(session.0))?;
        }
        publication::enter(store, &saved.volume, &self.node, saved.read_only, session, &earlier).await?;
        self.journal.update(|saved| saved.sessions = vec![session.0])?;
        self.entered.set(Some(session));
        Ok(())
    }

    /// True when the publication has the present session.
    fn is_entered(&self) -> bool {
        self.entered.get().is_some_and(|entered| self.session.site.local.client.session() == Some(entered))
    }

    fn guard(self: &Rc<Self>) -> Guard {
        let grant = Rc::clone(self);
        Rc::new(move |stage| {
            let grant = Rc::clone(&grant);
            Box::pin(async move {
                grant.check(stage).await.map_err(|error| {
                    if error.may_pass() {
                        cairn_export::Error::Failed(error.to_string()).into()
                    } else {
                        cairn_admin::Error::Forbidden(error.to_string())
                    }
                })
            })
        })
    }
}
