//! `cairn s3 object …`: the content of a bucket, with the rights of its owner.

use super::{folders, properties, size_text, time_text};
use crate::context::{Context, block_on_config};
use crate::exit::coded;
use crate::report::Report;
use crate::table::print_table;
use crate::verbs::clusters::or_dash;
use anyhow::{Context as _, Result, bail};
use blocking::Unblock;
use cairn_command::facts::{Destroys, Facts, file_is_dash};
use cairn_objects::Node;
use cairn_s3::direct::{BucketAccess, DirectError, ListQuery, ListedObject, NewLink, NewObject, ObjectName};
use cairn_service::{Code, Local};
use cairn_types::text::escape;
use cairn_wire::mds::{MdsError, SessionKind};
use clap::{Args, Subcommand};
use futures::{AsyncRead, AsyncWriteExt, TryStreamExt};
use serde_json::json;
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;

const PAGE_SIZE: usize = 1000;

type Input = Pin<Box<dyn AsyncRead + Send>>;

/// Names an object.
#[derive(Args, Debug)]
pub struct ObjectArgs {
    /// The name of the bucket.
    pub(super) bucket: String,
    /// The key of the object.
    key: String,
    /// The id of a version, as `list --versions` shows it.
    #[arg(long, value_name = "ID")]
    version_id: Option<String>,
}

