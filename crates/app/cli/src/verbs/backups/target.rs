//! `cairn backup target …`: where backups are kept.

use crate::context::Context;
use crate::exit::usage;
use crate::input;
use crate::report::Report;
use crate::thing::Thing;
use crate::verbs::clusters::or_dash;
use crate::verbs::diagnose::print_table;
use crate::verbs::manage::access::with_store;
use anyhow::{Result, anyhow};
use cairn_backup::probes::{self, TargetCheck};
use cairn_backup::targets::{self, BackupTarget};
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_types::format_size;
use clap::{Args, Subcommand};
use std::path::{Path, PathBuf};

const TARGET: Thing = Thing::new("backup target", "backup target");

/// The directories that the sandbox of the agent's unit leaves writable for backups.
const WRITABLE: [&str; 4] = ["/backup", "/mnt/backup", "/srv/backup", "/var/backups"];

/// Commands for targets.
#[derive(Subcommand, Debug)]
pub enum TargetCommand {
    /// Adds a bucket of an S3 service, or a directory. It must be reachable from this host, and the agents try it too.
    #[command(add = Facts::changes("POST /backup-targets", Destroys::Nothing))]
    Create {
        /// Name of the target.
        name: String,
        /// `s3://BUCKET[/PREFIX]` with --endpoint, `https://HOST/BUCKET[/PREFIX]`, or a directory.
        #[arg(id = "place", value_name = "URL")]
        url: String,
        /// How to reach a bucket.
        #[command(flatten)]
        access: AccessArgs,
        /// What goes to it.
        #[command(flatten)]
        settings: SettingsArgs,
    },
    /// Changes the given settings of a target.
    #[command(add = Facts::changes("PUT /backup-targets/{name}", Destroys::Nothing))]
    Set {
        /// Name of the target.
        name: String,
        /// Its new place. No backup is moved.
        #[arg(id = "place", long = "url", value_name = "URL")]
        url: Option<String>,
        /// How to reach a bucket.
        #[command(flatten)]
        access: AccessArgs,
        /// What goes to it.
        #[command(flatten)]
        settings: SettingsArgs,
    },
    /// Has each agent list a target, and write and delete an object there. Exits with 1 if none can.
    #[command(add = Facts::changes("POST /backup-targets/{name}/check", Destroys::Nothing))]
    Check {
        /// Name of the target.
        name: String,
    },
    /// Lists the targets.
    #[command(add = Facts::READS)]
    List,
    /// Shows one backup target.
    #[command(add = Facts::READS)]
    Show {
        /// Name of the target.
        name: String,
    },
    /// Forgets a target. Its backups stay on it.
    #[command(add = Facts::changes("DELETE /backup-targets/{name}", Destroys::Nothing))]
    Delete {
        /// Name of the target.
        name: String,
    },
}

/// How to reach a bucket.
#[derive(Args, Debug)]
pub struct AccessArgs {
    /// URL of the S3 service, such as `https://s3.eu-west-1.amazonaws.com`.
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Its region. Default: us-east-1.
    #[arg(long)]
    region: Option<String>,
    /// The access key. Without it, `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` give a new target both keys.
    #[arg(long, value_name = "KEY")]
    access_key: Option<String>,
    /// File whose first line is the secret key. Default: the terminal asks, or standard input has it.
    #[arg(long, value_name = "FILE")]
    secret_key_file: Option<PathBuf>,
    /// File with the token of temporary credentials. With the keys of the environment, `AWS_SESSION_TOKEN` gives it.
    #[arg(long, value_name = "FILE", requires = "access_key")]
    session_token_file: Option<PathBuf>,
    /// An HTTP proxy, as `http://[USER@]HOST:PORT`. Default: `HTTPS_PROXY` of each process, which an agent may lack.
    #[arg(long, value_name = "URL", add = Mark::Secret)]
    proxy: Option<String>,
    /// File whose first line is the password of the proxy's user.
    #[arg(long, value_name = "FILE")]
    proxy_password_file: Option<PathBuf>,
    /// File with the certificates to trust in place of the public authorities. One may be the service's own.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Puts the bucket into the host name of requests, instead of their path.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    virtual_host: Option<bool>,
}

/// What goes to a target.
#[derive(Args, Debug)]
pub struct SettingsArgs {
    /// Encrypts new backups with this key. With `none`, only those of encrypted volumes are.
    #[arg(long, value_name = "KEY")]
    encrypt: Option<String>,
    /// Most bytes per second that backups send, such as 100M; 0 for no limit.
    #[arg(long, value_name = "SIZE", value_parser = crate::units::rate)]
    bandwidth_limit: Option<u64>,
    /// Sends a backup of the metadata every hour.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    metadata: Option<bool>,
    /// Keeps a backup of the users, keys, policies and other settings. Default: true for a target with a key.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    configuration: Option<bool>,
}

/// A directory is stored as an absolute path. A bare word is more likely a bucket.
pub(super) fn absolute(url: &str) -> Result<String> {
    let is_relative = url == "." || url.starts_with("./") || url.starts_with("../");
    if !is_relative {
        return Ok(url.to_owned());
    }
    let path = std::fs::canonicalize(url).or_else(|_| std::path::absolute(url));
    path?.into_os_string().into_string().map_err(|_| usage("the path of the directory is not UTF-8"))
}

