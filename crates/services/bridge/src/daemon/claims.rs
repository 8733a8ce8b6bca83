//! One piece of work at a time on each volume. An operator's work interrupts transfers, which resume later.

use crate::site::unavailable;
use cairn_admin::Result;
use cairn_types::VolumeId;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

#[derive(Default)]
struct Slot {
    lock: Arc<Mutex<()>>,
    /// Number of urgent callers that wait.
    urgent: watch::Sender<usize>,
}

#[derive(Default)]
pub(super) struct Claims(RefCell<BTreeMap<VolumeId, Rc<Slot>>>);

pub(super) struct Claim(Vec<(Rc<Slot>, OwnedMutexGuard<()>)>);

struct Urgent(Rc<Slot>);

impl Drop for Urgent {
    fn drop(&mut self) {
        self.0.urgent.send_modify(|count| *count -= 1);
    }
}

impl Claims {
    /// In the order of the ids, so that two claims cannot wait for each other.
    fn slots(&self, volumes: impl IntoIterator<Item = VolumeId>) -> Vec<Rc<Slot>> {
        let mut slots = self.0.borrow_mut();
        slots.retain(|_, slot| Rc::strong_count(slot) > 1);
        BTreeSet::from_iter(volumes).into_iter().map(|volume| Rc::clone(slots.entry(volume).or_default())).collect()
    }

    pub(super) async fn wait(&self, volumes: impl IntoIterator<Item = VolumeId>) -> Claim {
        let mut held = Vec::new();
        for slot in self.slots(volumes) {
            let guard = Arc::clone(&slot.lock).lock_owned().await;
            held.push((slot, guard));
        }
        Claim(held)
    }

    /// Interrupts the work that has these volumes, if that allows it, and waits for them.
    pub(super) async fn seize(&self, volumes: impl IntoIterator<Item = VolumeId>) -> Claim {
        let volumes = Vec::from_iter(volumes);
        let mark = |slot: Rc<Slot>| {
            slot.urgent.send_modify(|count| *count += 1);
            Urgent(slot)
        };
        let _marks: Vec<Urgent> = self.slots(volumes.iter().copied()).into_iter().map(mark).collect();
        self.wait(volumes).await
    }

    pub(super) fn try_take(&self, volume: VolumeId) -> Option<Claim> {
        let slot = self.slots([volume]).pop()?;
        let guard = Arc::clone(&slot.lock).try_lock_owned().ok()?;
        Some(Claim(vec![(slot, guard)]))
    }
}

impl Claim {
    /// True while somebody waits who has seized one of the volumes.
    pub(super) fn is_seized(&self) -> bool {
        self.0.iter().any(|(slot, _)| *slot.urgent.borrow() > 0)
    }

    /// Runs `work`, and drops it when somebody seizes one of the volumes.
    pub(super) async fn yielding<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let seized =
            self.0.iter().map(|(slot, _)| async move { drop(slot.urgent.subscribe().wait_for(|it| *it > 0).await) });
        tokio::select! {
            biased;
            _ = futures::future::select_all(seized.map(Box::pin)) => Err(unavailable("another operation interrupted it")),
            outcome = work => outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_urgent_claim_interrupts_work_on_any_of_its_volumes_and_no_other() {
        let claims = Claims::default();
        let first = claims.wait([VolumeId(1), VolumeId(2)]).await;
        let other = claims.wait([VolumeId(3)]).await;
        assert!(claims.try_take(VolumeId(2)).is_none());
        let work = async move { first.yielding(std::future::pending::<Result<()>>()).await };
        let (interrupted, seized) = tokio::join!(work, claims.seize([VolumeId(2)]));
        assert!(interrupted.is_err() && claims.try_take(VolumeId(1)).is_some());
        assert!(other.yielding(async { Ok(()) }).await.is_ok() && seized.yielding(async { Ok(()) }).await.is_ok());
    }
}
