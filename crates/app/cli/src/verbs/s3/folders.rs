//! `cairn s3 object … --recursive`: a folder of a bucket, and a directory of this host.

use super::objects::{open, save, with_bucket};
use super::size_text;
use crate::context::Context;
use crate::exit::{self, usage};
use crate::report::Report;
use anyhow::{Context as _, Result, anyhow, bail};
use cairn_s3::direct::{BucketAccess, DirectError, NewObject, ObjectName};
use cairn_types::text::escape;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// The types that a browser needs to show a file. Any other file gets the gateway's default.
const MEDIA_TYPES: [(&str, &str); 20] = [
    ("css", "text/css"),
    ("csv", "text/csv"),
    ("gif", "image/gif"),
    ("htm", "text/html"),
    ("html", "text/html"),
    ("ico", "image/x-icon"),
    ("jpeg", "image/jpeg"),
    ("jpg", "image/jpeg"),
    ("js", "text/javascript"),
    ("json", "application/json"),
    ("mjs", "text/javascript"),
    ("mp4", "video/mp4"),
    ("pdf", "application/pdf"),
    ("png", "image/png"),
    ("svg", "image/svg+xml"),
    ("txt", "text/plain"),
    ("wasm", "application/wasm"),
    ("webp", "image/webp"),
    ("woff2", "font/woff2"),
    ("xml", "application/xml"),
];

/// What a command has done with the objects of a folder.
#[derive(Default, Serialize)]
struct Tally {
    /// The number for which it has succeeded.
    objects: u64,
    failed: Vec<Failure>,
}

#[derive(Serialize)]
struct Failure {
    key: String,
    reason: String,
}

impl Tally {
    /// A failure does not stop the other objects, unless the store itself has failed.
    fn add(&mut self, key: String, outcome: Result<()>) -> Result<()> {
        match outcome {
            Ok(()) => self.objects += 1,
            Err(error)
                if matches!(error.downcast_ref(), Some(DirectError::NoGateway | DirectError::Unavailable(_))) =>
            {
                return Err(error.context(format!("stopped at {} after {} object(s)", escape(&key), self.objects)));
            }
            Err(error) => self.failed.push(Failure { key, reason: exit::in_words(&error) }),
        }
        Ok(())
    }

    /// It exits with 1 if an object has failed. `done` is the verb, as in `deleted`.
    fn report(self, done: &str) -> Report {
        let mut text = format!("{done} {} object(s)", self.objects);
        let line = |it: &Failure| format!("{}: {}", escape(&it.key), escape(&it.reason));
        let failures: Vec<String> = self.failed.iter().map(line).collect();
        if !failures.is_empty() {
            text = format!("{text}; {} failed", failures.len());
        }
        cairn_command::audit::note(text.clone());
        let code = if failures.is_empty() { exit::DONE } else { exit::FAILED };
        Report::text(self, text).remarks("error", failures).exit(code)
    }
}

/// A key as a folder, so that `logs` never selects `logs-old/`. An empty one is the whole bucket.
pub fn prefix_of(key: &str) -> String {
    if key.is_empty() || key.ends_with('/') { key.to_owned() } else { format!("{key}/") }
}

pub fn delete(context: &Context, bucket: &str, key: &str, with_versions: bool, yes: bool) -> Result<Report> {
    if key.is_empty() {
        return Err(usage("name a folder; `cairn s3 bucket delete` deletes a whole bucket"));
    }
    let folder = with_bucket(context, bucket, async |it| Ok(it.folder(prefix_of(key), with_versions).await?))?;
    let summary = folder.summary();
    let place = format!("{} in bucket {bucket}", folder.prefix);
    if summary.objects == 0 {
        bail!("there are no objects below {}, so nothing was deleted", escape(&place));
    }
    let noun = if with_versions { "version(s)" } else { "object(s)" };
    let size = size_text(summary.bytes);
    crate::confirm::require(yes, &format!("this deletes {} {noun} ({size}) below {place}", summary.objects))
        .map_err(crate::confirm::as_usage)?;
    let done = with_bucket(context, bucket, async |it| Ok(it.delete_folder(&folder).await?))?;
    let failed = done.kept.into_iter().map(|(key, why)| Failure { key, reason: why.to_string() }).collect();
    Ok(Tally { objects: done.deleted, failed }.report("deleted"))
}

