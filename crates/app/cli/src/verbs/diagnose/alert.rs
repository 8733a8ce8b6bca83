//! `cairn alert …`: active alerts, rules and silences.

use super::{channel, is_outage, outage_error, print_json, print_table, with_alerts};
use crate::context::Context;
use crate::units::{format_seconds, seconds};
use anyhow::Result;
use cairn_alerts::{ActiveAlert, AlertList, NewSilence, RULES, RuleInfo, Silence, utc};
use clap::{Args, Subcommand};

/// Commands for alerts.
#[derive(Subcommand, Debug)]
pub enum AlertCommand {
    /// Lists the active alerts. Without a management service, it evaluates the rules itself.
    List,
    /// Lists all alert rules with their default hold times.
    Catalogue,
    /// Shows or sets how long a condition must last before it becomes an alert.
    Hold {
        /// The rule. Default: show all.
        rule: Option<String>,
        /// The new hold time, such as 30s or 5m.
        #[arg(value_parser = seconds)]
        duration: Option<u64>,
        /// Restores the default hold time of the rule.
        #[arg(long, requires = "rule", conflicts_with = "duration")]
        reset: bool,
    },
    /// Holds back the messages of matching alerts for a time.
    Silence(SilenceArgs),
    /// Ends a silence.
    Unsilence {
        /// Id of the silence, as `alert silences` shows it.
        id: String,
    },
    /// Lists the silences.
    Silences,
    /// Ends an alert about a drive or a stopped service that is gone for good.
    Forget {
        /// Id of the alert, as `alert list` shows it.
        id: String,
    },
    /// Manages where alerts are delivered: mail, Slack and webhooks.
    #[command(subcommand)]
    Channel(channel::ChannelCommand),
}

/// Options of `alert silence`.
#[derive(Args, Debug)]
pub struct SilenceArgs {
    /// A rule, or the id of one alert.
    alert: Option<String>,
    /// Matches only alerts about this subject, such as 1025, MDS#2 or job:7.
    #[arg(long)]
    subject: Option<String>,
    /// Matches only alerts about the chunk servers, drives and services of this host.
    #[arg(long)]
    host: Option<String>,
    /// Matches every alert.
    #[arg(long)]
    all: bool,
    /// How long it lasts, such as 30m or 2d.
    #[arg(long = "for", value_name = "DURATION", default_value = "1h", value_parser = seconds)]
    duration: u64,
    /// The reason, for other operators.
    #[arg(long, default_value = "")]
    comment: String,
}

pub(super) fn run(context: &Context, command: &AlertCommand) -> Result<()> {
    match command {
        AlertCommand::List => list(context),
        AlertCommand::Catalogue => print_rules(context, RULES.iter().map(|rule| rule.info(None)).collect()),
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
            print_rules(context, shown)
        }
        AlertCommand::Silence(args) => silence(context, args),
        AlertCommand::Unsilence { id } => with_alerts(context, async |alerts| alerts.unsilence(id).await),
        AlertCommand::Forget { id } => {
            with_alerts(context, async |alerts| alerts.forget(id).await)?;
            eprintln!("note: the alert may stay listed for up to a minute");
            Ok(())
        }
        AlertCommand::Silences => {
            let silences = with_alerts(context, async |alerts| alerts.silences().await)?;
            if context.json() { print_json(&silences) } else { print_silences(&silences) }
        }
        AlertCommand::Channel(command) => channel::run(context, command),
    }
}

fn list(context: &Context) -> Result<()> {
    match with_alerts(context, async |alerts| alerts.list().await) {
        Ok(list) => {
            if !list.monitored {
                eprintln!("note: no `cairn mgmt` evaluates alerts: nothing is delivered, and hold times do not apply");
            }
            print_alerts(context, &list)
        }
        Err(error) if is_outage(&error) => {
            print_alerts(context, &AlertList::of_outage(context.name()?, &crate::exit::in_words(&error)))?;
            Err(outage_error())
        }
        Err(error) => Err(error),
    }
}

fn print_alerts(context: &Context, list: &AlertList) -> Result<()> {
    if context.json() {
        return print_json(list);
    }
    if list.alerts.is_empty() {
        println!("No alerts.");
        return Ok(());
    }
    let row = |ActiveAlert { alert, silenced }: &ActiveAlert| {
        let since = if list.monitored { utc(alert.since) } else { "-".to_owned() };
        let summary = format!("{}{}", alert.summary, if *silenced { " (silenced)" } else { "" });
        [alert.severity.label().to_owned(), alert.id.clone(), since, summary]
    };
    print_table(["SEVERITY", "ALERT", "SINCE", "SUMMARY"], list.alerts.iter().map(row));
    eprintln!("`cairn explain ALERT` shows the cause and what helps");
    Ok(())
}

pub(super) fn rule_row(rule: RuleInfo) -> [String; 4] {
    let severities: Vec<&str> = rule.severities.iter().map(|severity| severity.label()).collect();
    [rule.name, severities.join(", "), format_seconds(rule.hold_seconds), rule.description]
}

fn print_rules(context: &Context, rules: Vec<RuleInfo>) -> Result<()> {
    if context.json() {
        return print_json(&rules);
    }
    print_table(["RULE", "SEVERITY", "HOLD", "CONDITION"], rules.into_iter().map(rule_row));
    Ok(())
}

fn silence(context: &Context, args: &SilenceArgs) -> Result<()> {
    let request = NewSilence {
        rule: args.alert.clone(),
        subject: args.subject.clone(),
        host: args.host.clone(),
        all: args.all,
        duration_seconds: args.duration,
        comment: args.comment.clone(),
    };
    let uid = nix::unistd::getuid();
    let user = nix::unistd::User::from_uid(uid).ok().flatten().map_or_else(|| uid.to_string(), |user| user.name);
    let author = format!("{user}@{}", cairn_client::cluster::host_name());
    let silence = with_alerts(context, async |alerts| alerts.silence(request, &author).await)?;
    if context.json() { print_json(&silence) } else { print_silences(&[silence]) }
}

fn print_silences(silences: &[Silence]) -> Result<()> {
    let row = |it: &Silence| {
        let [rule, subject, host] = [&it.rule, &it.subject, &it.host].map(|field| field.clone().unwrap_or("*".into()));
        [it.id.clone(), rule, subject, host, utc(it.until), it.created_by.clone(), it.comment.clone()]
    };
    print_table(["ID", "ALERT", "SUBJECT", "HOST", "UNTIL", "BY", "COMMENT"], silences.iter().map(row));
    Ok(())
}
