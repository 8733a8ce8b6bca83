//! `cairn user …` and `cairn token …`. The cluster key authorizes them, so they create the first administrator.

use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::table::print_table;
use crate::thing::Thing;
use crate::units::format_time;
use anyhow::Result;
use cairn_admin::access::tokens::{self, NewToken, Token, TokenUpdate};
use cairn_admin::access::users::{self, User};
use cairn_admin::access::{Role, Scope};
use cairn_command::facts::{Destroys, Facts};
pub(crate) use cairn_command::operations::with_store;
use cairn_service::{Batch, Store};
use cairn_types::Timestamp;
use clap::{Args, Subcommand};
use std::path::{Path, PathBuf};

const USER: Thing = Thing::new("user", "user");
const TOKEN: Thing = Thing::new("token", "token").by(&["id", "name"]);

/// Commands for users.
#[derive(Subcommand, Debug)]
pub enum UserCommand {
    /// Creates a user. The password is read from the terminal or from standard input.
    #[command(add = Facts::changes("POST /users", Destroys::Nothing))]
    Create {
        /// Name of the user.
        name: String,
        /// viewer, operator or admin.
        #[arg(long)]
        role: Role,
        /// Limits the user to this project.
        #[arg(long, value_name = "NAME")]
        project: Option<String>,
        /// Reads the password from the first line of this file.
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
    },
    /// Lists the users.
    #[command(add = Facts::READS)]
    List,
    /// Shows one user.
    #[command(add = Facts::READS)]
    Show {
        /// Name of the user.
        name: String,
    },
    /// Changes the role or the password of a user. A new password ends the user's sessions.
    #[command(add = Facts::changes("PATCH /users/{name}", Destroys::Nothing))]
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
    #[command(add = Facts::changes("DELETE /users/{name}", Destroys::Nothing))]
    Delete {
        /// Name of the user.
        name: String,
    },
}

/// Commands for tokens.
#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// Creates a token and prints it. It cannot be shown again.
    #[command(add = Facts::changes("POST /tokens", Destroys::Nothing))]
    Create {
        /// What it is for, such as `prometheus`.
        name: String,
        /// viewer, operator or admin.
        #[arg(long)]
        role: Role,
        /// Limits it to the volumes with this tag.
        #[arg(long, value_name = "KEY=VALUE", value_parser = cairn_command::lists::tag)]
        tag: Option<String>,
        /// Limits it to this project, whose keys and templates it may use unless it is given others.
        #[arg(long, value_name = "NAME", conflicts_with = "tag")]
        project: Option<String>,
        /// What it may use.
        #[command(flatten)]
        given: Given,
        /// The user that it belongs to and ends with. Default: none.
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// Makes it expire after this time, such as 90d.
        #[arg(long, value_name = "DURATION", value_parser = crate::units::lifetime)]
        expires_in: Option<u64>,
    },
    /// Replaces the keys or the templates that a token with a tag may use.
    #[command(add = Facts::changes("PATCH /tokens/{id}", Destroys::Nothing))]
    Set {
        /// Id of the token, or its name if no other token has it.
        id: String,
        /// What it may use.
        #[command(flatten)]
        given: Given,
    },
    /// Lists the tokens.
    #[command(add = Facts::READS)]
    List,
    /// Shows one token.
    #[command(add = Facts::READS)]
    Show {
        /// Id of the token, or its name if no other token has it.
        #[arg(value_name = "ID|NAME")]
        id: String,
    },
    /// Deletes a token, or all tokens of one creator.
    #[command(add = Facts::changes("DELETE /tokens/{id}", Destroys::Nothing))]
    Delete {
        /// Id of the token, or its name if no other token has it.
        #[arg(required_unless_present = "created_by")]
        id: Option<String>,
        /// Deletes every token that this person created, such as `sso:ann`, and prints them.
        #[arg(long, value_name = "NAME", conflicts_with = "id")]
        created_by: Option<String>,
    },
}

/// The keys and the templates of a token that is limited to a tag.
#[derive(Args, Debug)]
pub struct Given {
    /// An encryption key that a token with a tag may use; may be repeated. An empty value gives none.
    #[arg(long = "key", value_name = "NAME", value_delimiter = ',')]
    keys: Option<Vec<String>>,
    /// A template that a token with a tag may use; may be repeated. An empty value gives none.
    #[arg(long = "template", value_name = "NAME", value_delimiter = ',')]
    templates: Option<Vec<String>>,
}

impl Given {
    /// The lists, once their entries are known to exist.
    fn checked(&self, context: &Context) -> Result<TokenUpdate> {
        let names = |list: &Vec<String>| list.iter().filter(|it| !it.is_empty()).cloned().collect::<Vec<_>>();
        let keys = self.keys.as_ref().map(names);
        let templates = self.templates.as_ref().map(names);
        if keys.is_some() || templates.is_some() {
            let keys = keys.as_deref().unwrap_or_default();
            let templates = templates.as_deref().unwrap_or_default();
            context.with_local(async |local| Ok(tokens::check_given(local, keys, templates).await?))?;
        }
        Ok(TokenUpdate { keys, templates })
    }
}

fn read_password(file: Option<&Path>) -> Result<String> {
    crate::input::ask_secret("password", file, true)
}