pub fn undelete(context: &Context, bucket: &str, key: &str, is_folder: bool) -> Result<Report> {
    let key = if is_folder { prefix_of(key) } else { key.to_owned() };
    let objects = with_bucket(context, bucket, async |it| Ok(it.undelete(key, is_folder).await?))?;
    Ok(Tally { objects, failed: Vec::new() }.report("restored"))
}

pub fn download(context: &Context, bucket: &str, key: &str, directory: &Path) -> Result<Report> {
    if directory == Path::new("-") {
        return Err(usage("a folder is written to a directory, and not to the standard output"));
    }
    let tally = with_bucket(context, bucket, async |it| {
        let folder = it.folder(prefix_of(key), false).await?;
        let mut tally = Tally::default();
        if folder.entries.is_empty() {
            bail!("there are no objects below {} in bucket {}", escape(&folder.prefix), escape(bucket));
        }
        for entry in &folder.entries {
            let outcome = match folder.path_of(entry) {
                Some(path) => save_below(&it, &entry.key, directory, path).await,
                None => Err(anyhow!("this key cannot be the path of a file; download the object by itself")),
            };
            tally.add(entry.key.clone(), outcome)?;
        }
        Ok(tally)
    })?;
    Ok(tally.report("downloaded"))
}

/// A `path` that is empty or ends with `/` is only a directory.
async fn save_below(bucket: &BucketAccess, key: &str, directory: &Path, path: &str) -> Result<()> {
    let (parents, name) = path.rsplit_once('/').unwrap_or(("", path));
    let parent = directory.join(parents);
    std::fs::create_dir_all(&parent).with_context(|| format!("create {}", parent.display()))?;
    if name.is_empty() {
        return Ok(());
    }
    save(bucket, ObjectName { key: key.to_owned(), version: None }, &parent.join(name)).await
}

pub fn upload(
    context: &Context,
    bucket: &str,
    key: &str,
    directory: &Path,
    content_type: Option<&str>,
    overwrite: bool,
) -> Result<Report> {
    let prefix = prefix_of(key);
    let files = files_below(directory)?;
    if files.is_empty() {
        bail!("{} has no files", directory.display());
    }
    let tally = with_bucket(context, bucket, async |it| {
        // A bucket that does not exist is one error, and not one for each file.
        it.settings().await?;
        let mut tally = Tally::default();
        for path in &files {
            let key = format!("{prefix}{}", path.display());
            let content_type = content_type.or_else(|| media_type(path)).map(str::to_owned);
            let new = NewObject { key: key.clone(), size: None, content_type, overwrite: Some(overwrite) };
            tally.add(key, store(&it, new, directory, path).await)?;
        }
        Ok(tally)
    })?;
    Ok(tally.report("uploaded"))
}

async fn store(bucket: &BucketAccess, new: NewObject, directory: &Path, path: &Path) -> Result<()> {
    let file = directory.join(path);
    if path.to_str().is_none() {
        bail!("its name is not UTF-8");
    }
    // Opening a pipe would wait for its writer.
    if !std::fs::symlink_metadata(&file).context("read it")?.is_file() {
        bail!("it is a link or a special file, and was left out");
    }
    let (input, size) = open(&file).context("read it")?;
    match bucket.upload(NewObject { size, ..new }, input).await {
        Err(error @ DirectError::Exists) => bail!("{error}; replace it with --overwrite"),
        stored => Ok(stored.map(drop)?),
    }
}

/// The paths below a directory that are no directories, sorted. Links are not followed.
fn files_below(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(below) = pending.pop() {
        let failed = || format!("read the directory {}", directory.join(&below).display());
        for entry in std::fs::read_dir(directory.join(&below)).with_context(failed)? {
            let entry = entry.with_context(failed)?;
            let list = if entry.file_type().with_context(failed)?.is_dir() { &mut pending } else { &mut files };
            list.push(below.join(entry.file_name()));
        }
    }
    files.sort();
    Ok(files)
}

fn media_type(path: &Path) -> Option<&'static str> {
    let extension = path.extension()?;
    MEDIA_TYPES.iter().find(|(known, _)| extension.eq_ignore_ascii_case(known)).map(|(_, kind)| *kind)
}
