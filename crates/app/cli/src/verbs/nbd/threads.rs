//! `--threads` of the NBD, iSCSI and NVMe/TCP gateways.

use crate::context::block_on_config;
use anyhow::Result;
use cairn_client::{ClientConfig, LocalClient};
use cairn_service::{Error, Local, VolumeThreads};
use cairn_wire::mds::MdsError;
use clap::Args;
use futures::FutureExt;

/// How many threads serve the volumes.
#[derive(Args, Clone, Copy, Debug)]
pub struct Threads {
    /// Spreads the volumes over this many threads. Each volume is served by one.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=64))]
    threads: u8,
}

impl Threads {
    /// Drops the threads that would have no volume.
    pub(crate) fn at_most(self, volume_count: usize) -> Self {
        Self { threads: self.threads.min(u8::try_from(volume_count).unwrap_or(u8::MAX)) }
    }

    /// Runs a gateway on this thread. A single thread for the volumes is this one too, which saves two hops.
    pub(crate) fn run(
        self,
        config: &ClientConfig,
        serve: impl AsyncFnOnce(LocalClient, &VolumeThreads) -> Result<()>,
    ) -> Result<()> {
        let mut threads = VolumeThreads::default();
        let outcome = block_on_config(config.clone(), async |client| {
            if self.threads > 1 {
                threads = self.spawn(config.clone()).await?;
            }
            serve(client, &threads).await
        });
        let closed = threads.shutdown();
        outcome.and(closed.map_err(Into::into))
    }

    async fn spawn(self, config: ClientConfig) -> Result<VolumeThreads> {
        Ok(tokio::task::spawn_blocking(move || VolumeThreads::spawn(&config, self.threads.into())).await??)
    }
}

/// Ends when an operator has revoked one of the gateway's sessions, which stops the whole gateway.
pub(crate) async fn revoked(client: &LocalClient, threads: &VolumeThreads) -> anyhow::Error {
    let mut sessions = vec![cairn_access::revoked(client).map(Ok).boxed_local()];
    for handle in threads.handles() {
        let watch = async |local: Local| Ok::<_, Error>(cairn_access::revoked(&local.client).await);
        sessions.push(handle.run(watch).boxed_local());
    }
    match futures::future::select_all(sessions).await.0 {
        Ok(session) => MdsError::SessionRevoked(session).into(),
        Err(error) => error.into(),
    }
}