/// Commands for objects.
#[derive(Subcommand, Debug)]
pub enum ObjectCommand {
    /// Lists objects and folders.
    #[command(add = Facts::READS)]
    List {
        /// The name of the bucket.
        bucket: String,
        /// Only keys that start with this, such as photos/.
        #[arg(long)]
        prefix: Option<String>,
        /// Lists all keys, and forms no folders.
        #[arg(long)]
        recursive: bool,
        /// Lists all versions and delete markers.
        #[arg(long)]
        versions: bool,
        /// Most entries.
        #[arg(long, value_name = "COUNT", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
        limit: u32,
    },
    /// Shows the size, type, tags, encryption and retention of an object.
    #[command(add = Facts::READS)]
    Show(ObjectArgs),
    /// Changes the tags, the retention or the legal hold of an object.
    #[command(add = Facts::changes("PATCH /s3/buckets/{name}/object-details", Destroys::Nothing))]
    Set {
        /// The object.
        #[command(flatten)]
        object: ObjectArgs,
        /// The change.
        #[command(flatten)]
        change: properties::ChangeArgs,
    },
    /// Stores a file as an object, or a directory as a folder.
    #[command(add = Facts::changes("PUT /s3/buckets/{name}/object", Destroys::Named))]
    Upload {
        /// The name of the bucket.
        bucket: String,
        /// The key of the object.
        key: String,
        /// The file, or - for up to 5 GiB from the standard input.
        file: PathBuf,
        /// The media type with which the gateways send it.
        #[arg(long, value_name = "TYPE")]
        content_type: Option<String>,
        /// Replaces an object that has this key.
        #[arg(long)]
        overwrite: bool,
        /// Stores all files below the directory FILE in the folder KEY.
        #[arg(long, short)]
        recursive: bool,
    },
    /// Writes an object to a new file, or a folder to a directory.
    #[command(add = Facts::changes("GET /s3/buckets/{name}/object", Destroys::Nothing).data_if(file_is_dash))]
    Download {
        /// The object.
        #[command(flatten)]
        object: ObjectArgs,
        /// The file, or - for the standard output.
        file: PathBuf,
        /// Writes all objects below the folder KEY into the directory FILE. No file is replaced.
        #[arg(long, short, conflicts_with = "version_id")]
        recursive: bool,
    },
    /// Makes a copy of an old version the latest. All versions stay.
    #[command(add = Facts::changes("POST /s3/buckets/{name}/object-restores", Destroys::Nothing))]
    Restore {
        /// The name of the bucket.
        bucket: String,
        /// The key of the object.
        key: String,
        /// The id of the version, as `list --versions` shows it.
        #[arg(long, value_name = "ID")]
        version_id: String,
    },
    /// Brings back a deleted object of a bucket that keeps versions, by removing its delete markers.
    #[command(add = Facts::changes("POST /s3/buckets/{name}/undelete", Destroys::Nothing))]
    Undelete {
        /// The name of the bucket.
        bucket: String,
        /// The key of the object.
        key: String,
        /// Brings back all deleted objects below the folder KEY.
        #[arg(long, short)]
        recursive: bool,
    },
    /// Prints a URL with which anyone can download an object until it expires.
    #[command(add = Facts::changes("POST /s3/buckets/{name}/links", Destroys::Nothing))]
    Share {
        /// The object.
        #[command(flatten)]
        object: ObjectArgs,
        /// How long the URL works, at most 7d.
        #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = crate::units::lifetime)]
        expires_in: u64,
        /// The URL at which recipients reach the gateways. Default: the address of one of them.
        #[arg(long, value_name = "URL")]
        endpoint: Option<String>,
    },
    /// Deletes an object, or one version for good. A bucket that keeps versions otherwise gets a delete marker.
    #[command(add = Facts::changes("DELETE /s3/buckets/{name}/object", Destroys::Named))]
    Delete {
        /// The object.
        #[command(flatten)]
        object: ObjectArgs,
        /// Deletes all objects below the folder KEY.
        #[arg(long, short, conflicts_with = "version_id")]
        recursive: bool,
        /// Deletes all their versions and delete markers for good.
        #[arg(long, requires = "recursive")]
        versions: bool,
        /// Does not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
}

impl ObjectArgs {
    pub(super) fn name(&self) -> ObjectName {
        ObjectName { key: self.key.clone(), version: self.version_id.clone() }
    }
}

/// Runs `work` as a guest of the store. Its links are authenticated by the cluster key, so they count as secure.
pub fn with_bucket<T>(context: &Context, bucket: &str, work: impl AsyncFnOnce(BucketAccess) -> Result<T>) -> Result<T> {
    let config = context.client_config(SessionKind::Client, "command line")?;
    let source = context.own_ip()?;
    let outcome = block_on_config(config.clone(), async |client| {
        let objects = Node::guest(&Local { cluster: cairn_export::attach(&client), client }, &config).await?;
        work(BucketAccess::new(objects, bucket.to_owned(), source, true)).await
    });
    outcome.map_err(|error| match error.downcast_ref() {
        Some(DirectError::Invalid(why)) => MdsError::Invalid(why.clone()).into(),
        Some(DirectError::Unconfirmed(loss)) => cairn_admin::Error::Unconfirmed(loss.clone()).into(),
        _ => error,
    })
}

pub fn run(context: &Context, command: &ObjectCommand) -> Result<Report> {
    match command {
        ObjectCommand::List { bucket, prefix, recursive, versions, limit } => {
            let prefix = prefix.clone().unwrap_or_default();
            let limit = *limit as usize;
            let query = ListQuery { prefix, is_recursive: *recursive, with_versions: *versions, after: None, limit };
            Ok(Report::new(with_bucket(context, bucket, async |it| list(&it, query).await)?, print_objects))
        }
        ObjectCommand::Show(object) => properties::show(context, object),
        ObjectCommand::Set { object, change } => properties::set(context, object, change),
        ObjectCommand::Upload { bucket, key, file, content_type, overwrite, recursive: true } => {
            folders::upload(context, bucket, key, file, content_type.as_deref(), *overwrite)
        }
        ObjectCommand::Upload { bucket, key, file, content_type, overwrite, recursive: false } => {
            if file != Path::new("-") && file.is_dir() {
                bail!("{} is a directory; upload it with --recursive", file.display());
            }
            let (input, size) = open(file).with_context(|| format!("read {}", file.display()))?;
            let new =
                NewObject { key: key.clone(), size, content_type: content_type.clone(), overwrite: Some(*overwrite) };
            let stored = with_bucket(context, bucket, async |it| match it.upload(new, input).await {
                Err(error @ DirectError::Exists) => {
                    Err(coded(Code::Exists, format!("{error}; replace it with --overwrite")))
                }
                stored => Ok(stored?),
            });
            Ok(Report::new(stored?, |it| println!("uploaded {}", escape(&it.key))))
        }
        ObjectCommand::Download { object, file, recursive: true } => {
            folders::download(context, &object.bucket, &object.key, file)
        }
        ObjectCommand::Download { object, file, recursive: false } => download(context, object, file).map(Report::from),
        ObjectCommand::Restore { bucket, key, version_id } => {
            let stored =
                with_bucket(context, bucket, async |it| Ok(it.restore(key.clone(), version_id.clone()).await?))?;
            Ok(Report::new(stored, |it| println!("restored {}", escape(&it.key))))
        }
        ObjectCommand::Undelete { bucket, key, recursive } => folders::undelete(context, bucket, key, *recursive),
        ObjectCommand::Share { object, expires_in, endpoint } => {
            let new = NewLink { expires_in_seconds: *expires_in, endpoint: endpoint.clone() };
            let link = with_bucket(context, &object.bucket, async |it| Ok(it.share(object.name(), new).await?))?;
            Ok(Report::new(link, |link| {
                println!("{}", link.url);
                eprintln!(
                    "note: it works until {}, or until key {} is revoked",
                    time_text(link.expires),
                    link.access_key
                );
            }))
        }
        ObjectCommand::Delete { object, recursive: true, versions, yes } => {
            folders::delete(context, &object.bucket, &object.key, *versions, *yes)
        }
        ObjectCommand::Delete { object, yes, .. } => delete(context, object, *yes),
    }
}

fn delete(context: &Context, object: &ObjectArgs, yes: bool) -> Result<Report> {
    let version = object.version_id.as_ref().map(|id| format!("version {id} of ")).unwrap_or_default();
    let what = format!("{version}{} in bucket {}", object.key, object.bucket);
    crate::confirm::require(yes, &format!("this deletes {what}")).map_err(crate::confirm::as_usage)?;
    let (is_deleted, is_folder) = with_bucket(context, &object.bucket, async |it| {
        let is_deleted = it.delete(object.name(), None).await?;
        let prefix = folders::prefix_of(&object.key);
        let below = ListQuery { prefix, is_recursive: true, with_versions: false, after: None, limit: 1 };
        let may_be_folder = object.version_id.is_none() && (!is_deleted || object.key.ends_with('/'));
        Ok((is_deleted, may_be_folder && it.list(below).await.is_ok_and(|(first, _)| !first.is_empty())))
    })?;
    let what = escape(&what);
    let report = Report::json(json!({"ok": true, "deleted": u8::from(is_deleted)}));
    match (is_deleted, is_folder) {
        (true, false) => Ok(report),
        (true, true) => Ok(report.notes(["note: the objects in that folder stay; --recursive deletes them".into()])),
        (false, true) => bail!("{what} is a folder, and nothing was deleted; delete its objects with --recursive"),
        (false, false) => {
            cairn_command::audit::note("matched nothing".to_owned());
            Ok(report.notes([format!("note: there is no {what}, so nothing was deleted")]))
        }
    }
}

async fn list(bucket: &BucketAccess, query: ListQuery) -> Result<Vec<ListedObject>> {
    let mut all = Vec::new();
    let mut after = None;
    while all.len() < query.limit {
        let limit = PAGE_SIZE.min(query.limit - all.len());
        let (page, next) = bucket.list(ListQuery { after, limit, ..query.clone() }).await?;
        all.extend(page);
        after = next;
        if after.is_none() {
            return Ok(all);
        }
    }
    eprintln!("note: more entries follow; give --prefix, or raise --limit");
    Ok(all)
}

/// The bytes of a file, and their number if it is a regular one.
pub(super) fn open(path: &Path) -> std::io::Result<(Input, Option<u64>)> {
    if path == Path::new("-") {
        return Ok((Box::pin(Unblock::new(std::io::stdin())), None));
    }
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        return Err(std::io::ErrorKind::IsADirectory.into());
    }
    // The files in /proc have content, and the size zero.
    Ok((Box::pin(Unblock::new(file)), Some(metadata.len()).filter(|size| metadata.is_file() && *size > 0)))
}

