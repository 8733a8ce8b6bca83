//! Alert rules, their delivery and explanations. Guide: `docs/guide/alerts.md`. Records: `docs/formats/alerts.md`.
//!
//! - A [`Rule`] is a pure function from a [`View`] of the cluster to the [`Condition`]s that hold in it.
//! - The [`Engine`] runs in every management instance. One instance turns conditions that last into [`Alert`]s and
//!   delivers them.
//! - [`Alerts`] has the operations of the command line and the REST API, among them [`Alerts::explain`].
//!
//! The text of a [`Finding`] holds no countdowns, so the record of an alert does not change while its cause does not.

use cairn_types::Timestamp;

mod alert;
mod channel;
mod deliver;
mod engine;
mod explain;
mod finding;
#[cfg(test)]
mod fixtures;
mod observer;
mod operations;
mod records;
mod rules;
mod services;
mod silence;
mod timeline;
mod view;

pub use alert::{ActiveAlert, Alert, Severity, Subject};
pub use cairn_admin::Error;
pub use channel::{ChannelChange, ChannelInfo, ChannelKind, MailSecurity, Secret};
pub use engine::{Engine, FigureSource};
pub use explain::{Explanation, event_codes, explain_offline, explain_outage, explain_subject};
pub use finding::{Finding, Remedy};
pub use observer::newest_events;
pub use operations::{AlertList, Alerts, TestOutcome};
pub use rules::{Condition, Protection, RULES, Rule, RuleInfo, Unserved, evaluate, outage_alert};
pub use services::{CaFile, PortStart, ServedCertificate, Service, announce};
pub use silence::{NewSilence, Silence};
pub use timeline::Timeline;
pub use view::{FailingChannel, Figures, Latency, Shortfall, View};

/// The current time in seconds since 1970.
fn now() -> u64 {
    cairn_env_real::clock::wall().as_secs()
}

/// A random identifier of eight hexadecimal digits.
fn random_id() -> String {
    format!("{:08x}", u32::from_le_bytes(cairn_env_real::random_bytes()))
}

/// Formats seconds since 1970 as `YYYY-MM-DD hh:mm:ss UTC`.
pub fn utc(seconds: u64) -> String {
    let text = Timestamp::from_secs(seconds).to_rfc3339();
    format!("{} {} UTC", &text[..10], &text[11..19])
}
