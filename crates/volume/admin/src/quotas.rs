//! Quotas of directories. [`crate::directories`] has the operations that take a path.

use crate::directories::{entries, has_errno, path_error};
use crate::{Error, Local, Result};
use cairn_macros::boxed;
use cairn_types::{BLOCK_SIZE_U64, InodeId};
use cairn_wire::mds::ask;
use cairn_wire::mds::quotas::{QUOTA_PAGE_MAX, QUOTA_PATH_MAX, QuotaInfo};
use cairn_wire::mds::{InodeKind, MdsError};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use utoipa::ToSchema;

/// The highest limit, which equals the largest file size.
pub const LIMIT_MAX: u64 = cairn_wire::mds::SIZE_MAX;

/// The quota of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = DirectoryQuota)]
pub struct Quota {
    /// The path of the directory from the root of the cluster.
    pub path: String,
    /// Most bytes that the files below it may have allocated; null for no limit.
    pub quota_bytes: Option<u64>,
    /// Most files and directories below it; null for no limit.
    pub quota_files: Option<u64>,
    /// Bytes that its files have allocated, before redundancy.
    pub used_bytes: u64,
    /// Files and directories below it.
    pub used_files: u64,
    /// What the directory held before it got the quota is still being counted, so the usage is too low.
    pub counting: bool,
}

impl Quota {
    /// Its limits and its usage as attributes.
    pub fn pairs(&self) -> Vec<(String, String)> {
        let limit = |limit: Option<u64>| limit.map_or("none".to_owned(), |limit| limit.to_string());
        let all = [
            ("quota-bytes", limit(self.quota_bytes)),
            ("quota-files", limit(self.quota_files)),
            ("used-bytes", self.used_bytes.to_string()),
            ("used-files", self.used_files.to_string()),
        ];
        let counting = self.counting.then(|| ("quota-counting", "true".to_owned()));
        all.into_iter().chain(counting).map(|(key, value)| (key.to_owned(), value)).collect()
    }
}

/// A change to the limits of a directory. An absent limit stays as it is. Without limits, the quota is removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = DirectoryQuotaChange)]
pub struct QuotaChange {
    /// Most bytes that the files below it may have allocated, at least 4096; 0 for no limit.
    pub quota_bytes: Option<u64>,
    /// Most files and directories below it; 0 for no limit.
    pub quota_files: Option<u64>,
}

fn describe(path: String, info: &QuotaInfo) -> Quota {
    let limit = |limit: u64| (limit > 0).then_some(limit);
    Quota {
        path,
        quota_bytes: limit(info.limit.bytes),
        quota_files: limit(info.limit.files),
        used_bytes: info.used.bytes,
        used_files: info.used.files,
        counting: info.is_counting,
    }
}

/// Refuses limits that are out of range.
pub fn check(change: QuotaChange) -> Result<()> {
    if let Some(bytes @ 1..BLOCK_SIZE_U64) = change.quota_bytes {
        let text = format!("a quota of {bytes} bytes holds no file; the least is {BLOCK_SIZE_U64}, and 0 removes it");
        return Err(Error::Invalid(text));
    }
    if change.quota_bytes.max(change.quota_files) > Some(LIMIT_MAX) {
        return Err(Error::Invalid(format!("a limit is at most {LIMIT_MAX}")));
    }
    Ok(())
}

fn own_of(covering: &[QuotaInfo], directory: InodeId, path: &str) -> Option<Quota> {
    covering.first().filter(|info| info.directory == directory).map(|info| describe(path.to_owned(), info))
}

/// The quota of the directory `inode` itself, which is at `path`.
pub(crate) async fn own(local: &Local, inode: InodeId, path: &str) -> Result<Option<Quota>> {
    let covering = local.client.ask(ask::quotas::Get { inode }).await.map_err(|error| path_error(error, path))?;
    Ok(own_of(&covering.quotas, inode, path))
}