impl AccessArgs {
    pub(super) fn apply(&self, mut target: BackupTarget) -> Result<BackupTarget> {
        let variable = |name: &str| std::env::var(name).ok().filter(|it| !it.is_empty());
        let is_bucket = target.url.contains("://") && !target.url.starts_with("file:");
        let from_environment = variable("AWS_ACCESS_KEY_ID").filter(|_| is_bucket && target.access_key.is_none());
        let access_key = self.access_key.clone().or(from_environment);
        if access_key.is_some() || self.secret_key_file.is_some() {
            let is_its_pair = self.secret_key_file.is_none() && access_key == variable("AWS_ACCESS_KEY_ID");
            target.secret_key = match variable("AWS_SECRET_ACCESS_KEY").filter(|_| is_its_pair) {
                Some(secret) => Some(secret),
                None => Some(input::ask_secret("secret key", self.secret_key_file.as_deref(), false)?),
            };
            target.session_token = match &self.session_token_file {
                Some(path) => Some(input::secret(path)?),
                None => variable("AWS_SESSION_TOKEN").filter(|_| access_key == variable("AWS_ACCESS_KEY_ID")),
            };
        }
        if let Some(path) = &self.ca_file {
            target.ca_certificate = Some(input::text(path)?);
        }
        if let Some(path) = &self.proxy_password_file {
            target.proxy_password = Some(input::secret(path)?);
        }
        let given = |new: &Option<String>, old: Option<String>| new.clone().or(old).filter(|it| !it.is_empty());
        Ok(BackupTarget {
            endpoint: given(&self.endpoint, target.endpoint),
            region: given(&self.region, target.region),
            proxy: given(&self.proxy, target.proxy),
            access_key: access_key.or(target.access_key),
            virtual_host: self.virtual_host.unwrap_or(target.virtual_host),
            ..target
        })
    }
}

impl SettingsArgs {
    fn apply(&self, target: BackupTarget) -> BackupTarget {
        let key = self.encrypt.clone().or(target.encryption_key);
        BackupTarget {
            encryption_key: key.filter(|key| key != cairn_admin::inheritance::NO_KEY),
            bandwidth_limit: self.bandwidth_limit.unwrap_or(target.bandwidth_limit),
            metadata: self.metadata.unwrap_or(target.metadata),
            configuration: self.configuration.or(target.configuration),
            ..target
        }
    }
}

pub(super) fn run(context: &Context, command: &TargetCommand) -> Result<Report> {
    let (new, is_changed) = match command {
        TargetCommand::Create { name, url, access, settings } => {
            let new = BackupTarget { name: name.clone(), url: absolute(url)?, ..BackupTarget::default() };
            (settings.apply(access.apply(new)?), false)
        }
        TargetCommand::Set { name, url, access, settings } => {
            let old = with_store(context, async |store| targets::get(store, Some(name)).await)?;
            let url = url.as_deref().map_or(Ok(old.url.clone()), absolute)?;
            (settings.apply(access.apply(BackupTarget { url, ..old })?), true)
        }
        TargetCommand::Check { name } => {
            let check = context.with_local(async |local| Ok(probes::check(local, name).await?))?;
            let outcome = check.problem.as_ref().map_or(Ok(()), |problem| Err(anyhow!("target {name}: {problem}")));
            return Ok(Report::new(check, |check| print_check(&check)).checked(outcome));
        }
        TargetCommand::Delete { name } => {
            return context.with_local(async |local| Ok(targets::remove(local, name).await?.into()));
        }
        TargetCommand::List => {
            let all = with_store(context, async |store| targets::list(store).await)?;
            return Ok(Report::new(all, |all| print(&all)));
        }
        TargetCommand::Show { name } => {
            return TARGET.show(with_store(context, async |store| targets::list(store).await)?, name);
        }
    };
    let name = new.name.clone();
    let is_temporary = new.session_token.is_some();
    let (target, problem) = context.with_local(async |local| {
        let target =
            if is_changed { targets::update(local, &name, new).await? } else { targets::add(local, new).await? };
        Ok((target, probes::check(local, &name).await.map_or_else(|error| Some(error.to_string()), |it| it.problem)))
    })?;
    if let Some(problem) = &problem {
        eprintln!(
            "warning: target {name}: {}; try again with `cairn backup target check {name}`",
            crate::quote::escape(problem)
        );
    }
    if is_temporary {
        eprintln!("warning: these credentials are temporary; when they expire, give new ones to `backup target set`");
    }
    let is_hidden = |path: &Path| path.is_absolute() && !WRITABLE.iter().any(|dir| path.starts_with(dir));
    if problem.is_some() && is_hidden(Path::new(&target.url)) && Path::new("/run/systemd/system").exists() {
        eprintln!(
            "note: the unit cairn-agent@ can write only below {}; for this directory, add ReadWritePaths={} to its \
             [Service] with `systemctl edit cairn-agent@`, and restart it",
            WRITABLE.join(", "),
            crate::quote::escape(&target.url)
        );
    }
    if target.metadata && target.encryption_key.is_none() {
        eprintln!("warning: the metadata holds file names and the secrets of services; encrypt it with --encrypt KEY");
    }
    Ok(Report::new(target, |target| print(&[target])))
}

fn print_check(check: &TargetCheck) {
    let rows = check.agents.iter().map(|it| [it.host.clone(), it.error.clone().unwrap_or_else(|| "ok".to_owned())]);
    print_table(["HOST", "RESULT"], rows);
}

fn print(all: &[BackupTarget]) {
    let row = |it: &BackupTarget| {
        [
            it.name.clone(),
            it.url.clone(),
            or_dash(it.endpoint.as_ref()),
            or_dash(it.encryption_key.as_ref()),
            or_dash((it.bandwidth_limit > 0).then(|| format!("{}/s", format_size(it.bandwidth_limit)))),
            or_dash(it.metadata.then_some("hourly")),
            or_dash(it.takes_configuration().then_some("yes")),
        ]
    };
    print_table(["NAME", "URL", "ENDPOINT", "KEY", "LIMIT", "METADATA", "CONFIGURATION"], all.iter().map(row));
}
