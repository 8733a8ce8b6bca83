//! Restores a directory, or a file or a tree of it. The result is built in a temporary directory beside its place,
//! which only root can enter, and gets its name when it is complete. The root and the directory of a project
//! cannot be replaced. There the temporary directory is inside, and the entries of the result move up.

use super::file_writer::FileWriter;
use super::namespace::{EntryName, Namespace};
use super::parents::{self, Parents, former_parents};
use super::placement::Placer;
use super::{key_name, open, outcome};
use crate::archive::catalogue::Catalogue;
use crate::archive::files::{self, Files, Located, TOP, Tree};
use crate::archive::reading::{Checkpoint, Losses, Reading};
use crate::format::{BackupId, VolumeSettings};
use crate::tasks::{Attempt, restore};
use crate::{Error, Result, receipts};
use cairn_admin::Error::Exists;
use cairn_admin::directory_snapshots::names_within;
use cairn_admin::{Local, directories, projects};
use cairn_types::InodeId;
use cairn_wire::mds::directory_snapshots::SNAPSHOTS_DIRECTORY;
use cairn_wire::mds::{Attr, InodeKind, RenameMode};
use serde::{Deserialize, Serialize};

const STAGING_PREFIX: &str = ".cairn-restore";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Restore {
    pub backup: BackupId,
    /// The path of what is restored, within the backup.
    pub within: Vec<u8>,
    /// The path that it gets in the cluster.
    pub to: Vec<u8>,
    /// A file replaces a file.
    pub overwrite: bool,
    /// What is damaged is left out, or becomes zeros.
    pub salvage: bool,
    /// The replicas, failure domain and tier that take the place of the former ones.
    #[serde(default)]
    pub overrides: VolumeSettings,
    #[serde(default)]
    pub nesting: Nesting,
}

/// How the restores of directories above and below each other share the work.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Nesting {
    /// The directories within the backup that come from later backups of their own.
    pub omitted: Vec<String>,
    /// The backup whose result is to hold this one.
    pub outer: Option<BackupId>,
}

impl Restore {
    /// The directories above the result, and its name.
    fn destination(&self) -> cairn_admin::Result<(Vec<&[u8]>, &[u8])> {
        let mut above = names_within(&self.to)?;
        let name = above.pop().unwrap_or_default();
        Ok((above, name))
    }

    pub fn fills_root(&self) -> bool {
        names_within(&self.to).is_ok_and(|names| names.is_empty())
    }

    /// The destination, if it is the root or the directory of a project.
    async fn filled_directory(&self, local: &Local) -> Result<Option<Attr>> {
        if self.fills_root() {
            return Ok(Some(directories::walk(local, &names_within(&self.to)?, false).await?));
        }
        let (above, name) = self.destination()?;
        match directories::walk(local, &above, false).await {
            Err(error) if error.is_not_found() => Ok(None),
            parent => Ok(projects::directory_at(local, parent?.inode, name).await?),
        }
    }

    /// Refuses a destination that is taken. `is_directory` says that the result is known to be one.
    pub async fn check(&self, local: &Local, is_directory: bool) -> Result<()> {
        if self.fills_root() {
            return self.check_writable(local).await;
        }
        let (above, name) = self.destination()?;
        let present = match directories::walk(local, &above, false).await {
            Err(error) if error.is_not_found() => None,
            parent => Namespace(local).lookup(EntryName { parent: parent?.inode, name }).await?,
        };
        let advice = match present {
            Some(present) if self.filled_directory(local).await?.is_some() => {
                if present.size == 0 {
                    return self.check_writable(local).await;
                }
                "empty it, or give another path with --to"
            }
            Some(present) if is_directory || present.kind == InodeKind::Directory => {
                "only a file can overwrite a file, so give another path with --to"
            }
            Some(_) if !self.overwrite => "give --overwrite, or another path with --to",
            _ => return self.check_writable(local).await,
        };
        Err(Exists(format!("{:?} exists already; {advice}", String::from_utf8_lossy(&self.to))).into())
    }

    /// Refuses a place that could not take the result, or could not lose a temporary directory again.
    async fn check_writable(&self, local: &Local) -> Result<()> {
        let namespace = Namespace(local);
        let refusal = |why: &str| {
            let path = String::from_utf8_lossy(&self.to);
            Err(Error::refused(format!("cannot restore to {path:?}: {why}, or give another path with --to")))
        };
        let mut directory = InodeId::ROOT;
        for name in names_within(&self.to)? {
            match namespace.lookup(EntryName { parent: directory, name }).await? {
                Some(found) if found.kind == InodeKind::Directory => directory = found.inode,
                Some(file) if namespace.has_flags(file.inode).await? => {
                    return refusal("it is append-only or immutable; clear that with chattr(1)");
                }
                None if name == SNAPSHOTS_DIRECTORY
                    && !local.cluster.directory_snapshots(directory).await?.is_empty() =>
                {
                    return refusal("that name shows the snapshots of its directory; delete those");
                }
                _ => break,
            }
        }
        if namespace.has_flags(directory).await? {
            return refusal("its directory is append-only or immutable; clear that with chattr(1)");
        }
        Ok(())
    }
}

