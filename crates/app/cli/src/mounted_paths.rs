//! Lets an argument that names a directory of the cluster be its path on a mount.
//!
//! A path that begins with `.` or `..` is on the mount, and one that begins with `//` is in the cluster. Any other that
//! can be read both ways is refused, unless only the cluster has it and nothing is destroyed.

use crate::context::Context;
use crate::exit::usage;
use anyhow::{Context as _, Result, bail};
use cairn_admin::{Local, quotas};
use cairn_fuse::MountEntry;
use cairn_types::InodeId;
use cairn_wire::mds::{MdsError, MdsRequest};
use clap::builder::{ArgExt, PathBufValueParser, StringValueParser, TypedValueParser};
use clap::{Arg, ArgMatches, Command};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Marks an argument that names a directory of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryArg {
    Always,
    /// Other values name volumes or backups.
    IfAbsolute,
}

impl ArgExt for DirectoryArg {}

/// Paths as they were typed, each with its path in the cluster.
#[derive(Clone, Default)]
pub struct Translations(Vec<(String, String)>);

impl Translations {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Has a marked argument yield the translated paths.
    pub fn apply_to(&self, arg: Arg) -> Arg {
        let Some(&mark) = arg.get::<DirectoryArg>() else { return arg };
        let pairs = self.0.clone();
        let find = move |value: &OsStr| {
            let pair = pairs.iter().find(|(typed, _)| value == typed.as_str() && mark.covers(typed));
            pair.map(|(_, path)| path.clone())
        };
        if arg.get_value_parser().type_id() == std::any::TypeId::of::<PathBuf>() {
            arg.value_parser(PathBufValueParser::new().map(move |path| find(path.as_ref()).map_or(path, PathBuf::from)))
        } else {
            arg.value_parser(StringValueParser::new().map(move |text| find(text.as_ref()).unwrap_or(text)))
        }
    }
}

impl DirectoryArg {
    fn covers(self, value: &str) -> bool {
        self == Self::Always || value.starts_with('/')
    }
}

/// The directories that a command was given.
pub fn directories_of(command: &Command, arguments: &ArgMatches) -> Vec<String> {
    let mut paths = Vec::new();
    for arg in command.get_arguments() {
        let Some(mark) = arg.get::<DirectoryArg>() else { continue };
        let values = arguments.get_raw(arg.get_id().as_str()).into_iter().flatten().filter_map(OsStr::to_str);
        paths.extend(values.filter(|value| mark.covers(value)).map(str::to_owned));
    }
    paths
}

/// A path that leads into a mount.
struct MountedPath {
    cluster: String,
    /// The start of the path. If the cluster has it too, the path can be read both ways.
    prefix: Option<PathBuf>,
    /// The inode number of the last directory on the path that exists, and what follows it.
    directory: u64,
    rest: PathBuf,
}

/// Translates those of `paths` that are on a mount. Returns the context of their cluster too.
pub fn translate(context: &Context, paths: &[String], is_destructive: bool) -> Result<(Context, Translations)> {
    let mut translations = Translations::default();
    let mut context = context.clone();
    let mut is_chosen = context.is_named();
    for path in paths {
        if let Some(rest) = path.strip_prefix("//") {
            translations.0.push((path.clone(), format!("/{rest}")));
            continue;
        }
        let Some(mounted) = MountedPath::of(Path::new(path)) else { continue };
        if is_chosen && context.name()? != mounted.cluster {
            let named = context.name()?;
            eprintln!("note: {path:?} is on a mount of {}, and is taken as a path inside {named}", mounted.cluster);
            continue;
        }
        context = context.or_cluster(&mounted.cluster);
        is_chosen = true;
        let found = context.with_local(async |local| mounted.choose(local, Path::new(path), is_destructive).await)?;
        translations.0.extend(found.map(|found| (path.clone(), found)));
    }
    Ok((context, translations))
}

async fn exists(local: &Local, path: &Path) -> Result<bool> {
    match local.client.call(MdsRequest::Resolve { path: path.as_os_str().as_bytes().to_vec() }).await {
        Ok(_) => Ok(true),
        Err(MdsError::Posix(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// The shortest start of an absolute path that is on a mount of a cluster.
fn mounted_prefix(path: &Path) -> Option<PathBuf> {
    let mut prefix = PathBuf::new();
    for component in path.components() {
        prefix.push(component);
        // The command may be the one that repairs the export behind an NFS mount that hangs.
        if MountEntry::named(&prefix).is_some_and(|mount| mount.fs_type.starts_with("nfs")) {
            return None;
        }
        if MountEntry::of_device(prefix.metadata().ok()?.dev()).is_some_and(|mount| mount.is_cairn()) {
            return Some(prefix);
        }
    }
    None
}

impl MountedPath {
    fn of(typed: &Path) -> Option<Self> {
        let prefix = if typed.is_absolute() {
            Some(mounted_prefix(typed)?)
        } else if typed.starts_with(".") || typed.starts_with("..") {
            None
        } else {
            let first = Path::new(typed.iter().next()?);
            first.is_dir().then_some(Some(Path::new("/").join(first)))?
        };
        let path: PathBuf = std::path::absolute(typed).ok()?.components().collect();
        // Deleting a symbolic link must not delete the directory that it points to.
        let existing = path.ancestors().skip(path.is_symlink().into()).find(|ancestor| ancestor.is_dir())?;
        let rest = path.strip_prefix(existing).ok()?.to_owned();
        let existing = existing.canonicalize().ok()?;
        let metadata = existing.metadata().ok()?;
        let cluster = MountEntry::of_device(metadata.dev())?.cluster(&existing)?;
        Some(Self { cluster, prefix, directory: metadata.ino(), rest })
    }

    /// The path in the cluster for what was `typed`, unless that is one already.
    async fn choose(&self, local: &Local, typed: &Path, is_destructive: bool) -> Result<Option<String>> {
        let from_root = Path::new("/").join(typed);
        let found = self.in_cluster(local).await.with_context(|| format!("find {typed:?} in the cluster"))?;
        let Some(prefix) = self.prefix.as_ref().filter(|_| from_root != Path::new(&found)) else {
            return Ok(Some(found));
        };
        // A repeated `delete x` must not go on with `./x`.
        if !exists(local, prefix).await? && (typed.is_absolute() || !is_destructive) {
            return Ok(Some(found));
        }
        if !is_destructive && !exists(local, Path::new(&found)).await? && exists(local, &from_root).await? {
            return Ok(None);
        }
        let from_root = from_root.display();
        Err(usage(format!(
            "{typed:?} could mean {found:?} through the mount, or \"{from_root}\" in the cluster; write /{found} or /{from_root}"
        )))
    }

    async fn in_cluster(&self, local: &Local) -> Result<String> {
        if cairn_vfs::snapshots::is_shown_in_snapshot(self.directory) {
            bail!("it is in a snapshot; name the live directory");
        }
        let mut path = PathBuf::from(quotas::path_of(local, InodeId(self.directory)).await?);
        path.extend(&self.rest);
        Ok(path.to_string_lossy().into_owned())
    }
}
