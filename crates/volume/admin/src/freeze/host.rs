//! The part of the guest's host: it carries out the requests to freeze.

use super::guard::{FROZEN_TIME_MAX, FreezeGuard};
use super::request::{Progress, Request, Ticket, prefix_of};
use crate::{Local, Result, cluster};
use cairn_client::cluster::config_dir;
use cairn_env_real::runtime::{sleep, spawn};
use cairn_macros::boxed;
use cairn_service::{Backoff, Duty, Handle};
use std::time::Duration;

const BACKOFF: Backoff = Backoff::fixed(Duration::from_secs(5));
/// A result is deleted after this time, in case its requester has died.
const RESULT_RETENTION: Duration = Duration::from_secs(15);

/// Serves the requests for this host. Of several processes that do so, the first to accept a request carries it out.
#[boxed]
pub async fn serve(handle: Handle, host: String) -> ! {
    // That sandbox hides the hypervisor, and its unit kills the guard together with the agent.
    if std::env::var_os("CAIRN_SANDBOXED").is_some() {
        return std::future::pending().await;
    }
    let duty = Duty::new("freezes", "could not read the requests to freeze guests", BACKOFF).uninterruptible();
    duty.run(|| follow(&handle, &host, &duty)).await
}

async fn follow(handle: &Handle, host: &str, duty: &Duty) -> Result<()> {
    let prefix = prefix_of(host);
    let mut changes = handle.subscribe_keys(&[&prefix]).await?;
    loop {
        duty.step(accept(handle, &prefix)).await?;
        changes.key_changed(&prefix).await?;
    }
}

async fn accept(handle: &Handle, prefix: &str) -> Result<()> {
    let store = handle.store();
    for stored in store.list::<Request>(prefix).await? {
        let ticket = Ticket { store: store.clone(), key: stored.key, request: stored.value };
        if ticket.request.progress != Progress::Requested {
            continue;
        }
        let holders = ticket.request.limited_holders.clone();
        if !holders.is_empty() && !handle.run(async move |local| may_be_own(&local, &holders).await).await? {
            tracing::warn!(
                "not freezing for {:?}: a client host has them under this host's name",
                ticket.request.volumes
            );
        } else if ticket.advance(Progress::Accepted).await? {
            spawn(carry_out(ticket));
        }
    }
    Ok(())
}

/// A client host is shown only the sessions of hosts that write nowhere but in its own projects.
async fn may_be_own(local: &Local, limited_sessions: &[u64]) -> Result<bool> {
    if !local.client.trust().is_limited() {
        return Ok(false);
    }
    let shown = cluster::stat(&local.client).await?.clients;
    Ok(limited_sessions.iter().all(|id| shown.iter().any(|session| session.client.0 == *id)))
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
