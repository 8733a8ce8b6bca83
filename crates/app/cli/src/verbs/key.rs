//! `cairn key`: the master keys of encryption at rest.

use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::table::print_table;
use crate::thing::Thing;
use crate::units::format_time;
use anyhow::{Context as _, Result, anyhow};
use cairn_admin::keys::{self, EncryptionKey, SecretSource, WrappedKey};
use cairn_admin::{Local, secrets};
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_objects::Node;
use cairn_objects::catalog::Catalog;
use cairn_service::Handle;
use cairn_types::Timestamp;
use cairn_wire::mds::SessionKind;
use clap::{Args, Subcommand};
use serde_json::json;
use std::path::{Path, PathBuf};

const KEY: Thing = Thing::new("key", "key").by(&["name", "id"]);

/// Files and directories that a listing examines by default.
const FILES_MAX: usize = 10_000;

/// Where the secret that wraps a key comes from.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub struct SecretArgs {
    /// File that holds the secret: at least 32 random bytes.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Shell command that prints the secret.
    #[arg(long, value_name = "COMMAND", add = Mark::Secret)]
    command: Option<String>,
}

impl SecretArgs {
    fn source(&self) -> Result<SecretSource> {
        let Some(file) = &self.file else { return Ok(SecretSource::Command(self.command.clone().unwrap_or_default())) };
        secret_file(file)
    }
}

/// A file from which this host is to read a secret from now on.
pub(super) fn secret_file(file: &std::path::Path) -> Result<SecretSource> {
    let file = std::path::absolute(file).context("resolve the path of the secret")?;
    if ["/run", "/tmp", "/dev/shm"].iter().any(|dir| file.starts_with(dir)) {
        eprintln!("warning: {} may not survive a reboot, and Cairn keeps no copy of the secret", file.display());
    }
    Ok(SecretSource::File(file))
}

