//! `cairn iscsi account`: CHAP accounts.

use super::{show, with_handle};
use crate::context::Context;
use crate::report::Report;
use crate::thing::Thing;
use anyhow::Result;
use cairn_command::facts::{Destroys, Facts};
use cairn_iscsi::config::{self, Account, AccountChange, Mutual, Secret};
use clap::{Args, Subcommand};
use std::path::{Path, PathBuf};

const ACCOUNT: Thing = Thing::new("iscsi account", "CHAP account").by(&["user"]);

/// The subcommands of `cairn iscsi account`.
#[derive(Subcommand, Debug)]
pub enum AccountCommand {
    /// Shows one CHAP account.
    #[command(add = Facts::READS)]
    Show {
        /// Name of the account.
        user: String,
    },
    /// Creates a CHAP account. Secrets come from the terminal, standard input or files.
    #[command(add = Facts::changes("POST /iscsi/accounts", Destroys::Nothing))]
    Create(Secrets),
    /// Changes the secret of a CHAP account, or with --mutual-user its mutual credentials. Sessions go on.
    #[command(add = Facts::changes("PATCH /iscsi/accounts/{user}", Destroys::Nothing))]
    Set {
        /// The account and its secrets.
        #[command(flatten)]
        secrets: Secrets,
        /// Removes the credentials for mutual CHAP.
        #[arg(long, conflicts_with = "mutual_user")]
        no_mutual: bool,
    },
    /// Lists the CHAP accounts and the targets that accept them.
    #[command(add = Facts::READS)]
    List {
        /// Shows only this account.
        #[arg(short, long)]
        user: Option<String>,
    },
    /// Deletes a CHAP account.
    #[command(add = Facts::changes("DELETE /iscsi/accounts/{user}", Destroys::Nothing))]
    Delete {
        /// Name of the account.
        #[arg(short, long)]
        user: String,
        /// Also removes it from the targets that accept it, and closes its sessions.
        #[arg(short, long)]
        force: bool,
    },
}

/// A CHAP account and where its secrets come from.
#[derive(Args, Debug)]
pub struct Secrets {
    /// Name that the initiator gives.
    #[arg(short, long)]
    user: String,
    /// File whose first line is the initiator's secret: 12 to 255 bytes, at most 16 for Windows.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Name that the target gives in mutual CHAP. Its secret is read after the initiator's.
    #[arg(long, value_name = "USER")]
    mutual_user: Option<String>,
    /// File whose first line is the target's secret.
    #[arg(long, value_name = "FILE", requires = "mutual_user")]
    mutual_secret_file: Option<PathBuf>,
}

pub(super) fn run(context: &Context, command: &AccountCommand) -> Result<Report> {
    let all = |user: Option<&str>| with_handle(context, async |it| Ok(config::accounts(it, user).await?));
    let account = match command {
        AccountCommand::List { user } => return Ok(Report::new(all(user.as_deref())?, |all| show::accounts(&all))),
        AccountCommand::Show { user } => return ACCOUNT.show(all(None)?, user),
        AccountCommand::Delete { user, force } => {
            return with_handle(context, async |it| Ok(config::delete_account(it, user, *force).await?.into()));
        }
        AccountCommand::Create(secrets) => {
            let account = Account { user: secrets.user.clone(), secret: secrets.secret()?, mutual: secrets.mutual()? };
            with_handle(context, async |it| Ok(config::create_account(it, &account).await?))?
        }
        AccountCommand::Set { secrets, no_mutual } => {
            let has_secret = secrets.secret_file.is_some() || (secrets.mutual_user.is_none() && !no_mutual);
            let secret = has_secret.then(|| secrets.secret()).transpose()?;
            let edit = AccountChange { secret, mutual: secrets.mutual()?, no_mutual: *no_mutual };
            with_handle(context, async |it| Ok(config::set_account(it, &secrets.user, &edit).await?))?
        }
    };
    Ok(Report::new(account, |account| show::accounts(&[account])))
}

impl Secrets {
    fn secret(&self) -> Result<Secret> {
        read_secret(&self.user, self.secret_file.as_deref())
    }

    fn mutual(&self) -> Result<Option<Mutual>> {
        let Some(user) = self.mutual_user.clone() else { return Ok(None) };
        Ok(Some(Mutual { secret: read_secret(&user, self.mutual_secret_file.as_deref())?, user }))
    }
}

fn read_secret(user: &str, file: Option<&Path>) -> Result<Secret> {
    crate::input::ask_secret(&format!("CHAP secret of {}", cairn_types::text::escape(user)), file, true).map(Secret)
}
