//! The state of a served attachment on the host, and its record in the cluster, by which it is fenced.

use crate::claim::StoredClaim;
use crate::worker::{RETRY_PAUSE, Worker};
use crate::{History, OpenOptions, Sharing, Volume};
use cairn_access::Guard;
use cairn_admin::{Error, Result};
use cairn_device::state::{Phase, Slot, State};
use cairn_records::attachments::{self, Attachment, AttachmentKind};
use cairn_service::Batch;
use cairn_types::ClientId;
use std::cell::{Cell, Ref, RefCell};
use std::io;
use std::rc::Rc;

pub(crate) struct Record {
    pub worker: Rc<Worker>,
    pub slot: Slot,
    state: RefCell<State>,
    key: String,
    fence_keys: [String; 2],
    /// What the cluster has, and the session with which that ends.
    published: RefCell<Option<(ClientId, Attachment)>>,
    /// It outlasts the session, so that the volume counts as in use while its server is down.
    claim: StoredClaim,
    has_ended: Cell<bool>,
    is_fenced: Cell<bool>,
    owns_files: Cell<bool>,
}

pub(crate) fn fenced() -> Error {
    Error::Forbidden("this host was fenced from the volume".to_owned())
}

impl Record {
    pub fn new(worker: &Rc<Worker>, state: State) -> Rc<Self> {
        let host = &worker.config.host;
        Rc::new(Self {
            worker: Rc::clone(worker),
            slot: host.slot(&state.id),
            key: attachments::key(&state.id, &host.identity.id),
            fence_keys: host.identity.fence_keys(&state.id),
            claim: StoredClaim::new(&worker.session.site.store, host.claim(&state).key(), None),
            has_ended: Cell::new(false),
            state: RefCell::new(state),
            published: RefCell::default(),
            is_fenced: Cell::new(false),
            owns_files: Cell::new(true),
        })
    }

    pub fn state(&self) -> Ref<'_, State> {
        self.state.borrow()
    }

    /// Changes the state and its file, or neither.
    pub fn update(&self, change: impl FnOnce(&mut State)) -> io::Result<()> {
        let mut state = self.state().clone();
        change(&mut state);
        if self.owns_files.get() {
            self.slot.write(&state)?;
        }
        self.state.replace(state);
        Ok(())
    }

    pub fn open_options(self: &Rc<Self>) -> OpenOptions {
        let state = self.state();
        let sharing = if state.migratable && state.kind == AttachmentKind::Vhost {
            Sharing::FollowsGuest
        } else if state.shared {
            Sharing::Shared
        } else if state.migratable {
            Sharing::Migratable
        } else {
            Sharing::Exclusive
        };
        let history = History { baseline: state.baseline, unflushed_since: state.unflushed_since, watch: state.watch };
        let record = Rc::clone(self);
        OpenOptions {
            name: state.name.clone(),
            of: state.chain_of(),
            read_only: state.read_only,
            sharing,
            waits_for_space: state.is_device(),
            history: (state.phase != Phase::Starting).then_some(history),
            guard: Some(self.guard()),
            save_unflushed: Some(Box::new(move |baseline| record.update(|state| state.unflushed_since = baseline))),
        }
    }

    /// Stores what tells the next server whether anybody else has written.
    pub fn save_baseline(&self, volume: &Volume) -> io::Result<()> {
        let History { baseline, watch, .. } = volume.history();
        if self.state().baseline == baseline && self.state().watch == watch {
            return Ok(());
        }
        self.update(|state| {
            state.baseline = baseline;
            state.watch = watch;
        })
    }

    /// No server follows this one, so [`Record::withdraw`] deletes the claim too.
    pub fn end(&self) {
        self.has_ended.set(true);
    }

    /// A close that ends after the run lock is released must not overwrite the state of a later attachment.
    pub fn leave_files(&self) {
        self.owns_files.set(false);
    }

    pub fn is_fenced(&self) -> bool {
        self.is_fenced.get()
    }

    fn session(&self) -> Option<ClientId> {
        self.worker.session.site.local.client.session()
    }

    fn describe(&self) -> Attachment {
        self.worker.config.host.describe(&self.state())
    }

    fn is_entered(&self) -> bool {
        self.published.borrow().as_ref().is_some_and(|(session, _)| Some(*session) == self.session())
    }

    async fn write(&self) -> Result<()> {
        let session = self.session();
        let record = self.describe();
        let unfenced = self.fence_keys.iter().fold(Batch::new(), |batch, key| batch.expect(key, 0));
        let batch = unfenced.put_ephemeral(&self.key, &record);
        let written = self.worker.session.site.store.commit(batch).await;
        if matches!(written, Err(cairn_service::Error::Conflict { .. })) {
            self.is_fenced.set(true);
            return Err(fenced());
        }
        written?;
        self.published.replace(session.map(|session| (session, record)));
        Ok(())
    }

    /// Succeeds only if the present session has the record, so that a fence waits for this host.
    pub async fn enter(&self) -> Result<()> {
        while !self.is_fenced() {
            if self.is_entered() {
                return Ok(());
            }
            self.write().await?;
        }
        Err(fenced())
    }

    fn guard(self: &Rc<Self>) -> Guard {
        let record = Rc::clone(self);
        Rc::new(move |_| {
            let record = Rc::clone(&record);
            Box::pin(async move { record.enter().await })
        })
    }

    /// Writes the record if it is out of date, or to verify a fence.
    pub async fn publish(&self) -> Result<()> {
        let claim = self.worker.config.host.claim(&self.state());
        if !self.has_ended.get() {
            self.claim.save(Some(claim)).await?;
        }
        let is_current = self.published.borrow().as_ref().is_some_and(|(_, record)| *record == self.describe());
        if is_current && self.is_entered() && !self.fence_keys.iter().any(|key| self.worker.has_seen_fence(key)) {
            return Ok(());
        }
        self.write().await
    }

    /// Keeps the record up to date once it was written. Returns when the attachment is fenced.
    pub async fn maintain(&self) {
        let mut is_failing = false;
        while !self.is_fenced() {
            self.worker.tick().await;
            if self.published.borrow().is_none() {
                continue;
            }
            match self.publish().await {
                Err(error) if !self.is_fenced() => {
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::warn!("{}: could not record the attachment: {error}", self.state().name);
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                _ => is_failing = false,
            }
        }
    }

    async fn delete(&self) -> Result<()> {
        if self.has_ended.get() {
            self.claim.delete().await?;
        }
        self.worker.session.site.store.commit(Batch::new().delete(&self.key)).await?;
        Ok(())
    }

    /// Deletes the record, which would otherwise last as long as the session.
    pub async fn withdraw(&self) {
        let site = &self.worker.session.site;
        while site.local.client.revoked().is_none() {
            let Err(error) = self.delete().await else { return };
            tracing::warn!("{}: could not record the detach: {error}", self.state().name);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