pub(crate) async fn run(attempt: &Attempt, task: &Restore) -> Result<()> {
    let local = &attempt.local;
    let namespace = Namespace(&attempt.local);
    let (manifest, objects) = open(attempt, &task.backup).await?;
    let catalogue = Catalogue::new(&objects, Some(manifest.root));
    let within = names_within(&task.within)?;
    let top = files::find(&catalogue, &within).await?;
    let total = if within.is_empty() { manifest.size } else { top.value.content.size() };
    let reading = Reading::new(&objects, attempt, attempt.checkpoint().unwrap_or_default(), task.salvage, total);
    let spare_key = key_name(local, &manifest).await?;
    let staged_in = reading.checkpoint.borrow().temporary.map(|(parent, _)| InodeId(parent));
    let filled = task.filled_directory(local).await?.map(|directory| directory.inode);
    let filled = filled.filter(|inode| staged_in.is_none_or(|parent| parent == *inode));
    if filled.is_some() && top.node.kind != InodeKind::Directory {
        return Err(Error::refused("a file cannot replace that directory; give another path with --to"));
    }
    let former =
        String::from_utf8_lossy(&[&[manifest.name.as_bytes()][..], &within[..]].concat().join(&b'/')).into_owned();
    if staged_in.is_none() {
        check_outer(local, task).await?;
        if task.fills_root() {
            let survey = Reading::survey(&objects, task.salvage);
            let tree = Tree::read_without(&survey, &catalogue, &top, &former, &task.nesting.omitted).await?;
            check_free_in_root(local, tree.top_names(&survey).await?).await?;
        }
    }
    if let Some(parent) = filled.filter(|_| staged_in.is_none()) {
        // It may have been made just before a crash.
        namespace.rmdir(EntryName { parent, name: attempt.unique_name(STAGING_PREFIX).as_bytes() }).await?;
    }
    let above = if filled.is_some() { names_within(&task.to)? } else { task.destination()?.0 };
    let parents = Parents {
        placer: Placer { attempt, overrides: restore::placement(&task.overrides)? },
        reading: &reading,
        former: former_parents(&catalogue, &manifest.name, &within, &above).await?,
        names: above,
        spare_key: spare_key.as_deref(),
    };
    let (parent, staging) = stage(attempt, task, &reading, &top, &parents).await?;
    if reading.result().is_none() || namespace.lookup(EntryName { parent: staging, name: TOP }).await?.is_some() {
        let tree = Tree::read_without(&reading, &catalogue, &top, &former, &task.nesting.omitted).await?;
        Box::pin(build(attempt, task, &reading, &tree, staging, filled, spare_key.clone())).await?;
        let replaces = task.overwrite && top.node.kind != InodeKind::Directory;
        let mode = if replaces { RenameMode::Replace } else { RenameMode::NoReplace };
        if filled.is_none()
            && !namespace
                .rename(
                    EntryName { parent: staging, name: TOP },
                    EntryName { parent, name: task.destination()?.1 },
                    mode,
                )
                .await?
        {
            let path = &attempt.job.volume;
            let other = spare_name(attempt);
            return Err(Error::refused(format!("{path:?} was taken meanwhile; the result is {other} beside it")));
        }
    }
    let result = InodeId(reading.result().expect("only a complete result has left its temporary directory"));
    if filled.is_none() {
        namespace.set_flags(result, &top.node).await?;
    }
    directories::remove_by_inode(local, parent, attempt.unique_name(STAGING_PREFIX).as_str(), staging).await?;
    Box::pin(parents.finish()).await?;
    outcome(attempt, &reading)
}

/// Missing parents would be made, and would take the name that a repeated restore of the outer backup needs.
async fn check_outer(local: &Local, task: &Restore) -> Result<()> {
    match &task.nesting.outer {
        Some(outer) if !task.salvage && receipts::results(local, &outer.series).await?.is_empty() => {
            let advice = "repeat the command, or restore this directory by itself";
            Err(Error::refused(format!("it belongs into {outer}, which was not restored; {advice}")))
        }
        _ => Ok(()),
    }
}

