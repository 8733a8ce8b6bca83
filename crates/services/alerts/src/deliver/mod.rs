//! Sends one message to one channel.

mod http;
mod mail;
mod message;

use crate::ChannelKind;
use crate::channel::Channel;
use std::time::Duration;

pub(crate) use http::certificates;
pub(crate) use message::Message;

/// Longest wait for one step of a mail dialogue, or for a whole HTTP request.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest wait for a whole attempt.
pub(crate) const SEND_TIMEOUT: Duration = Duration::from_secs(30);
const ERROR_CHARS_MAX: usize = 300;

/// Makes one attempt. The error is one line without secrets.
pub(crate) async fn send(channel: &Channel, message: Message) -> Result<(), String> {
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
        Ok(Ok(outcome)) => outcome.map_err(|error| redact(channel, error)),
        Ok(Err(_)) => Err("the delivery thread panicked".to_owned()),
        Err(_) => Err(format!("no answer within {} s", SEND_TIMEOUT.as_secs())),
    }
}

/// Libraries and servers may quote what they were given.
fn redact(channel: &Channel, mut error: String) -> String {
    for secret in [&channel.url, &channel.token, &channel.password].into_iter().flatten() {
        error = error.replace(&secret.0, "<secret>");
    }
    cairn_types::text::escape(&error).chars().take(ERROR_CHARS_MAX).collect()
}
