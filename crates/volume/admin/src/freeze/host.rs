//! The part of the guest's host: it carries out the requests to freeze.

use super::guard::{FROZEN_TIME_MAX, FreezeGuard};
use super::request::{Progress, Request, Ticket, prefix_of};
use crate::Result;
use cairn_client::cluster::config_dir;
use cairn_env_real::runtime::{sleep, spawn};
use cairn_macros::boxed;
use cairn_service::{Backoff, Duty, Handle, Store};
use std::convert::Infallible;
use std::time::Duration;

const BACKOFF: Backoff = Backoff::fixed(Duration::from_secs(5));
/// A result is deleted after this time, in case its requester has died.
const RESULT_RETENTION: Duration = Duration::from_secs(15);

/// Serves the requests for this host. Of several processes that do so, the first to accept a request carries it out.
#[boxed]
pub async fn serve(handle: Handle, host: String) -> Infallible {
    // That sandbox hides the hypervisor, and its unit kills the guard together with the agent.
    if std::env::var_os("CAIRN_SANDBOXED").is_some() {
        return std::future::pending().await;
    }
    let duty = Duty::new("freezes", "could not read the requests to freeze guests", BACKOFF).uninterruptible();
    duty.run(|| follow(&handle, &host, &duty)).await
}

async fn follow(handle: &Handle, host: &str, duty: &Duty) -> Result<()> {
    let store = handle.store();
    let prefix = prefix_of(host);
    let mut changes = handle.subscribe_keys(&[&prefix]).await?;
    loop {
        duty.step(accept(&store, &prefix)).await?;
        changes.key_changed(&prefix).await?;
    }
}

async fn accept(store: &Store, prefix: &str) -> Result<()> {
    for stored in store.list::<Request>(prefix).await? {
        let ticket = Ticket { store: store.clone(), key: stored.key, request: stored.value };
        if ticket.request.progress == Progress::Requested && ticket.advance(Progress::Accepted).await? {
            spawn(carry_out(ticket));
        }
    }
    Ok(())
}

async fn carry_out(ticket: Ticket) {
    let Request { guest, volumes, .. } = &ticket.request;
    let steps = async {
        let guard = FreezeGuard::freeze(&config_dir().join("freeze-hook"), guest, volumes, FROZEN_TIME_MAX).await?;
        let is_announced = ticket.advance(Progress::Frozen).await.unwrap_or(false);
        let is_released =
            is_announced && ticket.wait_for(&Progress::Released, FROZEN_TIME_MAX).await == Some(Progress::Released);
        guard.thaw().await.map(|()| is_released)
    };
    let result = match steps.await {
        Ok(true) => Progress::Thawed,
        Ok(false) => Progress::Failed("it was thawed before the snapshot was complete".to_owned()),
        Err(error) => {
            tracing::warn!("the guest of {volumes:?}: {error}");
            Progress::Failed(error.to_string())
        }
    };
    // Without the result, the requester does not take its snapshot for frozen.
    let _ = ticket.advance(result).await;
    sleep(RESULT_RETENTION).await;
    // The record blocks later requests for the guest.
    while ticket.delete_if(|_| true).await.is_err() {
        sleep(RESULT_RETENTION).await;
    }
}
