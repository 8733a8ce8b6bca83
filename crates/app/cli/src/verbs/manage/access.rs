//! `cairn user …` and `cairn token …`. The cluster key authorizes them, so they create the first administrator.

use crate::context::Context;
use crate::exit::usage;
use crate::password::Password;
use crate::quote::escape;
use crate::units::format_time;
use anyhow::Result;
use cairn_admin::access::Role;
use cairn_admin::access::tokens::{self, NewToken, Token};
use cairn_admin::access::users::{self, User};
pub(crate) use cairn_command::operations::{audited, with_store};
use clap::Subcommand;
use std::path::{Path, PathBuf};

/// Commands for users.
#[derive(Subcommand, Debug)]
pub enum UserCommand {
    /// Creates a user. The password is read from the terminal or from standard input.
    Create {
        /// Name of the user.
        name: String,
        /// viewer, operator or admin.
        #[arg(long)]
        role: Role,
        /// Reads the password from the first line of this file.
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
    },
    /// Lists the users.
    List,
    /// Changes the role or the password of a user. A new password ends the user's sessions.
    Set {
        /// Name of the user.
        name: String,
        /// viewer, operator or admin.
        #[arg(long)]
        role: Option<Role>,
        /// Reads a new password from the terminal or from standard input.
        #[arg(long)]
        password: bool,
        /// Reads a new password from the first line of this file.
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
    },
    /// Deletes a user, with the user's tokens and sessions.
    Delete {
        /// Name of the user.
        name: String,
    },
}

/// Commands for tokens.
#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// Creates a token and prints it. It cannot be shown again.
    Create {
        /// What it is for, such as `prometheus`.
        name: String,
        /// viewer, operator or admin.
        #[arg(long)]
        role: Role,
        /// Limits it to the volumes with this tag.
        #[arg(long, value_name = "KEY=VALUE")]
        tag: Option<String>,
        /// The user that it belongs to and ends with. Default: none.
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// Makes it expire after this time, such as 90d.
        #[arg(long, value_name = "DURATION", value_parser = crate::units::seconds)]
        expires_in: Option<u64>,
    },
    /// Lists the tokens.
    List,
    /// Deletes a token.
    Delete {
        /// Id of the token, or its name if no other token has it.
        id: String,
    },
}

fn read_password(file: Option<&Path>) -> Result<String> {
    Password::ask_with("Password: ", file, true).map(|password| password.text().to_owned())
}

pub(super) fn user(context: &Context, command: &UserCommand) -> Result<()> {
    let user = match command {
        UserCommand::Create { name, role, password_file } => {
            let password = read_password(password_file.as_deref())?;
            let batch = audited(&format!("user create {name} --role {role}"));
            with_store(context, async |store| users::create(store, batch, name, *role, &password).await)?
        }
        UserCommand::Set { name, role, password, password_file } => {
            let password = (*password || password_file.is_some()).then(|| read_password(password_file.as_deref()));
            let password = password.transpose()?;
            let flags = [role.map(|role| format!(" --role {role}")), password.as_ref().map(|_| " --password".into())];
            let flags: String = flags.into_iter().flatten().collect();
            if flags.is_empty() {
                return Err(usage("give --role, --password or --password-file"));
            }
            let batch = audited(&format!("user set {name}{flags}"));
            with_store(context, async |store| users::update(store, batch, name, *role, password.as_deref()).await)?
        }
        UserCommand::Delete { name } => {
            let batch = audited(&format!("user delete {name}"));
            return with_store(context, async |store| users::delete(store, batch, name).await);
        }
        UserCommand::List => {
            let all = with_store(context, async |store| users::list(store).await)?;
            return print(context, &all, || print_users(&all));
        }
    };
    print(context, &user, || print_users(std::slice::from_ref(&user)))
}

pub(super) fn token(context: &Context, command: &TokenCommand) -> Result<()> {
    match command {
        TokenCommand::Create { name, role, tag, user, expires_in } => {
            let flags = [("tag", tag), ("user", user)].into_iter();
            let flags: String =
                flags.filter_map(|(flag, value)| Some(format!(" --{flag} {}", value.as_ref()?))).collect();
            let batch = audited(&format!("token create {name} --role {role}{flags}"));
            let (name, user, tag) = (name.clone(), user.clone(), tag.clone());
            let new = NewToken { name, role: *role, user, tag, expires_in_seconds: *expires_in };
            let created = with_store(context, async |store| tokens::create(store, batch, new).await)?;
            print(context, &created, || println!("{}", created.token))
        }
        TokenCommand::List => {
            let all = with_store(context, async |store| tokens::list(store).await)?;
            print(context, &all, || print_tokens(&all))
        }
        TokenCommand::Delete { id } => with_store(context, async |store| {
            let all = tokens::list(store).await?;
            let named: Vec<&Token> = all.iter().filter(|token| token.name == *id).collect();
            let id = match named[..] {
                _ if all.iter().any(|token| token.id == *id) => id,
                [] => id,
                [one] => &one.id,
                _ => return Err(cairn_admin::Error::Refused(format!("several tokens are named {id}; give an id"))),
            };
            tokens::delete(store, audited(&format!("token delete {id}")), id).await
        }),
    }
}

fn print(context: &Context, value: &impl serde::Serialize, as_text: impl FnOnce()) -> Result<()> {
    match context.json() {
        true => println!("{}", serde_json::to_string_pretty(value)?),
        false => as_text(),
    }
    Ok(())
}

fn print_users(users: &[User]) {
    println!("{:<24} {:<9} CREATED", "NAME", "ROLE");
    users.iter().for_each(|user| println!("{:<24} {:<9} {}", user.name, user.role, format_time(user.created_ns)));
}

fn print_tokens(tokens: &[Token]) {
    println!("{:<17} {:<20} {:<9} {:<16} {:<21} TAG", "ID", "NAME", "ROLE", "USER", "EXPIRES");
    for Token { id, name, role, user, tag, expires_ns, .. } in tokens {
        let (user, tag) = (user.as_deref().unwrap_or("-"), escape(tag.as_deref().unwrap_or("-")));
        let expires = expires_ns.map_or("never".to_owned(), format_time);
        println!("{id:<17} {name:<20} {role:<9} {user:<16} {expires:<21} {tag}");
    }
}
