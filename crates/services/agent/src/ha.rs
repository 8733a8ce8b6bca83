//! The thread of high availability. It opens its session once this host has joined.

use crate::{RunError, revoked};
use cairn_client::{ClientConfig, LocalClient};
use cairn_ha::host::Host;
use cairn_service::{Backoff, Duty, Local};
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// Not that of the agent: surveys wait for an answer from each session with that purpose.
const PURPOSE: &str = "ha";
const JOIN_POLL: Duration = Duration::from_secs(1);
/// The session holds no volume, so it may as well expire.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(2);

/// Runs [`Host::run`] on a thread of its own. If this is dropped, the supervisor stops the resources, and the lease is
/// left to expire.
pub(crate) async fn run<T>(host: Host, config: ClientConfig, stop: impl Future<Output = T>) -> Result<T, RunError> {
    let (tell_stop, stopped) = oneshot::channel();
    let (mut tell_end, ended) = oneshot::channel();
    let thread = move || {
        let outcome = cairn_env_real::block_on_local(async {
            tokio::select! {
                biased;
                () = tell_end.closed() => Ok(()),
                outcome = serve(&host, config, stopped) => outcome,
            }
        });
        let _ = tell_end.send(outcome.map_err(RunError::Thread).flatten());
    };
    std::thread::Builder::new().name("ha".to_owned()).spawn(thread).map_err(RunError::Thread)?;
    let mut ended = pin!(async { ended.await.map_err(|error| RunError::Thread(io::Error::other(error)))? });
    let output = tokio::select! {
        biased;
        output = stop => output,
        outcome = &mut ended => return Err(outcome.expect_err("without a stop, the thread ends only with an error")),
    };
    let _ = tell_stop.send(());
    ended.await.map(|()| output)
}

async fn serve(host: &Host, config: ClientConfig, mut stop: oneshot::Receiver<()>) -> Result<(), RunError> {
    let client = tokio::select! {
        biased;
        _ = &mut stop => return Ok(()),
        client = connect_when_joined(host, config) => client,
    };
    let local = Local { cluster: cairn_export::attach(&client), client };
    tokio::select! {
        biased;
        _ = host.run(&local, stop) => {}
        error = revoked(&local.client) => return Err(error.into()),
    }
    let _ = timeout(CLOSE_TIME_MAX, local.client.close()).await;
    Ok(())
}

async fn connect_when_joined(host: &Host, mut config: ClientConfig) -> LocalClient {
    while matches!(host.settings(), Ok(None)) {
        sleep(JOIN_POLL).await;
    }
    PURPOSE.clone_into(&mut config.purpose);
    let duty = Duty::new("ha", "high availability could not connect", Backoff::fixed(JOIN_POLL));
    loop {
        match LocalClient::connect(config.clone()).await {
            Ok(client) => return client,
            Err(error) => sleep(duty.note_failure("", &error.to_string())).await,
        }
    }
}
