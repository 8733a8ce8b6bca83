//! Sends what the logs of a gateway's shards hold: objects to other S3 services, and events to webhooks.
//! Guide: `docs/guide/s3-feeds.md`. Design: `docs/design/s3-feeds.md`.
//!
//! [`run`] keeps one `sender` for each feed that has work. A sender takes a batch, hands each key to `replica` or
//! `events`, and confirms the batch. So a key has one request in flight, and everything arrives at least once.

pub mod answer;
mod client;
mod destination;
mod events;
mod replica;
mod sender;
mod supervisor;

pub use client::check;
pub use supervisor::run;

/// Why something was not sent. No text holds a secret or a signature.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum Failure {
    /// Everything would fail, so the feed waits.
    #[error("{0}")]
    Outage(String),
    /// As `Outage`, and the request may yet take effect.
    #[error("{0}")]
    Unanswered(String),
    /// It concerns one object.
    #[error("{0}")]
    Refused(String),
    /// As `Refused`, because the service lacks a feature.
    #[error("{0}")]
    Unsupported(String),
}

impl From<cairn_objects::Error> for Failure {
    fn from(error: cairn_objects::Error) -> Self {
        match error {
            cairn_objects::Error::Damaged(_) => Self::Refused(error.to_string()),
            _ => Self::Outage(format!("this store: {error}")),
        }
    }
}

impl From<cairn_service::Error> for Failure {
    fn from(error: cairn_service::Error) -> Self {
        cairn_objects::Error::from(error).into()
    }
}
