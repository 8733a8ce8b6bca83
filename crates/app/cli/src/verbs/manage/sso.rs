//! `cairn sso …`.

use crate::context::Context;
use crate::input;
use crate::report::Report;
use anyhow::Result;
use cairn_admin::access::sso::{self, SsoChange};
use cairn_command::facts::{Destroys, Facts};
use cairn_command::operations::with_store;
use cairn_service::Batch;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// Commands for single sign-on.
#[derive(Subcommand, Debug)]
pub enum SsoCommand {
    /// Shows the provider and the roles of its groups.
    #[command(add = Facts::READS)]
    Show,
    /// Sets up single sign-on, or changes it. What is not given stays as it is.
    #[command(add = Facts::changes("PATCH /sso", Destroys::Nothing))]
    Set(Box<Settings>),
    /// Switches single sign-on off, and ends the sessions of all who came from the provider.
    #[command(add = Facts::changes("DELETE /sso", Destroys::Nothing))]
    Delete,
}

/// Options of `sso set`.
#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub struct Settings {
    /// URL of the OpenID Connect provider, such as `https://id.example.com/realms/staff`.
    #[arg(long, value_name = "URL")]
    issuer: Option<String>,
    /// Name of this cluster at the provider.
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// File with the client's secret, or - for standard input. A public client has none.
    #[arg(long, value_name = "FILE")]
    client_secret_file: Option<PathBuf>,
    /// A group whose members are administrators; may be repeated. It replaces the list; an empty value gives none.
    #[arg(long, value_name = "GROUP")]
    admin_group: Option<Vec<String>>,
    /// The same for operators.
    #[arg(long, value_name = "GROUP")]
    operator_group: Option<Vec<String>>,
    /// The same for viewers.
    #[arg(long, value_name = "GROUP")]
    viewer_group: Option<Vec<String>>,
    /// What the login page calls the provider.
    #[arg(long, value_name = "TEXT")]
    label: Option<String>,
    /// The claim that lists a person's groups; dots lead into objects. Default: groups.
    #[arg(long, value_name = "CLAIM")]
    groups_claim: Option<String>,
    /// The claim that names a person. Default: `preferred_username`.
    #[arg(long, value_name = "CLAIM")]
    name_claim: Option<String>,
    /// A scope to ask for; may be repeated. Unless the list is exact, profile, email and groups are added if offered.
    #[arg(long, value_name = "SCOPE", value_delimiter = ',')]
    scope: Option<Vec<String>>,
    /// Asks only for openid and the scopes of --scope. Default: true if they include profile.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    exact_scopes: Option<bool>,
    /// PEM certificates to trust instead of the public certificate authorities.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Ends the sessions of all who came from the provider.
    #[arg(long)]
    end_sessions: bool,
}

impl Settings {
    fn to_change(&self) -> Result<SsoChange> {
        Ok(SsoChange {
            issuer: self.issuer.clone(),
            client_id: self.client_id.clone(),
            client_secret: self.client_secret_file.as_deref().map(input::secret_or_none).transpose()?,
            label: self.label.clone(),
            groups_claim: self.groups_claim.clone(),
            name_claim: self.name_claim.clone(),
            scopes: self.scope.clone(),
            exact_scopes: self.exact_scopes,
            admin_groups: self.admin_group.clone(),
            operator_groups: self.operator_group.clone(),
            viewer_groups: self.viewer_group.clone(),
            ca_certificate: self.ca_file.as_deref().map(input::text).transpose()?,
            end_sessions: self.end_sessions,
        })
    }
}

pub fn run(context: &Context, command: &SsoCommand) -> Result<Report> {
    let shown = match command {
        SsoCommand::Show => with_store(context, async |store| sso::require(store).await)?.value.settings,
        SsoCommand::Set(settings) => {
            let change = settings.to_change()?;
            context.with_local(async |local| Ok(cairn_mgmt::sso::set(local, change).await?))?
        }
        SsoCommand::Delete => {
            return with_store(context, async |store| sso::delete(store, Batch::new()).await).map(Report::from);
        }
    };
    Ok(Report::new(shown, |shown| {
        let line = |name: &str, value: &str| println!("{name:<16} {value}");
        line("Issuer", &shown.issuer);
        line("Client id", &shown.client_id);
        line("Label", &shown.label);
        line("Name claim", &shown.name_claim);
        line("Groups claim", &shown.groups_claim);
        line("Exact scopes", if shown.exact_scopes { "yes" } else { "no" });
        shown.scopes.iter().for_each(|scope| line(if shown.exact_scopes { "Scope" } else { "Further scope" }, scope));
        for (role, groups) in shown.roles() {
            groups.iter().for_each(|group| line(&format!("Role {role}"), group));
        }
    }))
}