async fn check_free_in_root(local: &Local, names: Vec<Vec<u8>>) -> Result<()> {
    let mut taken = Losses::default();
    for name in &names {
        if Namespace(local).lookup(EntryName { parent: InodeId::ROOT, name }).await?.is_some() {
            taken.add(&format!("\"/{}\"", String::from_utf8_lossy(name)));
        }
    }
    if taken.count == 0 {
        return Ok(());
    }
    Err(Exists(format!("nothing is replaced, so rename these, or give another path with --to: {taken}")).into())
}

/// The name of a complete result that cannot have its own.
fn spare_name(attempt: &Attempt) -> String {
    format!("restored-{}", attempt.job.id)
}

/// Returns the parent of the result, and the temporary directory in that. Missing parents are made.
async fn stage(
    attempt: &Attempt,
    task: &Restore,
    reading: &Reading<'_>,
    top: &Located,
    parents: &Parents<'_>,
) -> Result<(InodeId, InodeId)> {
    let known = reading.checkpoint.borrow().temporary;
    if let Some((parent, staging)) = known {
        return Ok((InodeId(parent), InodeId(staging)));
    }
    let local = &attempt.local;
    let name = attempt.unique_name(STAGING_PREFIX);
    task.check(local, top.node.kind == InodeKind::Directory).await?;
    let parent = Box::pin(parents.make()).await?;
    let staging = Namespace(local).private_directory(parent, &name).await?;
    reading.checkpoint.borrow_mut().temporary = Some((parent.0, staging.0));
    reading.save().await.map(|()| (parent, staging))
}

async fn build(
    attempt: &Attempt,
    task: &Restore,
    reading: &Reading<'_>,
    tree: &Tree<'_>,
    staging: InodeId,
    filled: Option<InodeId>,
    spare_key: Option<String>,
) -> Result<()> {
    let overrides = restore::placement(&task.overrides)?;
    let placer = reading.result().is_none().then_some(Placer { attempt, overrides });
    if let Some(placer) = &placer {
        placer.check(reading, tree, staging).await?;
    }
    let session = attempt.access.files().await?;
    let mut has_flags = true;
    let mut first_writer = None;
    if reading.result().is_none() {
        let writer =
            first_writer.insert(FileWriter::new(&session, tree, staging, None, spare_key.clone(), placer).await?);
        let mut files = Files::new(tree);
        reading.copy(&mut files, &*writer).await?;
        has_flags = files.has_flags;
        writer.finish(reading).await?;
        let Some(result) = Namespace(&session.local).lookup(EntryName { parent: staging, name: TOP }).await? else {
            return Err(match reading.losses() {
                Some(losses) => Error::Damaged(format!("nothing could be salvaged: {losses}")),
                None => Error::refused("the unfinished result was deleted"),
            });
        };
        reading.complete(result.inode.0).await?;
    }
    if let Some((directory, result)) = filled.zip(reading.result()) {
        Namespace(&session.local).move_entries(InodeId(result), directory).await?;
    }
    let writer = match first_writer {
        Some(writer) if filled.is_none() => writer,
        _ => FileWriter::new(&session, tree, staging, filled, spare_key, None).await?,
    };
    // A directory may hold more than its quota allows, so the quotas follow the files.
    let refused = writer.set_quotas(&attempt.job.volume, filled).await?;
    if refused.count > 0 {
        // A job shows only its first remarks.
        attempt.remarks.borrow_mut().insert(0, refused.to_string());
    }
    writer.set_flags(reading, has_flags).await
}

pub(crate) async fn abandon(attempt: &Attempt, task: &Restore) -> Result<()> {
    let local = &attempt.local;
    let namespace = Namespace(&attempt.local);
    let checkpoint = attempt.checkpoint::<Checkpoint>().unwrap_or_default();
    let name = attempt.unique_name(STAGING_PREFIX);
    let Some((parent, staging)) = checkpoint.temporary.map(|(parent, it)| (InodeId(parent), InodeId(it))) else {
        parents::remove_temporary(attempt, &task.destination()?.0).await?;
        // It may have been made just before a crash, and is empty then.
        let path = format!("/{}/{name}", String::from_utf8_lossy(&task.destination()?.0.join(&b'/')));
        return match directories::remove(local, &path).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        };
    };
    // A complete result may have immutable files, and stays.
    if checkpoint.result.is_some() && namespace.lookup(EntryName { parent: staging, name: TOP }).await?.is_some() {
        let spare = spare_name(attempt);
        if !namespace
            .rename(
                EntryName { parent: staging, name: TOP },
                EntryName { parent, name: spare.as_bytes() },
                RenameMode::NoReplace,
            )
            .await?
        {
            return Err(Error::refused(format!("the complete result stays in {name}, since {spare} exists")));
        }
    }
    Ok(directories::remove_by_inode(local, parent, name.as_str(), staging).await.map(drop)?)
}
