//! A node's part in `cluster stop` and `cluster start`: it runs the hook `services` for each stage.

use super::process::Runner;
use super::{Host, HostError};
use crate::model::Stage;
use cairn_macros::boxed;
use std::time::Duration;
use tokio::sync::watch;

const HOOK_TIME_MAX: Duration = Duration::from_secs(600);
/// Time for the other nodes to learn of the last stage before the metadata servers stop.
const LAST_STAGE_DELAY: Duration = Duration::from_secs(5);

/// A completed stage, and why its hook failed.
pub type Completed = (Option<Stage>, Option<String>);

impl Host {
    /// Runs a hook if it is installed, and returns whether it is.
    ///
    /// # Errors
    /// Why it was refused or has failed.
    #[boxed]
    pub async fn run_hook(&self, name: &str, args: &[&str]) -> Result<bool, HostError> {
        self.run_hook_with(name, args, &[]).await
    }

    /// The same with further environment variables.
    ///
    /// # Errors
    /// As [`Host::run_hook`].
    #[boxed]
    pub async fn run_hook_with(
        &self,
        name: &str,
        args: &[&str],
        variables: &[(&str, String)],
    ) -> Result<bool, HostError> {
        let Some(hook) = self.hook(name)? else { return Ok(false) };
        let mut command = self.command(hook);
        let log = self.path(&format!("run/{name}.log"));
        command.envs(variables.iter().cloned());
        let outcome = Runner::within(HOOK_TIME_MAX, async |runner| runner.run(command.args(args), &log).await).await;
        outcome
            .map(|()| true)
            .map_err(|error| HostError::Failed(format!("the hook `{name} {}`: {error}", args.join(" "))))
    }
}

/// The stage that an agent finds at its start is only acknowledged, or a host would stop again when it is powered on.
#[boxed]
pub async fn follow(host: &Host, mut stages: watch::Receiver<Option<Stage>>, completed: &watch::Sender<Completed>) {
    let mut is_first = true;
    while stages.changed().await.is_ok() {
        let stage = *stages.borrow_and_update();
        let action = match stage {
            Some(Stage::StartClients) => Some("start-clients"),
            Some(Stage::StopClients) if !is_first => Some("stop-clients"),
            _ => None,
        };
        let error = match action {
            Some(action) => host.run_hook("services", &[action]).await.err().map(|error| error.to_string()),
            None => None,
        };
        completed.send_replace((stage, error));
        if !std::mem::take(&mut is_first) && stage == Some(Stage::StopServers) {
            tokio::time::sleep(LAST_STAGE_DELAY).await;
            if *stages.borrow() == stage
                && let Err(error) = host.run_hook("services", &["stop-servers"]).await
            {
                tracing::error!("{error}");
            }
        }
    }
}
