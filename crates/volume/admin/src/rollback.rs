//! A rollback that keeps what it replaces as a snapshot.

use crate::access::Scope;
use crate::dependents::{self, Operation};
use crate::{Error, Local, Result, clients, locks, snapshots, volumes};
use cairn_env_real::runtime;
use cairn_macros::boxed;
use cairn_service::Handle;
use cairn_wire::mds::layers::{ChainOf, SnapshotInfo};
use std::time::Duration;

/// How many times to poll for a lease that is being released.
const RELEASE_POLLS_MAX: usize = 10;
const RELEASE_PAUSE: Duration = Duration::from_millis(100);

/// A name for the kept snapshot, such as `before-rollback-20300131T140509.123Z`.
pub fn default_name() -> String {
    let time = cairn_env_real::clock::wall().to_rfc3339();
    format!("before-rollback-{}Z", time[..23].replace(['-', ':'], ""))
}

/// As [`volumes::rollback`], but the present content of the volume becomes the snapshot `name` first.
#[boxed]
pub async fn keeping(local: &Local, scope: &Scope, target: &SnapshotInfo, name: &str) -> Result<()> {
    let info = local.cluster.volume(&target.volume.0.to_string()).await?;
    dependents::check(local, &info, Operation::Rollback).await?;
    // A write between the snapshot and the rollback would be lost.
    let store = Handle::attach(&local.client, &local.cluster).store();
    let reservation = locks::reserve(&store, &info).await?;
    let steps = async {
        check_unused(local, target).await?;
        snapshots::create(&local.cluster, scope, &[info.volume.0.to_string()], name).await?;
        volumes::rollback(local, target).await.map_err(|error| Error::Partial(error.into()))
    };
    let outcome = steps.await;
    reservation.release(&store).await;
    outcome
}

async fn check_unused(local: &Local, target: &SnapshotInfo) -> Result<()> {
    for _ in 0..RELEASE_POLLS_MAX {
        if !local.cluster.chain(ChainOf::Volume(target.volume)).await?.layers[0].held {
            return Ok(());
        }
        runtime::sleep(RELEASE_PAUSE).await;
    }
    let info = local.cluster.volume(&target.volume.0.to_string()).await?;
    let text = |who: &str| format!("volume {} is in use by {who}; stop that first. Nothing was changed", info.name);
    Err(match info.holder {
        Some((holder, _)) => Error::InUse { holder, text: text(&clients::describe(&local.client, holder).await) },
        None => Error::Used(text("a client that reads it, which `cairn stat` lists")),
    })
}
