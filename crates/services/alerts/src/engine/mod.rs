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
use cairn_macros::boxed;
use cairn_service::duty::Outage;
use cairn_service::{Backoff, Duty, Error, Handle};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::RwLock;

const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How long a stopping instance waits for the messages that it is sending.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);
/// The pauses between attempts to deliver a message.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(120));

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
    /// The duty of the couriers, and of the messages about an outage.
    delivery: Arc<Duty>,
}

impl Engine {
    /// An engine for the cluster with this name. Other instances reach this one at `address`.
    pub fn new(handle: Handle, cluster: &str, address: SocketAddr, figures: FigureSource) -> Self {
        let instance = Instance { host: cairn_client::cluster::host_name(), address };
        let delivery = Arc::new(Duty::new("alert-delivery", "could not deliver alerts", Backoff::fixed(RETRY_PAUSE)));
        Self { handle, cluster: cluster.to_owned(), instance, figures, sends: Arc::default(), delivery }
    }

    /// Runs until it is dropped or the client stops.
    #[boxed]
    pub async fn run(self) {
        tokio::select! {
            () = self.lead() => {}
            () = outage::watch(&self) => {}
        }
    }

    /// Waits briefly until messages in flight are recorded, so that the next leader does not repeat them. No message
    /// is started afterwards.
    #[boxed]
    pub async fn finish(&self) {
        std::mem::forget(tokio::time::timeout(FINISH_TIMEOUT, Arc::clone(&self.sends).write_owned()).await);
    }

    /// Notes how an attempt to send has ended. A channel that fails has an alert of its own.
    fn note_sent(&self, channel: &str, error: Option<&str>) {
        self.delivery.note(&format!("channel {channel}"), &error.map(Outage).map_or(Ok(()), Err));
    }

    async fn lead(&self) {
        let duty = Duty::new("alerts", "could not evaluate alerts", Backoff::fixed(RETRY_PAUSE)).uninterruptible();
        loop {
            let term = async {
                let leadership = self.handle.lead(LEADERSHIP).await?;
                tracing::info!("this instance evaluates and delivers alerts");
                tokio::select! {
                    outcome = evaluator::run(self, &duty, leadership.batch()) => outcome,
                    () = leadership.lost() => Ok(()),
                }
            };
            let mut is_stopped = false;
            let attempt = async {
                match term.await {
                    Ok(()) => {
                        tracing::info!("this instance no longer evaluates alerts");
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                    Err(Error::Stopped) => is_stopped = true,
                    Err(error) => return Err(error),
                }
                Ok(())
            };
            duty.attempt(attempt).await;
            if is_stopped {
                return;
            }
        }
    }
}
