//! The part of a management instance that evaluates rules and delivers alerts.
//!
//! The instance that leads runs the rules ([`evaluator`]) and one [`courier`] for each channel. Every instance watches
//! for an [`outage`] of the metadata servers, during which nobody leads.

mod courier;
mod evaluator;
mod outage;
mod tracker;

use crate::Figures;
use crate::records::{Instance, LEADERSHIP};
use cairn_service::{Error, Handle};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::RwLock;

const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How long a stopping instance waits for the messages that it is sending.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);
const BACKOFF_MAX: Duration = Duration::from_secs(120);

/// Returns the current figures, or `None` while the instance has none.
pub type FigureSource = Arc<dyn Fn() -> Option<Figures> + Send + Sync>;

/// The alerting of one management instance.
#[derive(Clone)]
pub struct Engine {
    handle: Handle,
    cluster: String,
    instance: Instance,
    figures: FigureSource,
    /// Held for reading from the start of a send until its outcome is stored.
    sends: Arc<RwLock<()>>,
}

impl Engine {
    /// An engine for the cluster with this name. Other instances reach this one at `address`.
    pub fn new(handle: Handle, cluster: &str, address: SocketAddr, figures: FigureSource) -> Self {
        let instance = Instance { host: cairn_client::cluster::host_name(), address };
        Self { handle, cluster: cluster.to_owned(), instance, figures, sends: Arc::default() }
    }

    /// Runs until it is dropped or the client stops.
    pub async fn run(self) {
        tokio::select! {
            () = self.lead() => {}
            () = outage::watch(&self) => {}
        }
    }

    /// Waits briefly until messages in flight are recorded, so that the next leader does not repeat them. No message
    /// is started afterwards.
    pub async fn finish(&self) {
        std::mem::forget(tokio::time::timeout(FINISH_TIMEOUT, Arc::clone(&self.sends).write_owned()).await);
    }

    async fn lead(&self) {
        loop {
            let term = async {
                let leadership = self.handle.lead(LEADERSHIP).await?;
                tracing::info!("this instance evaluates and delivers alerts");
                tokio::select! {
                    outcome = evaluator::run(self, leadership.batch()) => outcome,
                    () = leadership.lost() => Ok(()),
                }
            };
            match term.await {
                Ok(()) => tracing::info!("this instance no longer evaluates alerts"),
                Err(Error::Stopped) => return,
                Err(error) if error.is_unavailable() || crate::error::needs_upgrade(&error) => {}
                Err(error) => tracing::warn!("evaluate alerts: {error}"),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// The pause after so many consecutive failures: 1, 2, 4, … seconds.
fn backoff(failures: u32) -> Duration {
    Duration::from_secs(1 << failures.saturating_sub(1).min(16)).min(BACKOFF_MAX)
}