/// The subcommands of `cairn key`.
#[derive(Subcommand, Debug)]
pub enum KeyCommand {
    /// Generates a key, wraps it with a secret, and loads it on this host.
    #[command(add = Facts::changes("POST /keys/{name}", Destroys::Nothing))]
    Create {
        /// Name of the key.
        name: String,
        /// The secret.
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// Checks the secret of a key, and records where this host gets it.
    #[command(
        add = Facts::changes_without_route("the cluster never names a file or a command of a host", Destroys::Nothing)
    )]
    Load {
        /// Name of the key.
        name: String,
        /// The secret.
        #[command(flatten)]
        secret: SecretArgs,
        /// Changes to the secret of an imported export that is older than the key, or cannot be compared with it.
        #[arg(long)]
        force: bool,
    },
    /// Wraps a key with a new secret. The current one must be loaded on this host. No data is rewritten.
    #[command(add = Facts::changes("POST /keys/{name}/rotate", Destroys::Nothing))]
    Rotate {
        /// Name of the key.
        name: String,
        /// The new secret.
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// Deletes a key that nothing uses.
    #[command(add = Facts::changes("DELETE /keys/{name}", Destroys::Named))]
    Delete {
        /// Name or id of the key.
        name: String,
        /// Does not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
    /// Lists the keys.
    #[command(add = Facts::READS)]
    List {
        /// Examines all files and directories for their keys, and not only the first 10,000.
        #[arg(long)]
        all_files: bool,
    },
    /// Shows one key.
    #[command(add = Facts::READS)]
    Show {
        /// Name or id of the key.
        #[arg(value_name = "NAME|ID")]
        name: String,
    },
    /// Prints a key in wrapped form, for a backup or for another cluster.
    #[command(add = Facts::READS)]
    Export {
        /// Name of the key, or the id of a deleted one.
        name: String,
    },
    /// Adds a key that `cairn key export` printed, or lets `key load` accept the secret of that export.
    #[command(add = Facts::changes("POST /keys", Destroys::Nothing))]
    Import {
        /// File with the exported key.
        file: PathBuf,
        /// Gives the key another name in this cluster.
        #[arg(long)]
        name: Option<String>,
    },
    /// Stores S3 keys, CHAP secrets, alert channels and the key for links to peers wrapped by a key.
    #[command(add = Facts::changes("PUT /security/secrets-key", Destroys::Nothing))]
    WrapSecrets {
        /// Name of the key. Default: the key that was chosen before, or else the cluster password.
        name: Option<String>,
        /// Goes on although some hosts have not loaded the key.
        #[arg(long)]
        force: bool,
    },
    /// Stores the secrets of services in plain again.
    #[command(add = Facts::changes("DELETE /security/secrets-key", Destroys::Nothing))]
    UnwrapSecrets,
}

pub fn run(context: &Context, command: &KeyCommand) -> Result<Report> {
    if let KeyCommand::Delete { name, yes } = command {
        crate::confirm::require(*yes, &format!("this deletes key {name}")).map_err(crate::confirm::as_usage)?;
    }
    context.with_local(async |local| {
        Ok(match command {
            KeyCommand::Create { name, secret } => {
                let key = keys::create(local, name, &secret.source()?).await?;
                eprintln!("created key {name}; run `cairn key load {name}` on the other hosts that will use it");
                eprintln!("back up the secret and the output of `cairn key export {name}`: the data needs both");
                Report::json(json!({"id": key.id, "name": key.name})).compact()
            }
            KeyCommand::Load { name, secret, force } => {
                if keys::load_with(local, name, &secret.source()?, *force).await? {
                    eprintln!("key {name} now has the secret of its imported export; load it on the other hosts");
                    finish_rotation(local, name).await?;
                }
                eprintln!("this host can now open the volumes of key {name}");
                Report::done()
            }
            KeyCommand::Rotate { name, secret } => {
                keys::rotate(local, name, &secret.source()?).await?;
                eprintln!("key {name} has a new secret; load it on the other hosts, and export the key again");
                let warnings = finish_rotation(local, name).await?;
                let outcome = match warnings.len() {
                    0 => Ok(()),
                    count => Err(anyhow!("the secret has changed, but {count} backup target(s) were not updated")),
                };
                Report::json(json!({"ok": outcome.is_ok(), "warnings": warnings})).compact().checked(outcome)
            }
            KeyCommand::Delete { name, .. } => {
                let config = context.client_config(SessionKind::Client, "command line")?;
                let objects = async { Ok(Node::guest(local, &config).await?) };
                let key = keys::delete(local, name, async |key| catalog(local).key_user(key, objects).await).await?;
                eprintln!("deleted key {}; `cairn key export {}` still prints it in wrapped form", key.name, key.id);
                eprintln!("keep its secret for as long as a backup or a stream is encrypted with it");
                super::volume::warn(cairn_backup::owned::readable_without(local, &key.id).await?);
                Report::json(json!({"id": key.id, "name": key.name}))
            }
            KeyCommand::List { all_files } => {
                list(context, local, if *all_files { usize::MAX } else { FILES_MAX }).await?
            }
            KeyCommand::Show { name } => KEY.show(list_with_users(local, FILES_MAX).await?, name)?,
            KeyCommand::Export { name } => {
                let key = keys::export(local, name).await?;
                let text = serde_json::to_string_pretty(&key)?;
                Report::text(key, text)
            }
            KeyCommand::Import { file, name } => {
                let mut key = read_export(file)?;
                key.name = name.clone().unwrap_or(key.name);
                match keys::import(local, &key).await? {
                    None => {
                        eprintln!("imported key {0}; run `cairn key load {0}` on the hosts that will use it", key.name)
                    }
                    Some(name) => eprintln!(
                        "this cluster has the key as {name}, with another secret; to change to that of this export, \
                         give it to `cairn key load {name}`"
                    ),
                }
                Report::done()
            }
            KeyCommand::WrapSecrets { name, force } => {
                let report = match name {
                    Some(name) => {
                        report(secrets::wrap(local, name, *force).await?, &format!("wrapped with key {name}"))
                    }
                    None => report(secrets::wrap_all(local, *force).await?, "wrapped"),
                };
                eprintln!("earlier backups of the metadata have them as they were; replace those that may have leaked");
                report
            }
            KeyCommand::UnwrapSecrets => report(secrets::unwrap(local).await?, "stored in plain"),
        })
    })
}

/// Gives the backup targets the new wrapping of a key, and names the targets and hosts that keep the old one.
/// Returns what it has said of the targets.
async fn finish_rotation(local: &Local, name: &str) -> Result<Vec<String>> {
    if let Some(hosts) = secrets::describe_stale_hosts(local, &keys::find(local, name).await?).await? {
        eprintln!("warning: {}", crate::quote::escape(&hosts));
    }
    let failures = cairn_backup::targets::refresh_key(local, name).await?;
    for failure in &failures {
        let advice = "until a backup is made or verified there with this key, a new cluster needs a fresh export too";
        eprintln!("warning: {}; {advice}", crate::quote::escape(failure));
    }
    Ok(failures)
}

fn catalog(local: &Local) -> Catalog {
    Catalog::new(Handle::attach(&local.client, &local.cluster))
}

async fn list_with_users(local: &Local, files_max: usize) -> Result<Vec<EncryptionKey>> {
    let mut keys = keys::list_counted(local, files_max).await?;
    if keys.iter().any(|key| key.may_have_files) {
        eprintln!("note: not all files were examined for their keys; `cairn key list --all-files` does that");
    }
    if !local.client.trust().is_limited() {
        catalog(local).add_key_users(&mut keys).await?;
    }
    Ok(keys)
}

fn report(records: usize, state: &str) -> Report {
    eprintln!("the secrets of services are {state} (records: {records})");
    Report::json(json!({ "records": records })).compact()
}

pub(super) fn read_export(path: &Path) -> Result<WrappedKey> {
    let text = crate::input::text(path)?;
    serde_json::from_str(&text).map_err(|_| usage(format!("{} was not written by `cairn key export`", path.display())))
}

async fn list(context: &Context, local: &Local, files_max: usize) -> Result<Report> {
    let keys = list_with_users(local, files_max).await?;
    // Only the table says whether a key is loaded, which may run the command that prints its secret.
    if context.json() {
        return Ok(Report::json(keys));
    }
    let mut rows = Vec::new();
    let word = |is_true| if is_true { "yes" } else { "no" };
    for key in &keys {
        // A rotation on another host leaves this one with a source that no longer works.
        let loaded = match SecretSource::load(&local.client, &key.name) {
            Ok(Some(source)) => match keys::find(local, &key.name).await?.open_with(&source).await {
                Ok(_) => "yes",
                Err(error) => {
                    eprintln!("warning: {error}");
                    "failed"
                }
            },
            _ => "no",
        };
        let s3 = word(key.s3);
        let set = format_time(Timestamp::from_nanos(key.rotated_ns.unwrap_or(key.created_ns)));
        let users = if key.used_by.is_empty() { "-".to_owned() } else { key.used_by.join(", ") };
        let name = key.name.clone();
        let id = key.id.clone();
        rows.push([name, id, key.volumes.to_string(), s3.to_owned(), loaded.to_owned(), set, users]);
        if key.secrets {
            eprintln!("key {} wraps the stored secrets of services", key.name);
        }
    }
    Ok(Report::new(keys, |_| {
        print_table(["NAME", "ID", "VOLUMES", "S3", "LOADED", "SECRET SET", "ALSO USED BY"], rows)
    }))
}