/// Changes the limits of the directory `inode`, which is at `path`, and returns its quota.
#[boxed]
pub async fn set(local: &Local, inode: InodeId, path: &str, change: QuotaChange) -> Result<Option<Quota>> {
    check(change)?;
    let stored = path.bytes().take(QUOTA_PATH_MAX).collect();
    let bytes = change.quota_bytes;
    let files = change.quota_files;
    let covering = local.client.ask(ask::quotas::Set { directory: inode, path: stored, bytes, files }).await;
    Ok(own_of(&covering.map_err(|error| path_error(error, path))?.quotas, inode, path))
}

/// The quotas that apply to a file or directory, innermost first, each with the inode of its directory.
#[boxed]
pub async fn covering(local: &Local, inode: InodeId) -> Result<Vec<(InodeId, Quota)>> {
    with_paths(local, local.client.ask(ask::quotas::Get { inode }).await?.quotas).await
}

/// All quotas, by path.
#[boxed]
pub async fn list(local: &Local) -> Result<Vec<Quota>> {
    let mut infos = Vec::<QuotaInfo>::new();
    let mut has_more = true;
    while has_more {
        let page = local
            .client
            .ask(ask::quotas::List { after: infos.last().map_or(InodeId(0), |last| last.directory) })
            .await?;
        has_more = page.len() == QUOTA_PAGE_MAX;
        infos.extend(page);
    }
    let mut quotas: Vec<Quota> = with_paths(local, infos).await?.into_iter().map(|(_, quota)| quota).collect();
    quotas.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(quotas)
}

/// The path of a directory from the root of the cluster.
#[boxed]
pub async fn path_of(local: &Local, directory: InodeId) -> Result<String> {
    Paths::default().find(local, directory).await.map_err(|error| match error {
        _ if has_errno(&error, ErrorKind::NotADirectory) => Error::Invalid("it is not a directory".into()),
        other => other.into(),
    })
}

async fn with_paths(local: &Local, infos: Vec<QuotaInfo>) -> Result<Vec<(InodeId, Quota)>> {
    let mut paths = Paths::default();
    let mut quotas = Vec::new();
    for info in infos {
        let path = paths.current(local, info.directory, info.path.as_deref()).await?;
        quotas.extend(path.map(|path| (info.directory, describe(path, &info))));
    }
    Ok(quotas)
}

/// Caches the parent and name of each directory. An inode does not store its name, so its parent has to be listed.
#[derive(Default)]
pub(crate) struct Paths(BTreeMap<InodeId, (InodeId, Vec<u8>)>);

impl Paths {
    /// The `stored` path of a directory, or else the one that it has now. None if it was removed meanwhile.
    pub(crate) async fn current(
        &mut self,
        local: &Local,
        directory: InodeId,
        stored: Option<&[u8]>,
    ) -> Result<Option<String>> {
        if let Some(path) = stored {
            return Ok(Some(String::from_utf8_lossy(path).into_owned()));
        }
        match self.find(local, directory).await {
            Ok(path) => Ok(Some(path)),
            Err(MdsError::Posix(_) | MdsError::NotFound(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn find(&mut self, local: &Local, directory: InodeId) -> Result<String, MdsError> {
        let mut names = Vec::new();
        let mut at = directory;
        while at != InodeId::ROOT {
            if !self.0.contains_key(&at) {
                self.list(local, local.client.ask(ask::Parent { inode: at }).await?.inode).await?;
            }
            // Renames between two listings can make a cycle.
            let known = self.0.get(&at).filter(|_| names.len() < self.0.len());
            let (parent, name) = known.ok_or_else(|| MdsError::NotFound(format!("the directory {directory}")))?;
            names.push(String::from_utf8_lossy(name).into_owned());
            at = *parent;
        }
        names.reverse();
        Ok(format!("/{}", names.join("/")))
    }

    async fn list(&mut self, local: &Local, parent: InodeId) -> Result<(), MdsError> {
        let mut next = Some(0);
        while let Some(cookie) = next {
            let (page, is_last) = entries(local, parent, cookie).await?;
            next = page.last().filter(|_| !is_last).map(|entry| entry.cookie);
            let directories = page.into_iter().filter(|entry| entry.kind == InodeKind::Directory);
            self.0.extend(directories.map(|entry| (entry.inode, (parent, entry.name))));
        }
        Ok(())
    }
}
