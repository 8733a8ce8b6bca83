//! The commands that read a target without a cluster.

use super::restore::FilterArgs;
use super::target::{AccessArgs, absolute};
use crate::context::Context;
use crate::exit::usage;
use crate::quote::escape;
use crate::report::Report;
use crate::verbs::nbd::local_users::AllowGroup;
use crate::verbs::nbd::{bind_unix, catch_stop_signal};
use crate::verbs::volume::images::{Meter, OutputArgs, stopped};
use anyhow::{Context as _, Result, anyhow, bail};
use cairn_admin::keys::SecretSource;
use cairn_backup::browse::{Member, OpenArchive};
use cairn_backup::catalog::Backup;
use cairn_backup::offline::{self, BackupDevice, KeyMaterial, OpenBackup};
use cairn_backup::targets::BackupTarget;
use cairn_env_real::block_on_local;
use cairn_nbd::{ExportOptions, Exports, LocalUsers, NbdServer, ServerConfig, SocketAccess};
use clap::Args;
use serde_json::json;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// Where a target is, and how to reach it.
#[derive(Args, Debug)]
pub struct Place {
    /// The place of the target, as for `backup target create`.
    #[arg(id = "place", value_name = "URL")]
    url: String,
    #[command(flatten)]
    access: AccessArgs,
}

/// What opens an encrypted backup.
#[derive(Args, Debug)]
pub(super) struct KeyArgs {
    /// File with the secret of the key that encrypts it.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// File with the output of `key export`. It is needed if the last rotation did not reach the target.
    #[arg(long, value_name = "FILE", requires = "key_file")]
    key_export: Option<PathBuf>,
}

/// Names a backup.
#[derive(Args, Debug)]
struct BackupArgs {
    #[command(flatten)]
    place: Place,
    /// The id of a backup, or `VOLUME@SNAPSHOT`. A volume, the path of a directory or `bucket/NAME` means its newest.
    backup: String,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    key: KeyArgs,
}

/// Options of `backup fetch-metadata`.
#[derive(Args, Debug)]
pub struct FetchArgs {
    #[command(flatten)]
    place: Place,
    /// File to write. It must not exist.
    file: PathBuf,
    /// The id of a backup, or the name of a cluster for its newest. Default: the newest of the only cluster.
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    #[command(flatten)]
    key: KeyArgs,
}

/// Options of `backup extract`.
#[derive(Args, Debug)]
pub struct ExtractArgs {
    #[command(flatten)]
    backup: BackupArgs,
    #[command(flatten)]
    output: OutputArgs,
    /// Extracts what can be read of a damaged backup, and lists the rest, which becomes zeros.
    #[arg(long)]
    salvage: bool,
    /// Extracts this file from the backup of a directory. It is relative to that directory.
    #[arg(long, conflicts_with_all = ["format", "object_key"])]
    path: Option<PathBuf>,
    /// Extracts the object with this key from the backup of a bucket.
    #[arg(long = "key", value_name = "KEY", conflicts_with = "format")]
    object_key: Option<String>,
    /// Extracts this version of it. Default: the current one.
    #[arg(long, value_name = "ID", requires = "object_key")]
    version_id: Option<String>,
}

/// Options of `backup serve`.
#[derive(Args, Debug)]
pub struct ServeArgs {
    #[command(flatten)]
    backup: BackupArgs,
    /// The address to listen on. Any but loopback needs --insecure-listen.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:10809")]
    listen: SocketAddr,
    /// Listens beyond this machine although whoever reaches the port can read the backup.
    #[arg(long)]
    insecure_listen: bool,
    #[command(flatten)]
    allow_group: AllowGroup,
    /// Listens on this Unix socket instead.
    #[arg(long, value_name = "PATH", conflicts_with = "listen")]
    unix: Option<PathBuf>,
}

impl Place {
    pub(super) fn target(&self) -> Result<BackupTarget> {
        self.access.apply(BackupTarget { url: absolute(&self.url)?, ..BackupTarget::default() })
    }
}

impl KeyArgs {
    pub(super) fn read(&self) -> Result<KeyMaterial> {
        let export = self.key_export.as_deref().map(crate::verbs::key::read_export).transpose()?;
        Ok(KeyMaterial { secret: self.key_file.clone().map(SecretSource::File), export })
    }
}

impl BackupArgs {
    async fn open(&self, context: &Context) -> Result<OpenBackup> {
        let filter = self.filter.offline(context);
        let backup = OpenBackup::open(&self.place.target()?, &self.backup, &filter, &self.key.read()?).await?;
        backup.warning.iter().for_each(|text| eprintln!("warning: {}", escape(text)));
        Ok(backup)
    }
}

pub(super) fn browse(place: &Place) -> Result<Vec<Backup>> {
    Ok(block_on_local(offline::list(&place.target()?))??)
}

