//! `cairn alert …`: active alerts and their rules.

use super::{channel, is_outage, outage_error, print_table, with_alerts};
use crate::context::Context;
use crate::report::Report;
use crate::thing::Thing;
use crate::units::{format_seconds, seconds};
use anyhow::Result;
use cairn_alerts::{ActiveAlert, AlertList, RULES, RuleInfo, utc};
use cairn_command::facts::{Api, Destroys, Facts, Mark};
use clap::Subcommand;

const ALERT: Thing = Thing::new("alert", "active alert").by(&["id"]);

/// Commands for alerts.
#[derive(Subcommand, Debug)]
pub enum AlertCommand {
    /// Lists the active alerts. Without a management service, it evaluates the rules itself.
    #[command(add = Facts::READS)]
    List,
    /// Shows one active alert.
    #[command(add = Facts::READS)]
    Show {
        /// Id of the alert.
        id: String,
    },
    /// Lists all alert rules with their default hold times.
    #[command(add = Facts::READS)]
    Catalogue,
    /// Shows or sets how long a condition must last before it becomes an alert.
    #[command(add = Facts::READS)]
    Hold {
        /// The rule. Default: show all.
        rule: Option<String>,
        /// The new hold time, such as 30s or 5m.
        #[arg(
            value_parser = seconds, add = Mark::Changes(Api::Route("PATCH /alerts/catalogue/{rule}"), Destroys::Nothing)
        )]
        duration: Option<u64>,
        /// Restores the default hold time of the rule.
        #[arg(long, requires = "rule", conflicts_with = "duration")]
        #[arg(add = Mark::Changes(Api::Route("PATCH /alerts/catalogue/{rule}"), Destroys::Nothing))]
        reset: bool,
    },

    /// Ends an alert about a drive or a stopped service that is gone for good.
    #[command(add = Facts::changes("POST /alerts/{id}/forget", Destroys::Nothing))]
    Forget {
        /// Id of the alert, as `alert list` shows it.
        id: String,
    },
    /// Manages where alerts are delivered: mail, Slack and webhooks.
    #[command(subcommand)]
    Channel(channel::ChannelCommand),
}

pub fn run(context: &Context, command: &AlertCommand) -> Result<Report> {
    match command {
        AlertCommand::List => list(context),
        AlertCommand::Show { id } => ALERT.show(with_alerts(context, async |alerts| alerts.list().await)?.alerts, id),
        AlertCommand::Catalogue => Ok(rule_table(RULES.iter().map(|rule| rule.info(None)).collect())),
        AlertCommand::Hold { rule, duration, reset } => {
            let rules = match rule {
                Some(rule) if duration.is_some() || *reset => {
                    vec![with_alerts(context, async |alerts| alerts.set_hold(rule, *duration).await)?]
                }
                _ => with_alerts(context, async |alerts| alerts.catalogue().await)?,
            };
            let shown: Vec<_> =
                rules.into_iter().filter(|it| rule.as_ref().is_none_or(|rule| *rule == it.name)).collect();
            anyhow::ensure!(!shown.is_empty(), "there is no such rule; `cairn alert catalogue` lists them");
            Ok(rule_table(shown))
        }

        AlertCommand::Forget { id } => {
            with_alerts(context, async |alerts| alerts.forget(id).await)?;
            eprintln!("note: the alert may stay listed for up to a minute");
            Ok(Report::done())
        }

        AlertCommand::Channel(command) => channel::run(context, command),
    }
}

fn list(context: &Context) -> Result<Report> {
    match with_alerts(context, async |alerts| alerts.list().await) {
        Ok(list) => {
            if !list.monitored {
                eprintln!("note: no `cairn mgmt` evaluates alerts: nothing is delivered, and hold times do not apply");
            }
            Ok(Report::new(list, print_alerts))
        }
        Err(error) if is_outage(&error) => {
            let list = AlertList::of_outage(context.name()?, &crate::exit::in_words(&error));
            Ok(Report::new(list, print_alerts).checked(Err(outage_error())))
        }
        Err(error) => Err(error),
    }
}

fn print_alerts(list: AlertList) {
    if list.alerts.is_empty() {
        return println!("No alerts.");
    }
    let row = |ActiveAlert { alert, silenced }: &ActiveAlert| {
        let since = if list.monitored { utc(alert.since) } else { "-".to_owned() };
        let summary = format!("{}{}", alert.summary, if *silenced { " (silenced)" } else { "" });
        [alert.severity.label().to_owned(), alert.id.clone(), since, summary]
    };
    print_table(["SEVERITY", "ALERT", "SINCE", "SUMMARY"], list.alerts.iter().map(row));
    eprintln!("`cairn explain ALERT` shows the cause and what helps");
}

pub(super) fn rule_row(rule: &RuleInfo) -> [String; 4] {
    let severities: Vec<&str> = rule.severities.iter().map(|severity| severity.label()).collect();
    [rule.name.clone(), severities.join(", "), format_seconds(rule.hold_seconds), rule.description.clone()]
}

fn rule_table(rules: Vec<RuleInfo>) -> Report {
    Report::table(rules, ["RULE", "SEVERITY", "HOLD", "CONDITION"], rule_row)
}
