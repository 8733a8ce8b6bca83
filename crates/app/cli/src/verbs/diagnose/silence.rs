//! `cairn silence`: holds back the messages of alerts.

use super::with_alerts;
use crate::context::Context;
use crate::report::Report;
use crate::thing::Thing;
use crate::units::seconds;
use anyhow::Result;
use cairn_alerts::{NewSilence, Silence, utc};
use cairn_command::facts::{Destroys, Facts};
use clap::{Args, Subcommand};

const SILENCE: Thing = Thing::new("silence", "silence").by(&["id"]);
const HEADER: [&str; 7] = ["ID", "ALERT", "SUBJECT", "HOST", "UNTIL", "BY", "COMMENT"];

/// Commands for silences.
#[derive(Subcommand, Debug)]
pub enum SilenceCommand {
    /// Lists the silences.
    #[command(add = Facts::READS)]
    List,
    /// Shows one silence.
    #[command(add = Facts::READS)]
    Show {
        /// Id of the silence.
        id: String,
    },
    /// Holds back the messages of matching alerts for a time.
    #[command(add = Facts::changes("POST /silences", Destroys::Nothing))]
    Create(SilenceArgs),
    /// Ends a silence.
    #[command(add = Facts::changes("DELETE /silences/{id}", Destroys::Nothing))]
    Delete {
        /// Id of the silence, as `silence list` shows it.
        id: String,
    },
}

/// Options of `silence create`.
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

pub fn run(context: &Context, command: &SilenceCommand) -> Result<Report> {
    let all = || with_alerts(context, async |alerts| alerts.silences().await);
    match command {
        SilenceCommand::List => Ok(Report::table(all()?, HEADER, row)),
        SilenceCommand::Show { id } => SILENCE.show(all()?, id),
        SilenceCommand::Create(args) => Ok(Report::row(create(context, args)?, HEADER, row)),
        SilenceCommand::Delete { id } => {
            with_alerts(context, async |alerts| alerts.unsilence(id).await).map(Report::from)
        }
    }
}

fn create(context: &Context, args: &SilenceArgs) -> Result<Silence> {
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
    with_alerts(context, async |alerts| alerts.silence(request, &author).await)
}

fn row(it: &Silence) -> [String; 7] {
    let [rule, subject, host] = [&it.rule, &it.subject, &it.host].map(|field| field.clone().unwrap_or("*".into()));
    [it.id.clone(), rule, subject, host, utc(it.until), it.created_by.clone(), it.comment.clone()]
}