/// Runs a `user` command.
pub fn user(context: &Context, command: &UserCommand) -> Result<Report> {
    let user = match command {
        UserCommand::Create { name, role, project, password_file } => {
            let password = read_password(password_file.as_deref())?;
            with_store(context, async |store| {
                users::create(store, Batch::new(), name, *role, project.clone(), &password).await
            })?
        }
        UserCommand::Set { name, role, password, password_file } => {
            let password = (*password || password_file.is_some()).then(|| read_password(password_file.as_deref()));
            let password = password.transpose()?;
            if role.is_none() && password.is_none() {
                return Err(usage("give --role, --password or --password-file"));
            }
            with_store(context, async |store| {
                users::update(store, Batch::new(), name, *role, password.as_deref()).await
            })?
        }
        UserCommand::Delete { name } => {
            return with_store(context, async |store| users::delete(store, Batch::new(), name).await).map(Report::from);
        }
        UserCommand::List => {
            let all = with_store(context, async |store| users::list(store).await)?;
            return Ok(Report::new(all, |all| print_users(&all)));
        }
        UserCommand::Show { name } => {
            return USER.show(with_store(context, async |store| users::list(store).await)?, name);
        }
    };
    Ok(Report::new(user, |user| print_users(&[user])))
}

/// Runs a `token` command.
pub fn token(context: &Context, command: &TokenCommand) -> Result<Report> {
    match command {
        TokenCommand::Create { name, role, tag, project, given, user, expires_in } => {
            let TokenUpdate { keys, templates } = given.checked(context)?;
            let keys = keys.unwrap_or_default();
            let templates = templates.unwrap_or_default();
            let name = name.clone();
            let user = user.clone();
            let tag = project.as_deref().map_or_else(|| tag.clone(), |name| Scope::of_project(name).tag());
            if let Some(name) = project {
                context.with_cluster(async |_, cluster| Ok(cairn_admin::projects::find(cluster, name).await?))?;
            }
            let new = NewToken { name, role: *role, user, tag, keys, templates, expires_in_seconds: *expires_in };
            let created = with_store(context, async |store| tokens::create(store, Batch::new(), new).await)?;
            Ok(Report::new(created, |created| println!("{}", created.token)))
        }
        TokenCommand::Set { given: Given { keys: None, templates: None }, .. } => {
            Err(usage("give --key or --template"))
        }
        TokenCommand::Set { id, given } => {
            let change = given.checked(context)?;
            let update =
                async |store: &Store| tokens::update(store, Batch::new(), &id_of(store, id).await?, change).await;
            let token = with_store(context, update)?;
            Ok(Report::new(token, |token| print_tokens(&[token])))
        }
        TokenCommand::List => {
            let all = with_store(context, async |store| tokens::list(store).await)?;
            Ok(Report::new(all, |all| print_tokens(&all)))
        }
        TokenCommand::Show { id } => TOKEN.show(with_store(context, async |store| tokens::list(store).await)?, id),
        TokenCommand::Delete { created_by: Some(creator), .. } => {
            let deleted = with_store(context, async |store| tokens::delete_created_by(store, creator).await)?;
            Ok(Report::new(deleted, |deleted| print_tokens(&deleted)))
        }
        TokenCommand::Delete { id: None, .. } => Err(usage("give a token or --created-by")),
        TokenCommand::Delete { id: Some(id), .. } => {
            with_store(context, async |store| tokens::delete(store, Batch::new(), &id_of(store, id).await?).await)
                .map(Report::from)
        }
    }
}

/// The id of the token that has this id or name.
async fn id_of(store: &Store, word: &str) -> cairn_admin::Result<String> {
    let all = tokens::list(store).await?;
    let named: Vec<&Token> = all.iter().filter(|token| token.name == word).collect();
    match named[..] {
        _ if all.iter().any(|token| token.id == word) => Ok(word.to_owned()),
        [] => Ok(word.to_owned()),
        [one] => Ok(one.id.clone()),
        _ => Err(cairn_admin::Error::Refused(format!("several tokens are named {word}; give an id"))),
    }
}

fn print_users(users: &[User]) {
    let row = |User { name, role, project, created_ns }: &User| {
        let role = project.as_ref().map_or_else(|| role.to_string(), |project| format!("{role} of {project}"));
        [name.clone(), role, format_time(Timestamp::from_nanos(*created_ns))]
    };
    print_table(["NAME", "ROLE", "CREATED"], users.iter().map(row));
}

fn print_tokens(tokens: &[Token]) {
    let row = |Token { id, name, role, user, tag, keys, templates, created_by, source, expires_ns, .. }: &Token| {
        let given =
            keys.iter().map(|it| format!(", key {it}")).chain(templates.iter().map(|it| format!(", template {it}")));
        let given: String = given.collect();
        let user = user.as_deref().unwrap_or("-");
        let tag = tag.as_deref().unwrap_or("-");
        let expires = expires_ns.map(Timestamp::from_nanos).map_or("never".to_owned(), format_time);
        let creator = created_by.as_deref().unwrap_or("-").to_owned();
        let source = source.as_deref().unwrap_or("-").to_owned();
        [id.clone(), name.clone(), role.to_string(), user.to_owned(), expires, format!("{tag}{given}"), creator, source]
    };
    print_table(["ID", "NAME", "ROLE", "USER", "EXPIRES", "TAG", "CREATOR", "SOURCE"], tokens.iter().map(row));
}
