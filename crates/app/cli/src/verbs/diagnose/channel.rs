//! `cairn alert channel …`: where alerts are delivered.

use super::{print_table, with_alerts};
use crate::context::Context;
use crate::input;
use crate::report::Report;
use crate::thing::Thing;
use anyhow::{Result, anyhow};
use cairn_alerts::{ChannelChange, ChannelInfo, ChannelKind, MailSecurity, Secret, Severity, utc};
use cairn_command::facts::{Destroys, Facts, Mark};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use std::path::{Path, PathBuf};

const CHANNEL: Thing = Thing::new("alert channel", "channel");

/// Commands for delivery channels.
#[derive(Subcommand, Debug)]
pub enum ChannelCommand {
    /// Lists the channels and the state of their delivery. Secrets are not shown.
    #[command(add = Facts::READS)]
    List,
    /// Shows one channel.
    #[command(add = Facts::READS)]
    Show {
        /// Name of the channel.
        name: String,
    },
    /// Creates a channel.
    #[command(add = Facts::changes("POST /channels", Destroys::Nothing))]
    Create {
        /// Name of the channel.
        name: String,
        /// How it delivers.
        #[arg(value_parser = choice::<ChannelKind>(&["mail", "slack", "webhook"]))]
        kind: ChannelKind,
        /// Its settings.
        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// Changes the given settings of a channel. An empty value clears a setting.
    #[command(add = Facts::changes("PATCH /channels/{name}", Destroys::Nothing))]
    Set {
        /// Name of the channel.
        name: String,
        /// Its settings.
        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// Deletes a channel.
    #[command(add = Facts::changes("DELETE /channels/{name}", Destroys::Nothing))]
    Delete {
        /// Name of the channel.
        name: String,
    },
    /// Sends a test message from this host. Exits with 1 unless it is accepted for every recipient.
    #[command(add = Facts::READS)]
    Test {
        /// Name of the channel.
        name: String,
    },
}

/// Settings of a channel.
#[derive(Args, Debug)]
pub struct Settings {
    /// Alerts below this severity are not sent. Default: warning.
    #[arg(long, value_name = "SEVERITY")]
    #[arg(value_parser = choice::<Severity>(&["warning", "unknown", "critical", "super-critical"]))]
    min_severity: Option<Severity>,
    /// Whether messages are sent. Default: true.
    #[arg(long, value_name = "BOOL")]
    enabled: Option<bool>,
    /// Slack and webhook: the URL. Other users of this host can see it while the command runs.
    #[arg(long, conflicts_with = "url_file", value_parser = |text: &str| Ok::<_, String>(Secret(text.to_owned())))]
    #[arg(add = Mark::Secret)]
    url: Option<Secret>,
    /// Slack and webhook: reads the URL from a file, or from standard input for `-`.
    #[arg(long, value_name = "FILE")]
    url_file: Option<PathBuf>,
    /// Webhook: reads a bearer token from a file, or from standard input for `-`.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Mail: the SMTP server.
    #[arg(long, value_name = "HOST")]
    server: Option<String>,
    /// Mail: its port. Default: 587 for starttls, 465 for tls, 25 for none.
    #[arg(long)]
    port: Option<u16>,
    /// Mail: encryption. Default: starttls.
    #[arg(long, value_parser = choice::<MailSecurity>(&["starttls", "tls", "none"]))]
    security: Option<MailSecurity>,
    /// Mail: the sender.
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// Mail: a recipient. Repeat it for several.
    #[arg(long, value_name = "ADDRESS")]
    to: Vec<String>,
    /// Mail: the SMTP user.
    #[arg(long, value_name = "NAME")]
    username: Option<String>,
    /// Mail: reads the SMTP password from a file, or from standard input for `-`.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// PEM certificates to trust instead of the public certificate authorities.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

/// Parses one of `names` as the API does, with dashes for underscores.
fn choice<T>(names: &'static [&'static str]) -> impl TypedValueParser<Value = T>
where
    T: serde::de::DeserializeOwned + Clone + Send + Sync + 'static,
{
    PossibleValuesParser::new(names).try_map(|name| serde_json::from_value::<T>(name.replace('-', "_").into()))
}

impl Settings {
    fn to_change(&self) -> Result<ChannelChange> {
        let files = [&self.url_file, &self.token_file, &self.password_file, &self.ca_file];
        if files.iter().filter(|path| path.as_deref() == Some(Path::new("-"))).count() > 1 {
            return Err(crate::exit::usage("only one setting can be read from standard input"));
        }
        let secret = |path: &Option<PathBuf>| path.as_deref().map(input::secret_or_none).transpose();
        Ok(ChannelChange {
            enabled: self.enabled,
            min_severity: self.min_severity,
            url: secret(&self.url_file)?.map(Secret).or_else(|| self.url.clone()),
            token: secret(&self.token_file)?.map(Secret),
            server: self.server.clone(),
            port: self.port,
            security: self.security,
            from: self.from.clone(),
            to: Some(self.to.clone()).filter(|recipients| !recipients.is_empty()),
            username: self.username.clone(),
            password: secret(&self.password_file)?.map(Secret),
            ca_certificate: self.ca_file.as_deref().map(input::text).transpose()?,
        })
    }
}

pub(super) fn run(context: &Context, command: &ChannelCommand) -> Result<Report> {
    let report = |channel: ChannelInfo| Report::new(channel, |channel| print_channels(&[channel]));
    let all = || with_alerts(context, async |alerts| alerts.channels().await);
    match command {
        ChannelCommand::List => Ok(Report::new(all()?, |all| print_channels(&all))),
        ChannelCommand::Show { name } => CHANNEL.show(all()?, name),
        ChannelCommand::Create { name, kind, settings } => {
            let settings = settings.to_change()?;
            with_alerts(context, async |alerts| alerts.add_channel(name, *kind, settings).await).map(report)
        }
        ChannelCommand::Set { name, settings } => {
            let settings = settings.to_change()?;
            with_alerts(context, async |alerts| alerts.change_channel(name, settings).await).map(report)
        }
        ChannelCommand::Delete { name } => {
            with_alerts(context, async |alerts| alerts.remove_channel(name).await).map(Report::from)
        }
        ChannelCommand::Test { name } => {
            let cluster = context.name()?;
            let outcome = with_alerts(context, async |alerts| alerts.test_channel(cluster, name).await)?;
            let how = if outcome.delivered { "delivered only in part" } else { "not delivered" };
            let check = match &outcome.error {
                Some(error) => Err(anyhow!("the test message to channel {name} was {how}: {error}")),
                None => {
                    eprintln!("the test message to channel {name} was accepted");
                    Ok(())
                }
            };
            Ok(Report::json(outcome).checked(check))
        }
    }
}

fn print_channels(channels: &[ChannelInfo]) {
    let row = |it: &ChannelInfo| {
        let state = match (&it.last_error, it.last_delivery) {
            _ if !it.enabled => "disabled".to_owned(),
            (Some(error), _) => format!("last attempt failed: {error}"),
            (None, Some(at)) => format!("last delivery at {}", utc(at)),
            (None, None) => "no alert sent yet".to_owned(),
        };
        [it.name.clone(), it.kind.name().to_owned(), it.min_severity.label().to_owned(), it.destination.clone(), state]
    };
    print_table(["NAME", "KIND", "MIN SEVERITY", "DESTINATION", "STATE"], channels.iter().map(row));
}