pub(super) fn fetch_metadata(args: &FetchArgs) -> Result<()> {
    let target = args.place.target()?;
    let path = &args.file;
    let key = args.key.read()?;
    if path.symlink_metadata().is_ok() {
        return Err(usage(format!("{} exists; name another file", path.display())));
    }
    let directory = std::path::absolute(path)?.parent().map(Path::to_owned).unwrap_or_default();
    let file =
        tempfile::NamedTempFile::new_in(&directory).with_context(|| format!("write to {}", directory.display()))?;
    let id = block_on_local(cairn_backup::metadata::fetch(&target, args.backup.as_deref(), &key, file.as_file()))??;
    file.persist_noclobber(path).map_err(|it| it.error).with_context(|| format!("write {}", path.display()))?;
    eprintln!("backup {id} was written to {}", path.display());
    Ok(())
}

async fn extract_member(context: &Context, args: &ExtractArgs, member: Member<'_>) -> Result<Report> {
    let BackupArgs { place, backup, filter, key } = &args.backup;
    let archive = OpenArchive::open_offline(&place.target()?, backup, &filter.offline(context), &key.read()?).await?;
    let member = archive.member(member).await?;
    let output = args.output.open()?;
    let meter = Meter::new(args.output.progress);
    let is_pipe = output.is_pipe();
    let show = |progress| meter.show(progress);
    let holes = tokio::select! {
        biased;
        () = stopped() => bail!("interrupted"),
        extracted = member.extract(output, args.salvage, &show) => extracted?,
    };
    drop(meter);
    let id = archive.id();
    let file = args.output.file.to_string_lossy();
    let outcome = if holes.size == 0 { Ok(()) } else { Err(anyhow!("it was salvaged; {holes}")) };
    let text = format!("extracted {} bytes of backup {id} to {}", member.size(), escape(&file));
    let value = json!({"backup": id, "file": file, "size": member.size(), "holes": holes});
    Ok(if is_pipe { Report::done() } else { Report::new(value, move |_| eprintln!("{text}")) }.checked(outcome))
}

pub(super) fn extract(context: &Context, args: &ExtractArgs) -> Result<Report> {
    let file = args.path.as_ref().map(|path| Member::File(path.as_os_str().as_bytes()));
    let object = args.object_key.as_deref().map(|key| Member::Object(key, args.version_id.as_deref()));
    if let Some(member) = file.or(object) {
        return block_on_local(extract_member(context, args, member))?;
    }
    let format = args.output.format()?;
    block_on_local(async {
        let backup = args.backup.open(context).await?;
        let output = args.output.open()?;
        let meter = Meter::new(args.output.progress);
        let is_pipe = output.is_pipe();
        let show = |progress| meter.show(progress);
        let (image_size, holes) = tokio::select! {
            biased;
            () = stopped() => bail!("interrupted"),
            extracted = backup.extract(output,format, args.salvage, &show) => extracted?,
        };
        drop(meter);
        let id = backup.id();
        let file = args.output.file.to_string_lossy();
        let format = format.name();
        let outcome = if holes.size == 0 { Ok(()) } else { Err(anyhow!("backup {id} was salvaged; {holes}")) };
        let text = format!("extracted backup {id} to {} as a {format} image", escape(&file));
        let value = json!({
            "backup": id, "file": file, "format": format,
            "size": backup.size(), "image_size": image_size, "holes": holes,
        });
        Ok(if is_pipe { Report::done() } else { Report::new(value, move |_| eprintln!("{text}")) }.checked(outcome))
    })?
}

pub(super) fn serve(context: &Context, args: &ServeArgs) -> Result<()> {
    let addr = args.listen;
    if !args.insecure_listen && !addr.ip().to_canonical().is_loopback() {
        return Err(usage(format!(
            "--listen {addr}: whoever reaches that port could read the backup. On a network you trust, give \
             --insecure-listen"
        )));
    }
    let local_users = if args.insecure_listen { LocalUsers::All } else { args.allow_group.users() };
    block_on_local(async {
        let backup = args.backup.open(context).await?;
        let exports = Exports::new();
        let id = backup.id();
        let name = backup.volume().to_owned();
        let options = ExportOptions { description: format!("backup {id}"), read_only: true };
        exports.insert(&name, Rc::new(BackupDevice::new(backup)), options)?;
        let server = NbdServer::with_config(exports, ServerConfig { local_users, ..ServerConfig::default() });
        let stop = catch_stop_signal()?;
        let (serving, url) = match &args.unix {
            Some(path) => {
                let listener = bind_unix(path, SocketAccess { mode: Some(0o600), group: None })?;
                (server.serve_unix(listener), format!("nbd+unix:///{name}?socket={}", path.display()))
            }
            None => {
                let bound = tokio::net::TcpListener::bind(args.listen).await;
                let listener = bound.with_context(|| format!("listen on {}", args.listen))?;
                let url = format!("nbd://{}/{name}", listener.local_addr()?);
                (server.serve_tcp(listener), url)
            }
        };
        eprintln!("serving backup {id} read-only at {}", escape(&url));
        tokio::select! {
            biased;
            () = stop => {}
            () = serving => {}
        }
        if let Some(path) = &args.unix {
            // The next server replaces a socket that is left.
            let _ = std::fs::remove_file(path);
        }
        Ok(())
    })?
}