fn download(context: &Context, object: &ObjectArgs, path: &Path) -> Result<()> {
    with_bucket(context, &object.bucket, async |it| {
        if path == Path::new("-") {
            return copy(&it, object.name(), Box::new(std::io::stdout())).await;
        }
        save(&it, object.name(), path).await
    })
}

async fn copy(bucket: &BucketAccess, name: ObjectName, output: Box<dyn std::io::Write + Send>) -> Result<()> {
    let mut body = bucket.download(name, &Default::default()).await?.body;
    let mut output = Unblock::new(output);
    while let Some(bytes) = body.try_next().await.context("read the object")? {
        output.write_all(&bytes).await.context("write the file")?;
    }
    output.flush().await.context("write the file")
}

/// Writes an object to a new file. It gets its name when it is whole, so a killed command leaves no short copy there.
pub(super) async fn save(bucket: &BucketAccess, name: ObjectName, path: &Path) -> Result<()> {
    let failed = || format!("create {}", path.display());
    if path.symlink_metadata().is_ok() {
        return Err(coded(Code::Exists, format!("{} exists already", path.display())));
    }
    let partial = tempfile::Builder::new()
        .prefix(".cairn-")
        .suffix(".partial")
        .permissions(Permissions::from_mode(0o666))
        .tempfile_in(path.parent().unwrap_or(Path::new(".")))
        .with_context(failed)?;
    let (file, partial) = partial.into_parts();
    copy(bucket, name, Box::new(file.try_clone()?)).await?;
    blocking::unblock(move || file.sync_all()).await.context("write the file")?;
    partial.persist_noclobber(path).map_err(|it| it.error).with_context(failed)
}

fn print_objects(all: Vec<ListedObject>) {
    let row = |it: &ListedObject| {
        let size = it.size.map_or_else(|| it.kind.replace('_', " "), size_text);
        [it.key.clone(), size, or_dash(it.modified.map(time_text)), or_dash(it.version.as_ref())]
    };
    print_table(["KEY", "SIZE", "MODIFIED", "VERSION"], all.iter().map(row));
}
