//! Queues a mirror's catch-up for the shared link to its secondary, and publishes its progress.

use super::{CHECK_EVERY, RETRY_PAUSE, Session, TICK};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::sleep;
use cairn_mirror::Standing;
use cairn_peer::mirror::records::Progress;
use cairn_peer::net::meter::Meter;
use cairn_service::Batch;
use cairn_service::operation::Result;
use std::rc::Rc;

impl Session {
    pub(super) async fn take_turns(self: &Rc<Self>) {
        let mut said = String::new();
        loop {
            match self.take_turn().await {
                Ok(()) => said.clear(),
                Err(error) => {
                    if std::mem::replace(&mut said, error.to_string()) != said {
                        tracing::warn!("volume {}: it cannot ask for its turn on the link: {said}", self.pair.name);
                    }
                    sleep(RETRY_PAUSE).await;
                }
            }
            sleep(TICK).await;
        }
    }

    async fn take_turn(self: &Rc<Self>) -> Result<()> {
        let wants_turn = || self.core.borrow().wants_turn();
        if wants_turn() {
            let share = self.place.ask().await?;
            self.is_queued.set(share.rate.is_none());
            self.apply(|core, now| core.set_turn(now, share.rate));
            let next = monotonic() + share.pause;
            while wants_turn() && monotonic() + TICK < next {
                sleep(TICK).await;
            }
        } else if self.place.is_listed() {
            self.is_queued.set(false);
            self.apply(|core, now| core.set_turn(now, None));
            self.place.leave().await?;
        }
        Ok(())
    }

    /// The client may outlive this holder, and so would its place in the queue.
    pub(super) async fn leave_link(self: Rc<Self>) {
        while self.place.leave().await.is_err_and(|error| error.is_unavailable()) {
            sleep(CHECK_EVERY).await;
        }
    }

    pub(super) async fn report_progress(&self) {
        // With the bytes that were copied before the running transfer.
        let mut reported = None;
        let mut meter = None::<(Meter, u64)>;
        loop {
            let progress = {
                let core = self.core.borrow();
                meter =
                    core.wants_turn().then(|| meter.take().unwrap_or_else(|| (Meter::default(), core.copied_size())));
                let transfer = meter.as_mut().map(|(meter, before)| {
                    meter.note(monotonic(), core.copied_size() - *before, core.remaining_size())
                });
                Progress {
                    is_linked: core.is_linked(),
                    is_in_sync: core.is_in_sync(),
                    is_blocked: core.standing() == Standing::Leaving,
                    pending_bytes: core.pending_size(),
                    copied_bytes: core.copied_size(),
                    error: self.error.borrow().clone(),
                    is_stuck: core.is_stuck(monotonic()),
                    is_queued: self.is_queued.get(),
                    transfer,
                }
            };
            let batch = Batch::new().expect(&self.keys.holder, self.term).put_ephemeral(&self.keys.progress, &progress);
            if reported.as_ref() != Some(&progress) && self.site.store.commit(batch).await.is_ok() {
                reported = Some(progress);
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}
