//! The options and table cells that snapshot policies and backup policies share.

use crate::units::{format_seconds, period};
use cairn_command::lists;
use cairn_policy::{Policy, Retention};
use clap::Args;

/// When a policy runs, what it keeps, and the volumes that it names.
#[derive(Args, Debug)]
pub struct PolicyScheduleArgs {
    /// What to keep, such as `hourly=24,daily=7`. The counts are last, hourly, daily, weekly and monthly.
    #[arg(long, value_name = "COUNTS")]
    pub(super) keep: Option<Retention>,
    /// Time between runs, such as 15m or 6h. Default, or with 0: the shortest period of --keep.
    #[arg(long, value_name = "TIME", value_parser = period)]
    every: Option<u64>,
    /// Time of day at which it runs, such as 02:30; shorter intervals count from it. Default, or if empty: 00:00.
    #[arg(long, value_name = "HH:MM", value_parser = time_of_day)]
    at: Option<String>,
    /// Time zone of --at and of the days that --keep counts, such as Europe/Berlin. Default, or if empty: UTC.
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Applies to volumes with this tag; may be repeated. An empty value removes all.
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = lists::tag)]
    tag: Vec<String>,
    /// Applies to volumes of this template; may be repeated. An empty value removes all.
    #[arg(long, value_name = "NAME")]
    template: Vec<String>,
    /// Freezes the file systems of each running guest while its snapshot is taken.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    freeze: Option<bool>,
}

/// The hour may lack its leading zero.
fn time_of_day(text: &str) -> Result<String, !> {
    Ok(if text.find(':') == Some(1) { format!("0{text}") } else { text.to_owned() })
}

impl PolicyScheduleArgs {
    /// `old` with the options that were given.
    pub(super) fn apply(&self, old: Policy) -> Policy {
        let list = |given: &[String], old| match given {
            [] => old,
            _ => given.iter().filter(|it| !it.is_empty()).cloned().collect(),
        };
        let time_zone = self.time_zone.clone().or(old.time_zone.clone()).filter(|it| !it.is_empty());
        Policy {
            every_seconds: self.every.or(old.every_seconds).filter(|every| *every > 0),
            at: self.at.clone().or(old.at).filter(|it| !it.is_empty()),
            time_zone,
            keep: self.keep.unwrap_or(old.keep),
            tags: list(&self.tag, old.tags),
            templates: list(&self.template, old.templates),
            freeze: self.freeze.unwrap_or(old.freeze),
            ..old
        }
    }
}

/// The interval, with the time of day and the zone if the policy has either.
pub(super) fn schedule_text(policy: &Policy) -> String {
    let every = format_seconds(policy.period_seconds());
    let schedule = match (policy.at.as_deref(), policy.time_zone.as_deref()) {
        (None, None) => every,
        (at, zone) => format!("{every} at {} {}", at.unwrap_or("00:00"), zone.unwrap_or("UTC")),
    };
    if policy.freeze { format!("{schedule}, freezing") } else { schedule }
}

/// The tags and templates that a policy names.
pub(super) fn selectors(policy: &Policy) -> Vec<String> {
    let tags = policy.tags.iter().map(|tag| format!("tag {tag}"));
    tags.chain(policy.templates.iter().map(|name| format!("template {name}"))).collect()
}
