//! The right of a node to a volume. The volume is opened again only if it has stayed published to the node throughout.

use super::journal::Journal;
use crate::{Error, Result, publication};
use cairn_access::{Guard, Site, Stage};
use cairn_types::ClientId;
use std::cell::Cell;
use std::rc::Rc;
use tonic::Code;

pub(super) struct Grant {
    pub(super) site: Site,
    pub(super) node: String,
    pub(super) journal: Rc<Journal>,
    /// The session that this process last entered in the publication.
    pub(super) entered: Cell<Option<ClientId>>,
}

impl Grant {
    pub(super) async fn check(&self, stage: Stage) -> Result<()> {
        let store = &self.site.store;
        let saved = self.journal.get().clone();
        let earlier: Vec<ClientId> = saved.sessions.iter().copied().map(ClientId).collect();
        // This comes first, so that a node that has lost the volume does not ask its successor for the lease.
        if stage == Stage::Before || self.is_entered() {
            return publication::access(store, &saved.volume, &self.node, &earlier).await.map(drop);
        }
        let ended = || Error::new(Code::Unavailable, "the session ended while it opened the volume");
        let session = self.site.local.client.session().ok_or_else(ended)?;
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
    pub(super) fn is_entered(&self) -> bool {
        self.entered.get().is_some_and(|entered| self.site.local.client.session() == Some(entered))
    }

    pub(super) fn guard(self: &Rc<Self>) -> Guard {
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
