//! Sends one message to one channel.

mod http;
mod mail;
mod message;

use crate::ChannelKind;
use crate::channel::Channel;
use std::time::Duration;

pub(crate) use message::Message;

/// Longest wait for one step of a mail dialogue, or for a whole HTTP request.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest wait for a whole attempt.
pub(crate) const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// A receiver that asks for a longer pause is tried again after this time.
pub(crate) const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
const ERROR_CHARS_MAX: usize = 300;

/// Why a message has reached nobody.
#[derive(Debug)]
pub(crate) struct Failure {
    /// One line without secrets.
    pub error: String,
    /// How long the receiver has asked to be left alone.
    pub retry_after: Duration,
}

impl From<String> for Failure {
    fn from(error: String) -> Self {
        Self { error, retry_after: Duration::ZERO }
    }
}

/// What is left to say of a message that was delivered.
#[derive(Debug, Default)]
pub(crate) struct Receipt {
    /// Which recipients the mail server has refused, and why.
    pub error: Option<String>,
    /// Those of them that it may accept later.
    pub deferred: Vec<String>,
}

/// Makes one attempt; the caller retries.
pub(crate) async fn send(channel: &Channel, message: Message) -> Result<Receipt, Failure> {
    let (sender, outcome) = tokio::sync::oneshot::channel();
    let target = channel.clone();
    let attempt = move || {
        let _ = sender.send(match target.kind {
            ChannelKind::Mail => mail::send(&target, &message),
            ChannelKind::Slack => http::post(&target, &message.id(), &message.slack()),
            ChannelKind::Webhook => http::post(&target, &message.id(), &message.webhook()),
        });
    };
    // Not `spawn_blocking`: a runtime that shuts down waits for those threads.
    let thread = std::thread::Builder::new().name("alert-delivery".to_owned());
    thread.spawn(attempt).map_err(|error| format!("start a thread: {error}"))?;
    match tokio::time::timeout(SEND_TIMEOUT, outcome).await {
        Ok(Ok(Ok(receipt))) => Ok(Receipt { error: receipt.error.map(|error| redact(channel, error)), ..receipt }),
        Ok(Ok(Err(failure))) => Err(Failure { error: redact(channel, failure.error), ..failure }),
        Ok(Err(_)) => Err("the delivery thread panicked".to_owned().into()),
        Err(_) => Err(format!("no answer within {} s", SEND_TIMEOUT.as_secs()).into()),
    }
}

/// Libraries and servers may quote what they were given.
fn redact(channel: &Channel, mut error: String) -> String {
    for secret in [&channel.url, &channel.token, &channel.password].into_iter().flatten() {
        error = error.replace(&secret.0, "<secret>");
    }
    cairn_types::text::escape(&error).chars().take(ERROR_CHARS_MAX).collect()
}
